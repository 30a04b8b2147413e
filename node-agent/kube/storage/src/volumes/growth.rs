//! Grows a volume when its claim asks for more. A directory has no size, so only the two objects change.

use anyhow::Result;
use castrum_kube_api::quantity::parse_bytes;
use castrum_kube_api::volumes::Volume;
use castrum_kube_runtime::api::{api_of, ignore_race, merge_status};
use castrum_model::volumes::ClaimName;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;

/// A bound claim that asks for more than it has. It may belong to another provisioner.
#[derive(Debug, Clone, PartialEq)]
pub struct Growth {
    pub claim: PersistentVolumeClaim,
    volume: String,
    size: Quantity,
}

impl Growth {
    pub fn of(claim: &PersistentVolumeClaim) -> Option<Self> {
        let spec = claim.spec.as_ref()?;
        let size = spec.resources.as_ref()?.requests.as_ref()?.get("storage")?;
        let capacity = claim.status.as_ref()?.capacity.as_ref()?.get("storage")?;
        let volume = spec.volume_name.clone()?;

        let is_larger = parse_bytes(&size.0)? > parse_bytes(&capacity.0)?;
        is_larger.then(|| Self { claim: claim.clone(), volume, size: size.clone() })
    }

    pub(super) fn concerns(&self, volume: &Volume) -> bool {
        let claim =
            ClaimName { namespace: self.claim.namespace().unwrap_or_default(), name: self.claim.name_any() };
        volume.name == self.volume && volume.claim == Some(claim)
    }

    /// The claim comes last, so that an interrupted growth is repeated.
    pub async fn execute(&self, client: &Client) -> Result<()> {
        tracing::info!("growing the volume {} to {}", self.volume, self.size.0);
        let capacity = json!({ "capacity": { "storage": self.size } });

        let volumes = Api::<PersistentVolume>::all(client.clone());
        let patch = Patch::Merge(json!({ "spec": capacity }));
        ignore_race(volumes.patch(&self.volume, &PatchParams::default(), &patch).await)?;

        let claims = api_of(client, &self.claim);
        Ok(ignore_race(merge_status(&claims, &self.claim, &capacity).await)?)
    }
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;

    #[test]
    fn only_a_request_above_the_capacity_is_a_growth() {
        let grows = |request| {
            let claim = format!(
                "{{spec: {{volumeName: a, resources: {{requests: {{storage: {request}}}}}}}, status: {{capacity: {{storage: 1Gi}}}}}}"
            );
            Growth::of(&from_yaml(&claim)).is_some()
        };
        assert_eq!(["1G", "1024Mi", "1025Mi"].map(grows), [false, false, true]);
    }
}
