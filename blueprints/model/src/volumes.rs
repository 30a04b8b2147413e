//! The messages about local volumes between the CLI and `castrum-kube`.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::names::NodeName;

/// The API version of the custom resource `VolumeMove`.
pub const MOVE_API_VERSION: &str = "castrum.internal/v1";

/// On a local `PersistentVolume`: no new pod may get the volume until this time, in Unix seconds.
pub const HELD_UNTIL_ANNOTATION: &str = "castrum.internal/held-until";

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

/// The output of `castrum-kube inspect-volumes`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StorageReport {
    pub groups: Vec<VolumeGroup>,
    /// The free resources of each node that accepts volumes now. Those of a planned node are unknown, and so unlimited.
    pub targets: BTreeMap<NodeName, Resources>,
    /// Why each of the other schedulable nodes accepts none, such as `is cordoned`.
    pub unavailable: BTreeMap<NodeName, String>,
}

/// Volumes that can only move together, because pods share them.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeGroup {
    pub node: NodeName,
    /// Sorted by name, and never empty.
    pub volumes: Vec<LocalVolume>,
    /// The pods that a move stops, as `NAMESPACE/NAME`.
    pub pods: Vec<String>,
    /// Those of `pods` that no controller would recreate.
    pub unmanaged_pods: Vec<String>,
    /// The size of the volumes, and the requests of the pods.
    pub needs: Resources,
    /// Why the volumes cannot move to any node.
    pub obstacle: Option<String>,
    /// The `PodDisruptionBudget`, as `NAMESPACE/NAME`, that does not let the pods stop now.
    pub blocking_budget: Option<String>,
    /// The targets on which the pods cannot run, each with a reason such as `has the taint gpu`.
    pub unsuitable: BTreeMap<NodeName, String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LocalVolume {
    /// The name of the `PersistentVolume`.
    pub name: String,
    /// As `NAMESPACE/NAME`. `None` if the volume has outlived its claim.
    pub claim: Option<String>,
    /// The disk space in use. `None` if it was not measured.
    pub bytes: Option<u64>,
    /// The only node that has the data, if the `PersistentVolume` names another, as after a restore of etcd.
    pub found_on: Option<NodeName>,
    /// Whether the volume's node is gone or lacks the data, and no other node reports it.
    #[serde(default)]
    pub is_lost: bool,
}

impl LocalVolume {
    /// The name by which users know the volume.
    pub fn display_name(&self) -> &str {
        self.claim.as_deref().unwrap_or(&self.name)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Resources {
    pub disk_bytes: u64,
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    pub pods: u64,
}

impl Resources {
    pub const UNLIMITED: Self =
        Self { disk_bytes: u64::MAX, cpu_millis: u64::MAX, memory_bytes: u64::MAX, pods: u64::MAX };

    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        self.combine(other, u64::saturating_sub)
    }

    /// Applies `operation` to each kind of resource.
    #[must_use]
    pub fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            disk_bytes: operation(self.disk_bytes, other.disk_bytes),
            cpu_millis: operation(self.cpu_millis, other.cpu_millis),
            memory_bytes: operation(self.memory_bytes, other.memory_bytes),
            pods: operation(self.pods, other.pods),
        }
    }
}

/// The immutable `spec` of a `VolumeMove`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MoveSpec {
    /// The names of the `PersistentVolume`s.
    pub volumes: Vec<String>,
    pub source: NodeName,
    pub target: NodeName,
    /// How long a disruption budget may block the move, and how long the pods may then take to stop.
    pub timeout_seconds: u32,
}

/// The `status` of a `VolumeMove`. An admission policy lets each node write only its own report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MoveStatus {
    pub progress: MoveProgress,
    pub source: NodeReport,
    pub target: NodeReport,
}

/// The part of the status that the masters write.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MoveProgress {
    pub stage: MoveStage,
    /// When the stage began, in Unix seconds.
    pub since: i64,
    /// How many pods must be ready again before the source is deleted.
    pub ready_pods: usize,
    /// Why the move waits, or why it has failed.
    pub message: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeReport {
    /// The last stage in which the node has done its part.
    pub finished: Option<MoveStage>,
    pub error: Option<String>,
    /// The IP address of the node's volume server.
    pub address: Option<String>,
    /// The kind of disk that the target has chosen: `root` or `data`.
    pub disk: Option<String>,
    /// The progress of the target's running copy.
    pub copied_bytes: Option<u64>,
}

/// The stages of a move, in order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub enum MoveStage {
    /// No master has accepted the move yet.
    #[default]
    Pending,
    /// The target copies the files while the pods run.
    Copying,
    /// The move waits until the disruption budgets let the pods stop.
    Waiting,
    /// The pods are evicted, and the source unmounts the volumes.
    Stopping,
    /// The target copies the rest, compares checksums, and flushes its disk.
    Verifying,
    /// The target owns the volumes, and the pods start there. From here on, the move never returns to the source.
    Starting,
    /// The source deletes its copy.
    Cleaning,
    Succeeded,
    /// After a failure in `Stopping` or `Verifying`, the source mounts the volumes again.
    Reverting,
    Failed,
}

impl MoveStage {
    pub fn has_ended(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed)
    }
}
