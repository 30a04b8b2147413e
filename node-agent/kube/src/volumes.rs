//! Local volumes: directories on a node's disks, provisioned on demand.
//!
//! The masters create a `PersistentVolume` for each claim ([`provisioner`]), and the chosen node creates its directory
//! ([`node`]). A volume has the same path on every node, and an affinity to a Node label of its own. So its immutable
//! fields name neither a node nor a disk, and its data can move ([`moves`]).

mod changes;
pub mod consumers;
pub mod disks;
mod growth;
pub mod holds;
pub mod inspect;
pub mod moves;
pub mod node;
pub mod provisioner;
pub mod rsync;
mod server;
pub mod usage;

pub use castrum_kube_api::keys::STORAGE_NODE_LABEL;
use castrum_kube_api::keys::{NODE_LABEL, PROVISIONED_BY_ANNOTATION, STAGE_ANNOTATION, STAGE_NEW};
use castrum_model::volumes::ClaimName;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::ResourceExt as _;

pub const PROVISIONER: &str = "castrum.internal/local-volumes";
/// A volume's name is this prefix and the UID of its first claim.
pub const NAME_PREFIX: &str = "pvc-";

/// The directory in which a node bind-mounts each of its volumes.
const MOUNT_ROOT: &str = "/var/lib/castrum/volumes";
/// The subdirectory of a volume that pods get. It exists only while the volume is mounted, so the kubelet cannot give a
/// pod the empty mount point.
pub const DATA_DIRECTORY: &str = "data";

/// A `PersistentVolume` of this provisioner.
#[derive(Debug, Clone, PartialEq)]
struct Volume {
    name: String,
    /// Castrum's name for the node that has the data.
    node: String,
    state: VolumeState,
    /// The claim for which the volume is reserved. It may no longer exist.
    claim: Option<ClaimName>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum VolumeState {
    New,
    Ready,
    /// The claim was deleted, and the reclaim policy is `Delete`.
    Reclaimable,
}

impl Volume {
    fn from_object(volume: &PersistentVolume) -> Option<Self> {
        let annotation = |key| volume.annotations().get(key).map(String::as_str);
        let name = volume.name_any();
        if annotation(PROVISIONED_BY_ANNOTATION) != Some(PROVISIONER) || !name.starts_with(NAME_PREFIX) {
            return None;
        }

        let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
        let policy = volume.spec.as_ref()?.persistent_volume_reclaim_policy.as_deref();
        let state = match (phase, policy, annotation(STAGE_ANNOTATION)) {
            (Some("Released"), Some("Delete"), _) => VolumeState::Reclaimable,
            (_, _, Some(STAGE_NEW)) => VolumeState::New,
            _ => VolumeState::Ready,
        };
        let claim = volume.spec.as_ref()?.claim_ref.as_ref().and_then(|claim| {
            Some(ClaimName { namespace: claim.namespace.clone()?, name: claim.name.clone()? })
        });
        Some(Self { name, node: volume.labels().get(NODE_LABEL)?.clone(), state, claim })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::from_yaml;

    #[test]
    fn only_own_released_volumes_with_the_policy_delete_are_reclaimable() {
        let released = "
metadata:
  name: pvc-1
  labels: {castrum.internal/node: agents-1}
  annotations: {pv.kubernetes.io/provisioned-by: castrum.internal/local-volumes}
spec: {persistentVolumeReclaimPolicy: Delete}
status: {phase: Released}";
        let state = |text: &str| Volume::from_object(&from_yaml(text)).map(|volume| volume.state);

        assert_eq!(state(released), Some(VolumeState::Reclaimable));
        assert_eq!(state(&released.replace("Delete", "Retain")), Some(VolumeState::Ready));
        assert_eq!(state(&released.replace("Released", "Bound")), Some(VolumeState::Ready));
        assert_eq!(state(&released.replace(PROVISIONER, "other")), None);
    }
}
