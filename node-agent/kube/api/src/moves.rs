//! The custom resource `VolumeMove`. The CLI creates one, and `castrum-kube` carries it out.

use std::sync::LazyLock;

use castrum_model::names::NodeName;
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::schema::structural;

const NODE_PATTERN: &str = "^[a-z]([a-z0-9-]*[a-z0-9])?$";

impl VolumeMove {
    pub fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    /// The default until a master has written a status.
    pub fn status(&self) -> &MoveStatus {
        static UNWRITTEN: LazyLock<MoveStatus> = LazyLock::new(MoveStatus::default);
        self.status.as_ref().unwrap_or(&UNWRITTEN)
    }

    pub fn stage(&self) -> MoveStage {
        self.status().progress.stage
    }

    pub fn is_moving(&self, volume: &str) -> bool {
        !self.stage().has_ended() && self.spec.volumes.iter().any(|name| name == volume)
    }
}

/// The immutable `spec` of a `VolumeMove`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema, CustomResource)]
#[expect(clippy::duplicated_attributes, reason = "several columns have the same type")]
#[kube(
    group = "castrum.internal",
    version = "v1",
    kind = "VolumeMove",
    status = "MoveStatus",
    derive = "PartialEq",
    doc = "Moves local volumes to another node. Deleting the object cancels the move.",
    printcolumn(name = "Source", type_ = "string", json_path = ".spec.source"),
    printcolumn(name = "Target", type_ = "string", json_path = ".spec.target"),
    printcolumn(name = "Stage", type_ = "string", json_path = ".status.progress.stage"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.progress.message")
)]
#[schemars(transform = structural, extend("x-kubernetes-validations" = [
    { "rule": "self == oldSelf", "message": "the spec is immutable" },
    { "rule": "self.source != self.target", "message": "the source and the target must differ" },
]))]
#[serde(rename_all = "camelCase")]
pub struct MoveSpec {
    /// The names of the `PersistentVolume`s.
    #[schemars(length(min = 1), inner(pattern("^pvc-[a-z0-9-]+$")))]
    pub volumes: Vec<String>,
    #[schemars(length(max = 40), pattern(NODE_PATTERN))]
    pub source: NodeName,
    #[schemars(length(max = 40), pattern(NODE_PATTERN))]
    pub target: NodeName,
    /// How long a disruption budget may block the move, and how long the pods may then take to stop.
    #[schemars(range(max = u32::MAX))]
    pub timeout_seconds: u32,
}

/// The `status` of a `VolumeMove`. An admission policy lets each node write only its own report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(transform = structural)]
pub struct MoveStatus {
    pub progress: MoveProgress,
    pub source: NodeReport,
    pub target: NodeReport,
}

/// The part of the status that the masters write.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct MoveProgress {
    pub stage: MoveStage,
    /// When the stage began, in Unix seconds.
    pub since: i64,
    /// How many pods must be ready again before the source is deleted.
    pub ready_pods: usize,
    /// Why the move waits, or why it has failed.
    #[schemars(with = "String")]
    pub message: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeReport {
    /// The last stage in which the node has done its part.
    #[schemars(with = "MoveStage")]
    pub finished: Option<MoveStage>,
    #[schemars(with = "String")]
    pub error: Option<String>,
    /// The IP address of the node's volume server.
    #[schemars(with = "String")]
    pub address: Option<String>,
    /// The kind of disk that the target has chosen: `root` or `data`.
    #[schemars(with = "String", extend("enum" = ["root", "data"]))]
    pub disk: Option<String>,
    /// The progress of the target's running copy.
    #[schemars(with = "u64")]
    pub copied_bytes: Option<u64>,
}

/// The stages of a move, in order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub enum MoveStage {
    /// No master has accepted the move yet.
    #[default]
    Pending,
    /// The target copies and verifies the files while the pods run.
    Copying,
    /// The move waits until the disruption budgets let the pods stop. While one does not, the source is cordoned.
    Waiting,
    /// The pods are evicted, and the source unmounts the volumes.
    Stopping,
    /// The target copies the rest, compares the checksums of the changed files, and flushes its disk.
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
