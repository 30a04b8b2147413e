//! Names the place of files on a node.

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileLocation {
    /// The name of a `PersistentVolume` of the built-in provisioner.
    LocalVolume(String),
    /// Any other `PersistentVolume`, where the kubelet has mounted it for a pod.
    PodMount { pod_uid: String, volume: String },
    /// The storage of a master's registry.
    Images,
}
