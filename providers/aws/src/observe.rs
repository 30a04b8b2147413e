//! Lists all resources of the site, with one concurrent listing per AWS type. A failed listing hides only its own kinds.

use std::collections::{BTreeMap, BTreeSet};

use aws_sdk_ec2::types::{InternetGateway, NatGateway, RouteTable, Subnet, Vpc};
use castrum_model::names::{ResourceKind, ResourcePath, Timestamp};
use castrum_provider::{Failure, Observation, ObservedResource, UnobservedSite, now};

use crate::list::{OwnedObject, Scope};
use crate::resources::load_balancer::list::Balancers;
use crate::resources::machine::attachments::RelatedListings;
use crate::resources::subnet::nat;
use crate::resources::{address, firewall, key, load_balancer, machine, network, placement, subnet, volume};
use crate::site::AwsProvider;

/// Collects the results of the listings.
struct ObservationBuilder<'a> {
    aws: &'a AwsProvider,
    resources: BTreeMap<ResourcePath, ObservedResource>,
    unobserved: Vec<(ResourceKind, Failure)>,
}

/// The distinct resource paths of one kind in `parts`.
fn paths<T>(kind: ResourceKind, parts: &[OwnedObject<T>]) -> BTreeSet<ResourcePath> {
    parts.iter().map(|part| &part.label.path).filter(|path| path.kind == kind).cloned().collect()
}

/// The parts of one resource.
fn parts_of<T: Clone>(path: &ResourcePath, parts: &[OwnedObject<T>]) -> Vec<OwnedObject<T>> {
    parts.iter().filter(|part| part.label.path == *path).cloned().collect()
}

impl ObservationBuilder<'_> {
    fn add(&mut self, observed: Option<ObservedResource>) {
        if let Some(observed) = observed {
            self.resources.insert(observed.path.clone(), observed);
        }
    }

    fn add_kind<T: Clone>(
        &mut self,
        kind: ResourceKind,
        listed: Result<&[OwnedObject<T>], &Failure>,
        status_of: impl Fn(&AwsProvider, &ResourcePath, &[OwnedObject<T>]) -> Option<ObservedResource>,
    ) {
        match listed {
            Err(failure) => self.unobserved.push((kind, failure.clone())),
            Ok(parts) => {
                for path in paths(kind, parts) {
                    self.add(status_of(self.aws, &path, &parts_of(&path, parts)));
                }
            }
        }
    }

    /// Builds the observation. If every listing failed, reports the whole site as unobserved.
    fn observation(self, identity: String, taken_at: Timestamp) -> Observation {
        let site = &self.aws.site;
        let all_failed = self.unobserved.len() == KINDS.len();
        let unobserved = match self.unobserved.first() {
            Some((_, failure)) if all_failed => {
                vec![UnobservedSite { site: site.clone(), kind: None, reason: failure.message.clone() }]
            }
            _ => {
                let all = self.unobserved.iter();
                all.map(|(kind, failure)| UnobservedSite {
                    site: site.clone(),
                    kind: Some(*kind),
                    reason: failure.message.clone(),
                })
                .collect()
            }
        };
        Observation { resources: self.resources, unobserved, identity: Some(identity), taken_at }
    }
}

/// The resource kinds that this provider supports.
pub(crate) const KINDS: [ResourceKind; 9] = [
    ResourceKind::Network,
    ResourceKind::Address,
    ResourceKind::Subnet,
    ResourceKind::Firewall,
    ResourceKind::Key,
    ResourceKind::Placement,
    ResourceKind::Volume,
    ResourceKind::LoadBalancer,
    ResourceKind::Machine,
];

fn all<T>(listed: &Result<Vec<OwnedObject<T>>, Failure>) -> Result<&[OwnedObject<T>], &Failure> {
    listed.as_ref().map(Vec::as_slice)
}

/// Lists all of the cluster's resources at the site.
pub(crate) async fn observe(aws: &AwsProvider) -> Observation {
    let (taken_at, scope) = (now(), Scope::All);
    let identity = match aws.identity().await {
        Ok(identity) => identity,
        Err(failure) => {
            let unobserved =
                vec![UnobservedSite { site: aws.site.clone(), kind: None, reason: failure.message }];
            return Observation { unobserved, taken_at, ..Observation::default() };
        }
    };
    let (
        vpcs,
        internet,
        tables,
        subnets,
        nats,
        groups,
        addresses,
        keys,
        placements,
        volumes,
        instances,
        balancers,
    ) = tokio::join!(
        aws.vpcs(scope),
        aws.internet_gateways(scope),
        aws.route_tables(scope),
        aws.subnets(scope),
        aws.nat_gateways(scope),
        aws.groups(scope),
        aws.addresses(scope),
        aws.keys(scope),
        aws.placements(scope),
        aws.volumes(scope),
        aws.instances(scope),
        load_balancer::list::list(aws, scope),
    );
    let mut builder = ObservationBuilder { aws, resources: BTreeMap::new(), unobserved: Vec::new() };
    builder.networks(all(&vpcs), all(&internet), all(&tables));
    builder.subnets(all(&subnets), all(&nats), all(&tables));
    builder.add_kind(ResourceKind::Address, all(&addresses), address::status_of);
    builder.add_kind(ResourceKind::Firewall, all(&groups), firewall::status_of);
    builder.add_kind(ResourceKind::Key, all(&keys), key::status_of);
    builder.add_kind(ResourceKind::Placement, all(&placements), placement::status_of);
    builder.add_kind(ResourceKind::Volume, all(&volumes), volume::status_of);
    builder.balancers(balancers.as_ref());
    let related =
        RelatedListings { addresses: addresses.as_deref().ok(), balancers: balancers.as_ref().ok() };
    builder.add_kind(ResourceKind::Machine, all(&instances), |aws, path, parts| {
        machine::status_of(aws, path, parts, related)
    });
    builder.observation(identity, taken_at)
}

type Listed<'a, T> = Result<&'a [OwnedObject<T>], &'a Failure>;

impl ObservationBuilder<'_> {
    fn networks(
        &mut self,
        vpcs: Listed<'_, Vpc>,
        internet: Listed<'_, InternetGateway>,
        tables: Listed<'_, RouteTable>,
    ) {
        let kind = ResourceKind::Network;
        let (vpcs, gateways, tables) = match (vpcs, internet, tables) {
            (Ok(vpcs), Ok(gateways), Ok(tables)) => (vpcs, gateways, tables),
            (Err(failure), ..) | (_, Err(failure), _) | (.., Err(failure)) => {
                return self.unobserved.push((kind, failure.clone()));
            }
        };
        let mut all = paths(kind, vpcs);
        all.extend(paths(kind, gateways).into_iter().chain(paths(kind, tables)));
        for path in all {
            let (vpcs, gateways, tables) =
                (parts_of(&path, vpcs), parts_of(&path, gateways), parts_of(&path, tables));
            self.add(network::status_of(self.aws, &path, &network::Parts { vpcs, gateways, tables }));
        }
    }

    fn subnets(
        &mut self,
        subnets: Listed<'_, Subnet>,
        nats: Listed<'_, NatGateway>,
        tables: Listed<'_, RouteTable>,
    ) {
        let kind = ResourceKind::Subnet;
        let (subnets, nats, tables) = match (subnets, nats, tables) {
            (Ok(subnets), Ok(nats), Ok(tables)) => (subnets, nat::live(nats.to_vec()), tables),
            (Err(failure), ..) | (_, Err(failure), _) | (.., Err(failure)) => {
                return self.unobserved.push((kind, failure.clone()));
            }
        };
        let mut all = paths(kind, subnets);
        all.extend(paths(kind, &nats).into_iter().chain(paths(kind, tables)));
        for path in all {
            let parts = subnet::Parts {
                subnets: parts_of(&path, subnets),
                tables: parts_of(&path, tables),
                gateways: parts_of(&path, &nats),
            };
            self.add(subnet::status_of(self.aws, &path, &parts, tables));
        }
    }

    fn balancers(&mut self, listed: Result<&Balancers, &Failure>) {
        let kind = ResourceKind::LoadBalancer;
        let listed = match listed {
            Ok(listed) => listed,
            Err(failure) => return self.unobserved.push((kind, failure.clone())),
        };
        let mut all = paths(kind, &listed.balancers);
        all.extend(paths(kind, &listed.targets));
        for path in all {
            let parts = Balancers {
                balancers: parts_of(&path, &listed.balancers),
                targets: parts_of(&path, &listed.targets),
            };
            self.add(load_balancer::status_of(self.aws, &path, &parts));
        }
    }
}
