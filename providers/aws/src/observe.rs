//! Lists all resources of the site, with one concurrent listing per AWS type. If one fails, only the kinds
//! that need it are reported as unobserved.

use std::collections::BTreeSet;

use aws_sdk_ec2::types::{InternetGateway, NatGateway, RouteTable, Subnet, Vpc};
use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_provider::{Failure, Observation, ObservedResource, UnobservedSite, now};

use crate::list::{Listing, OwnedObject, Scope};
use crate::resources::load_balancer::list::Balancers;
use crate::resources::machine::attachments::RelatedListings;
use crate::resources::subnet::nat;
use crate::resources::{address, firewall, key, load_balancer, machine, network, placement, subnet, volume};
use crate::site::AwsProvider;

/// The resources of one kind, or the failure of a listing that the kind needs.
type Statuses = Result<Vec<ObservedResource>, Failure>;

/// The distinct resource paths of one kind in `parts`.
fn paths<T>(kind: ResourceKind, parts: &[OwnedObject<T>]) -> BTreeSet<ResourcePath> {
    parts.iter().map(|part| &part.label.path).filter(|path| path.kind == kind).cloned().collect()
}

/// The AWS objects in `parts` that belong to the resource at `path`.
fn parts_of<T: Clone>(path: &ResourcePath, parts: &[OwnedObject<T>]) -> Vec<OwnedObject<T>> {
    parts.iter().filter(|part| part.label.path == *path).cloned().collect()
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

/// Lists all of the cluster's resources at the site.
pub(crate) async fn observe(aws: &AwsProvider) -> Observation {
    let (taken_at, scope) = (now(), Scope::All);
    let identity = match aws.identity().await {
        Ok(identity) => identity,
        Err(failure) => return Observation::failed(&aws.site, failure.message, taken_at),
    };
    let (vpcs, gateways, tables, subnets, nats, groups, addresses, keys, placements, volumes, instances, elb) = tokio::join!(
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
    let related = RelatedListings { addresses: addresses.as_deref().ok(), balancers: elb.as_ref().ok() };
    let results = [
        (ResourceKind::Network, network_statuses(aws, vpcs, gateways, tables.clone())),
        (ResourceKind::Subnet, subnet_statuses(aws, subnets, nats, tables)),
        statuses(aws, ResourceKind::Address, addresses.clone(), address::status_of),
        statuses(aws, ResourceKind::Firewall, groups, firewall::status_of),
        statuses(aws, ResourceKind::Key, keys, key::status_of),
        statuses(aws, ResourceKind::Placement, placements, placement::status_of),
        statuses(aws, ResourceKind::Volume, volumes, volume::status_of),
        (ResourceKind::LoadBalancer, elb.clone().map(|listed| balancer_statuses(aws, &listed))),
        statuses(aws, ResourceKind::Machine, instances, |aws, path, parts| {
            machine::status_of(aws, path, parts, related)
        }),
    ];
    let mut observation = Observation { identity: Some(identity), taken_at, ..Observation::default() };
    let Observation { resources, unobserved, .. } = &mut observation;
    for (kind, result) in results {
        match result {
            Ok(found) => resources.extend(found.into_iter().map(|status| (status.path.clone(), status))),
            Err(Failure { message: reason, .. }) => {
                unobserved.push(UnobservedSite { site: aws.site.clone(), kind: Some(kind), reason });
            }
        }
    }
    if unobserved.len() == KINDS.len() {
        // Every listing failed, so report the whole site once.
        unobserved.truncate(1);
        unobserved[0].kind = None;
    }
    observation
}

/// The resources of a kind that consists of one type of AWS object.
fn statuses<T: Clone>(
    aws: &AwsProvider,
    kind: ResourceKind,
    listing: Listing<T>,
    status_of: impl Fn(&AwsProvider, &ResourcePath, &[OwnedObject<T>]) -> Option<ObservedResource>,
) -> (ResourceKind, Statuses) {
    let statuses = listing.map(|all| {
        paths(kind, &all).iter().filter_map(|path| status_of(aws, path, &parts_of(path, &all))).collect()
    });
    (kind, statuses)
}

fn network_statuses(
    aws: &AwsProvider,
    vpcs: Listing<Vpc>,
    gateways: Listing<InternetGateway>,
    tables: Listing<RouteTable>,
) -> Statuses {
    let (kind, vpcs, gateways, tables) = (ResourceKind::Network, vpcs?, gateways?, tables?);
    let mut all = paths(kind, &vpcs);
    all.extend(paths(kind, &gateways).into_iter().chain(paths(kind, &tables)));
    let parts = |path: &ResourcePath| network::Parts {
        vpcs: parts_of(path, &vpcs),
        gateways: parts_of(path, &gateways),
        tables: parts_of(path, &tables),
    };
    Ok(all.iter().filter_map(|path| network::status_of(aws, path, &parts(path))).collect())
}

fn subnet_statuses(
    aws: &AwsProvider,
    subnets: Listing<Subnet>,
    nats: Listing<NatGateway>,
    tables: Listing<RouteTable>,
) -> Statuses {
    let (kind, subnets, nats, tables) = (ResourceKind::Subnet, subnets?, nat::live(nats?), tables?);
    let mut all = paths(kind, &subnets);
    all.extend(paths(kind, &nats).into_iter().chain(paths(kind, &tables)));
    let parts = |path: &ResourcePath| subnet::Parts {
        subnets: parts_of(path, &subnets),
        tables: parts_of(path, &tables),
        gateways: parts_of(path, &nats),
    };
    Ok(all.iter().filter_map(|path| subnet::status_of(aws, path, &parts(path), &tables)).collect())
}

fn balancer_statuses(aws: &AwsProvider, listed: &Balancers) -> Vec<ObservedResource> {
    let mut all = paths(ResourceKind::LoadBalancer, &listed.balancers);
    all.extend(paths(ResourceKind::LoadBalancer, &listed.targets));
    let parts = |path: &ResourcePath| Balancers {
        balancers: parts_of(path, &listed.balancers),
        targets: parts_of(path, &listed.targets),
    };
    all.iter().filter_map(|path| load_balancer::status_of(aws, path, &parts(path))).collect()
}
