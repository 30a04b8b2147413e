//! One module per resource kind, and the lookup of the AWS IDs that one resource needs from another.
//!
//! Each module has `status_of`, which derives the status from listed objects, `ensure`, which creates or updates
//! the objects, and `remove`, which deletes them and returns whether any existed.

pub(crate) mod address;
pub(crate) mod firewall;
pub(crate) mod key;
pub(crate) mod load_balancer;
pub(crate) mod machine;
pub(crate) mod network;
pub(crate) mod placement;
pub(crate) mod subnet;
pub(crate) mod volume;

use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_provider::{Failure, ObservedResource};

use crate::failure::not_ready;
use crate::list::Scope;
use crate::resources::machine::attachments::RelatedListings;
use crate::site::AwsProvider;

impl AwsProvider {
    /// Lists the objects of one resource and derives its status; `None` if it does not exist.
    pub(crate) async fn observe_one(&self, path: &ResourcePath) -> Result<Option<ObservedResource>, Failure> {
        let scope = Scope::One(path);
        Ok(match path.kind {
            ResourceKind::Network => network::status_of(self, path, &network::parts(self, path).await?),
            ResourceKind::Subnet => {
                let (parts, tables) =
                    tokio::try_join!(subnet::parts(self, path), self.route_tables(Scope::All))?;
                subnet::status_of(self, path, &parts, &tables)
            }
            ResourceKind::Address => address::status_of(self, path, &self.addresses(scope).await?),
            ResourceKind::Firewall => firewall::status_of(self, path, &self.groups(scope).await?),
            ResourceKind::Key => key::status_of(self, path, &self.keys(scope).await?),
            ResourceKind::Placement => placement::status_of(self, path, &self.placements(scope).await?),
            ResourceKind::Volume => volume::status_of(self, path, &self.volumes(scope).await?),
            ResourceKind::LoadBalancer => {
                load_balancer::status_of(self, path, &load_balancer::list::list(self, scope).await?)
            }
            ResourceKind::Machine => {
                machine::status_of(self, path, &self.instances(scope).await?, RelatedListings::default())
            }
            ResourceKind::Image => None,
        })
    }

    /// The AWS id of one part of a resource. Fails with `NotReady` if the part does not exist.
    pub(crate) async fn resolve(&self, path: &ResourcePath, part: &'static str) -> Result<String, Failure> {
        if let Some(id) = self.cached_id(path, part) {
            return Ok(id);
        }
        // Observing a resource caches its ids.
        Box::pin(self.observe_one(path)).await?;
        let missing = || not_ready(format!("waiting for `{path}`, whose {part} does not exist yet"));
        self.cached_id(path, part).ok_or_else(missing)
    }

    /// The ids of several resources of one kind, in the order of `names`.
    pub(crate) async fn resolve_all(
        &self,
        kind: ResourceKind,
        part: &'static str,
        names: &[String],
    ) -> Result<Vec<String>, Failure> {
        let mut ids = Vec::with_capacity(names.len());
        for name in names {
            ids.push(self.resolve(&self.path(kind, name), part).await?);
        }
        Ok(ids)
    }
}
