//! The input of the `castrum-kube` commands that the CLI runs on a node. Their results are in `castrum-model`, because the
//! planner reads them.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::NodeName;
use castrum_model::restic::ResticSnapshot;
use serde::{Deserialize, Serialize};

/// The input of `castrum-kube inspect-volumes`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StorageQuery {
    /// The nodes whose volumes are measured, and checked against every possible target.
    pub sources: BTreeSet<NodeName>,
    /// Also measure the volumes of all other nodes.
    pub measure_all: bool,
    /// Possible targets that do not exist yet.
    pub planned_nodes: BTreeMap<NodeName, PlannedNode>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct PlannedNode {
    pub labels: BTreeMap<String, String>,
    /// As `KEY[=VALUE]:EFFECT`.
    pub taints: Vec<String>,
}

/// The first line of the standard input of `runRestic`. It has no `Debug`, because it holds a secret.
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
