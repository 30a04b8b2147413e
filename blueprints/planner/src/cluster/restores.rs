//! The progress of pending restores: which snapshots are available, and which nodes have restored them.

use std::collections::BTreeMap;

use castrum_model::names::ComponentName;

use super::nodes::{NodeState, component_status};
use crate::draft::Draft;
use crate::record::PendingRestore;

/// The pending restores whose snapshot is on a master.
pub(crate) type RestoreProgress = BTreeMap<ComponentName, PendingRestore>;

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
