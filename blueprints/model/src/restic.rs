//! The messages between the CLI and the stack's command `runRestic`, which backs up and restores files on a node.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::names::Digest;

/// The first line of the command's standard input. It has no `Debug`, because it holds a secret.
#[derive(Serialize, Deserialize)]
pub struct ResticRequest {
    /// The repository's password.
    pub password: String,
    pub action: ResticAction,
}

/// On success, the last line of standard error is JSON: a [`ResticSnapshot`] for `BackUp`, and otherwise `null`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ResticAction {
    /// Creates the repository.
    Init,
    BackUp {
        source: FileLocation,
        /// Fail if a pod has the local volume mounted, and read every file instead of trusting its time.
        is_stopped: bool,
    },
    /// A local volume is restored beside its current files, until `Activate` or `Discard`. Images are added to the existing
    /// ones. A mounted volume is overwritten.
    Restore { snapshot: ResticSnapshot, target: FileLocation },
    /// Replaces the files of the local volume with this name by the restored ones, in one step.
    Activate(String),
    /// Deletes the restored files of the local volume with this name.
    Discard(String),
    /// Checks the repository's structure, and either all its data or a random sample.
    Check { all_data: bool },
    /// Deletes the data that no snapshot refers to.
    Prune,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum FileLocation {
    /// The name of a `PersistentVolume` of the built-in provisioner.
    LocalVolume(String),
    /// Any other `PersistentVolume`, where the kubelet has mounted it for a pod.
    PodMount { pod_uid: String, volume: String },
    /// The storage of a master's registry.
    Images,
}

/// A snapshot in a restic repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ResticSnapshot {
    pub id: Digest,
    pub files: u64,
    /// The disk space that the files used.
    pub bytes: u64,
}
