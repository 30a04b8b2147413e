//! The progress of pending restores: which snapshots are available, and which nodes have restored them.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ComponentName, Digest};

use super::nodes::{NodeState, component_status};
use crate::desired::Desired;
use crate::draft::Draft;
use crate::lock::PendingRestore;

/// The progress of the pending restores.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RestoreProgress {
    /// The restores whose snapshot is in the artifact store.
    available: BTreeMap<ComponentName, PendingRestore>,
}

impl RestoreProgress {
    pub(crate) fn new(desired: &Desired, blobs: &BTreeSet<&Digest>) -> Self {
        let mut progress = Self::default();
        for (name, restore) in desired.state.restores() {
            if blobs.contains(&restore.snapshot.digest) {
                progress.available.insert(name.clone(), restore.clone());
            }
        }
        progress
    }

    /// The component's pending restore, if its snapshot is available.
    pub(crate) fn get(&self, name: &ComponentName) -> Option<&PendingRestore> {
        self.available.get(name)
    }
}

pub(crate) fn has_restored(
    node_state: &NodeState<'_>,
    name: &ComponentName,
    restore: &PendingRestore,
) -> bool {
    component_status(node_state.heartbeat, name)
        .is_some_and(|status| status.restored.as_ref() == Some(&restore.id))
}

/// Whether the node is unreachable, and its machine is missing although all sites were observed.
pub(crate) fn is_gone(draft: &Draft<'_>, node_state: &NodeState<'_>) -> bool {
    let observed = draft.observed;
    let may_exist =
        observed.resources.contains_key(&node_state.node.machine) || !observed.unobserved.is_empty();
    node_state.heartbeat.is_none() && !may_exist
}
