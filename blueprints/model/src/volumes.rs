//! The report of `castrum-kube` about local volumes, from which the planner chooses moves.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::names::{NodeName, Timestamp};
use crate::units::bytes;

/// The number of rejected nodes that a message lists.
const MAX_REASONS: usize = 4;

/// A volume that outlives its release, such as a `PersistentVolumeClaim`.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, derive_more::Display,
)]
#[display("{namespace}/{name}")]
pub struct ClaimName {
    pub namespace: String,
    pub name: String,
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
    /// The trash of each node that has any, oldest first.
    pub trash: BTreeMap<NodeName, Vec<TrashedVolume>>,
}

/// The files of a deleted claim, which their node still keeps.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TrashedVolume {
    /// The name that the `PersistentVolume` had.
    pub name: String,
    pub claim: Option<ClaimName>,
    pub deleted_at: Timestamp,
    /// The disk space in use. `None` if it was not measured.
    pub bytes: Option<u64>,
    /// The size of the claim, such as `10Gi`.
    pub size: String,
    pub access_modes: Vec<String>,
    pub storage_class: Option<String>,
}

impl StorageReport {
    /// The suitable candidate with the most free disk space, or the reason why there is none. A node in `avoided` is the
    /// last resort.
    pub fn best_target(
        &self,
        needs: Resources,
        unsuitable: &BTreeMap<NodeName, String>,
        is_candidate: impl Fn(&NodeName) -> bool,
        avoided: &BTreeSet<NodeName>,
    ) -> Result<NodeName, String> {
        let mut suitable = Vec::new();
        let mut reasons = Vec::new();
        for (node, free) in self.targets.iter().filter(|(node, _)| is_candidate(node)) {
            match unsuitable.get(node).cloned().or_else(|| shortage(needs, *free)) {
                Some(reason) => reasons.push(format!("{node} {reason}")),
                None => suitable.push((avoided.contains(node), Reverse(free.disk_bytes), node)),
            }
        }
        if let Some((_, _, node)) = suitable.into_iter().min() {
            return Ok(node.clone());
        }

        let unavailable = self.unavailable.iter().filter(|(node, _)| is_candidate(node));
        reasons.extend(unavailable.map(|(node, reason)| format!("{node} {reason}")));
        reasons.truncate(MAX_REASONS);
        Err(if reasons.is_empty() {
            "no other schedulable node remains".to_owned()
        } else {
            reasons.join("; ")
        })
    }
}

fn shortage(needs: Resources, free: Resources) -> Option<String> {
    if needs.disk_bytes > free.disk_bytes {
        Some(format!("has room for {} of {}", bytes(free.disk_bytes), bytes(needs.disk_bytes)))
    } else if needs.memory_bytes > free.memory_bytes {
        Some(format!(
            "has {} of the requested {} of memory",
            bytes(free.memory_bytes),
            bytes(needs.memory_bytes)
        ))
    } else if needs.cpu_millis > free.cpu_millis {
        Some(format!("has {}m of the requested {}m of CPU", free.cpu_millis, needs.cpu_millis))
    } else {
        (needs.pods > free.pods).then(|| "has reached its limit of pods".to_owned())
    }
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
