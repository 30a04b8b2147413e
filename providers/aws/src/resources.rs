//! One module per resource kind, and the lookup of the AWS IDs that one resource needs from another.
//!
//! Each module has `status_of` (status from listed objects), `observe` (list, then derive the status),
//! `ensure` and `remove`.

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
use castrum_provider::Failure;

use crate::failure::not_ready;
use crate::site::AwsProvider;

impl AwsProvider {
    /// The AWS id of one part of a resource. Fails with `NotReady` if the part does not exist.
    pub(crate) async fn resolve(&self, path: &ResourcePath, part: &'static str) -> Result<String, Failure> {
        if let Some(id) = self.cached_id(path, part) {
            return Ok(id);
        }
        // Observing a resource caches its ids.
        match path.kind {
            ResourceKind::Network => drop(network::observe(self, path).await?),
            ResourceKind::Subnet => drop(subnet::observe(self, path).await?),
            ResourceKind::Address => drop(address::observe(self, path).await?),
            ResourceKind::Firewall => drop(firewall::observe(self, path).await?),
            ResourceKind::Key => drop(key::observe(self, path).await?),
            ResourceKind::Placement => drop(placement::observe(self, path).await?),
            ResourceKind::Volume => drop(volume::observe(self, path).await?),
            ResourceKind::LoadBalancer => drop(load_balancer::observe(self, path).await?),
            ResourceKind::Image | ResourceKind::Machine => {}
        }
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
