//! One module per resource kind, and the lookup of the AWS IDs that one resource needs from another.
//!
//! Each module has `judge` (status from listed objects), `look` (list, then judge), `ensure` and `remove`.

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
use crate::site::Place;

impl Place {
    /// The id of a part of a resource that must be there.
    pub(crate) async fn resolve(&self, path: &ResourcePath, part: &'static str) -> Result<String, Failure> {
        if let Some(id) = self.known(path, part) {
            return Ok(id);
        }
        // Judging what is found makes it known.
        match path.kind {
            ResourceKind::Network => drop(network::look(self, path).await?),
            ResourceKind::Subnet => drop(subnet::look(self, path).await?),
            ResourceKind::Address => drop(address::look(self, path).await?),
            ResourceKind::Firewall => drop(firewall::look(self, path).await?),
            ResourceKind::Key => drop(key::look(self, path).await?),
            ResourceKind::Placement => drop(placement::look(self, path).await?),
            ResourceKind::Volume => drop(volume::look(self, path).await?),
            ResourceKind::LoadBalancer => drop(load_balancer::look(self, path).await?),
            ResourceKind::Image | ResourceKind::Machine => {}
        }
        let missing = || not_ready(format!("`{path}` is needed first, and its {part} is not there yet"));
        self.known(path, part).ok_or_else(missing)
    }

    /// The ids of several resources of one kind, in their order.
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
