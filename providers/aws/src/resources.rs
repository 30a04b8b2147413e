//! One module per resource kind.
//!
//! Each module has `status_of`, which derives the status from listed objects and caches their IDs, `ensure`, which creates
//! or updates the objects, and `remove`, which deletes them and returns whether any existed.

pub(crate) mod address;
pub(crate) mod firewall;
pub(crate) mod load_balancer;
pub(crate) mod machine;
pub(crate) mod network;
pub(crate) mod volume;

use std::collections::BTreeMap;

use async_trait::async_trait;
use castrum_kit::{KindListing, Resources};
use castrum_model::names::ResourceKind::{self, Address, Firewall, LoadBalancer, Machine, Network, Volume};
use castrum_model::names::ResourcePath;
use castrum_provider::{Change, EnsureRequest, Failure, FailureClass, ObservedResource, ResourceSpec};

use crate::client::Aws;
use crate::list::{Listing, OwnedObject, Scope};
use crate::resources::machine::attachments::RelatedListings;

/// The resources of a kind that consists of one type of AWS object.
fn statuses<T>(
    kind: ResourceKind,
    listing: Listing<T>,
    status_of: impl Fn(&[OwnedObject<T>]) -> Option<ObservedResource>,
) -> KindListing {
    let statuses = listing.map(|objects| {
        let mut by_path: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for object in objects.into_iter().filter(|object| object.label.path.kind == kind) {
            by_path.entry(object.label.path.clone()).or_default().push(object);
        }
        by_path.values().filter_map(|objects| status_of(objects)).collect()
    });
    (kind, statuses)
}

#[async_trait]
impl Resources for Aws {
    async fn observe(&self) -> Vec<KindListing> {
        let scope = Scope::All;
        let (networks, addresses, groups, volumes, instances, balancers) = tokio::join!(
            Box::pin(network::Parts::list(self, scope)),
            self.addresses(scope),
            self.groups_without_controller_rules(scope),
            self.volumes(scope),
            self.instances(scope),
            Box::pin(load_balancer::list::list(self, scope)),
        );
        let related = RelatedListings {
            addresses: addresses.as_deref().ok(),
            volumes: volumes.as_deref().ok(),
            balancers: balancers.as_ref().ok(),
        };
        vec![
            (Network, networks.map(|parts| network::statuses(self, &parts))),
            statuses(Address, addresses.clone(), |objects| address::status_of(self, objects)),
            statuses(Firewall, groups, |objects| firewall::status_of(self, objects)),
            statuses(Volume, volumes.clone(), |objects| volume::status_of(self, objects)),
            (LoadBalancer, balancers.clone().map(|listed| load_balancer::statuses(self, &listed))),
            statuses(Machine, instances, |objects| machine::status_of(self, objects, related)),
        ]
    }

    async fn observe_one(&self, path: &ResourcePath) -> Result<Option<ObservedResource>, Failure> {
        let scope = Scope::One(path);
        Ok(match path.kind {
            Network => network::status_of(self, path, &Box::pin(network::Parts::list(self, scope)).await?),
            Address => address::status_of(self, &self.addresses(scope).await?),
            Firewall => firewall::status_of(self, &self.groups_without_controller_rules(scope).await?),
            Volume => volume::status_of(self, &self.volumes(scope).await?),
            LoadBalancer => {
                load_balancer::status_of(self, path, &Box::pin(load_balancer::list::list(self, scope)).await?)
            }
            Machine => machine::status_of(self, &self.instances(scope).await?, RelatedListings::default()),
            ResourceKind::Image | ResourceKind::Leftover => None,
        })
    }

    async fn ensure(&self, request: &EnsureRequest) -> Result<Change, Failure> {
        let result = match &request.spec {
            ResourceSpec::Network(spec) => Box::pin(network::ensure(self, request, spec)).await,
            ResourceSpec::Address => Box::pin(address::ensure(self, request)).await,
            ResourceSpec::Firewall(spec) => Box::pin(firewall::ensure(self, request, spec)).await,
            ResourceSpec::Volume(spec) => Box::pin(volume::ensure(self, request, spec)).await,
            ResourceSpec::LoadBalancer(spec) => Box::pin(load_balancer::ensure(self, request, spec)).await,
            ResourceSpec::Machine(spec) => Box::pin(machine::ensure(self, request, spec)).await,
            ResourceSpec::Image(_) => unreachable!("the kit refuses kinds that are not in the capabilities"),
        };
        let is_rejected =
            |failure: &Failure| !matches!(failure.class, FailureClass::Throttled | FailureClass::Transient);
        if result.as_ref().is_err_and(is_rejected) {
            // A dependency's cached ID may be stale, so make the next call look it up again.
            for (kind, name) in request.spec.dependencies() {
                self.cache().ids.remove(&self.site.path(kind, name));
            }
        }
        result
    }

    async fn remove(&self, path: &ResourcePath) -> Result<bool, Failure> {
        let existed = match path.kind {
            Network => Box::pin(network::remove(self, path)).await?,
            Address => Box::pin(address::remove(self, path)).await?,
            Firewall => Box::pin(firewall::remove(self, path)).await?,
            Volume => Box::pin(volume::remove(self, path)).await?,
            LoadBalancer => Box::pin(load_balancer::remove(self, path)).await?,
            Machine => Box::pin(machine::remove(self, path)).await?,
            ResourceKind::Image | ResourceKind::Leftover => false,
        };
        self.cache().ids.remove(path);
        self.cache().created.remove(path);
        Ok(existed)
    }
}
