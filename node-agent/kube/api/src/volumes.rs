//! The `PersistentVolume`s of the built-in provisioner.

use castrum_model::volumes::ClaimName;
use k8s_openapi::api::core::v1::{
    LocalVolumeSource, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, PersistentVolume,
    PersistentVolumeSpec, VolumeNodeAffinity,
};
use kube::ResourceExt as _;
use kube::api::ObjectMeta;

use crate::keys::{
    DISK_ANNOTATION, NODE_LABEL, PROVISIONED_BY_ANNOTATION, STAGE_ANNOTATION, STAGE_NEW, VOLUME_LABEL_PREFIX,
};

pub const PROVISIONER: &str = "castrum.internal/local-volumes";
/// A volume's name is this prefix and the UID of its first claim.
pub const NAME_PREFIX: &str = "pvc-";
/// The directory in which a node bind-mounts each of its volumes.
pub const MOUNT_ROOT: &str = "/var/lib/castrum/volumes";
/// The subdirectory of a volume that pods get. It exists only while the volume is mounted, so the kubelet cannot give a
/// pod the empty mount point.
pub const DATA_DIRECTORY: &str = "data";

/// The object for the directory `name` on `node`. Adds the path and the affinity to `spec`.
pub fn local_volume(name: &str, node: &str, stage: &str, spec: PersistentVolumeSpec) -> PersistentVolume {
    let has_label = NodeSelectorRequirement {
        key: format!("{VOLUME_LABEL_PREFIX}{name}"),
        operator: "Exists".to_owned(),
        values: None,
    };
    let term = NodeSelectorTerm { match_expressions: Some(vec![has_label]), match_fields: None };
    let selector = NodeSelector { node_selector_terms: vec![term] };
    let spec = PersistentVolumeSpec {
        local: Some(LocalVolumeSource {
            path: format!("{MOUNT_ROOT}/{name}/{DATA_DIRECTORY}"),
            fs_type: None,
        }),
        node_affinity: Some(VolumeNodeAffinity { required: Some(selector) }),
        ..spec
    };

    let annotations =
        [(PROVISIONED_BY_ANNOTATION, PROVISIONER), (STAGE_ANNOTATION, stage), (DISK_ANNOTATION, "")];
    let metadata = ObjectMeta {
        name: Some(name.to_owned()),
        labels: Some([(NODE_LABEL.to_owned(), node.to_owned())].into()),
        annotations: Some(annotations.map(|(key, value)| (key.to_owned(), value.to_owned())).into()),
        ..ObjectMeta::default()
    };
    PersistentVolume { metadata, spec: Some(spec), status: None }
}

/// A `PersistentVolume` of this provisioner.
#[derive(Debug, Clone, PartialEq)]
pub struct Volume {
    pub name: String,
    /// Castrum's name for the node that has the data.
    pub node: String,
    pub state: VolumeState,
    /// The claim for which the volume is reserved. It may no longer exist.
    pub claim: Option<ClaimName>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum VolumeState {
    New,
    Ready,
    /// The claim was deleted, and the reclaim policy is `Delete`.
    Reclaimable,
}

impl Volume {
    pub fn from_object(volume: &PersistentVolume) -> Option<Self> {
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

    #[test]
    fn only_own_released_volumes_with_the_policy_delete_are_reclaimable() {
        let released = "
metadata:
  name: pvc-1
  labels: {castrum.internal/node: agents-1}
  annotations: {pv.kubernetes.io/provisioned-by: castrum.internal/local-volumes}
spec: {persistentVolumeReclaimPolicy: Delete}
status: {phase: Released}";
        let state = |text: &str| {
            Volume::from_object(&serde_saphyr::from_str(text).unwrap()).map(|volume| volume.state)
        };

        assert_eq!(state(released), Some(VolumeState::Reclaimable));
        assert_eq!(state(&released.replace("Delete", "Retain")), Some(VolumeState::Ready));
        assert_eq!(state(&released.replace("Released", "Bound")), Some(VolumeState::Ready));
        assert_eq!(state(&released.replace(PROVISIONER, "other")), None);
    }
}
