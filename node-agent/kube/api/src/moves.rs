//! The custom resource `VolumeMove`. The CLI creates one, and `castrum-kube` carries it out.

use castrum_model::names::NodeName;
use k8s_openapi::ClusterResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct VolumeMove {
    pub metadata: ObjectMeta,
    pub spec: MoveSpec,
    #[serde(default)]
    pub status: MoveStatus,
}

impl VolumeMove {
    pub fn name(&self) -> &str {
        self.metadata.name.as_deref().unwrap_or_default()
    }

    pub fn stage(&self) -> MoveStage {
        self.status.progress.stage
    }

    pub fn is_moving(&self, volume: &str) -> bool {
        !self.stage().has_ended() && self.spec.volumes.iter().any(|name| name == volume)
    }
}

impl k8s_openapi::Resource for VolumeMove {
    const API_VERSION: &str = "castrum.internal/v1";
    const GROUP: &str = "castrum.internal";
    const KIND: &str = "VolumeMove";
    const VERSION: &str = "v1";
    const URL_PATH_SEGMENT: &str = "volumemoves";
    type Scope = ClusterResourceScope;
}

impl k8s_openapi::Metadata for VolumeMove {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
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
