//! Plans the restore of components from a backup.
//!
//! All nodes that run a component restore the same snapshot at the same time: a single restored member could not elect a leader.
//! This is the only change that all masters get at once. The restore stays pending until every master has applied it.

use castrum_model::manifest::ComponentManifest;
use castrum_model::names::{ComponentName, NodeName, Role};
use castrum_model::status::ComponentStatus;

use crate::cluster::members;
use crate::cluster::nodes::{NodeState, NodeStates, component_status};
use crate::cluster::readiness::RestoreProgress;
use crate::draft::{Draft, Wait};
use crate::plan::{Action, NodeList, StepReason, Subject, WaitReason};
use crate::safety::progress::ProgressAnalysis;

/// Whether the component's manifest contains a restore that the node has not applied yet.
pub(crate) fn is_due(manifest: &ComponentManifest, status: Option<&ComponentStatus>) -> bool {
    let restored = status.and_then(|status| status.restored.as_ref());
    manifest.restore.as_ref().is_some_and(|restore| restored != Some(&restore.id))
}

/// Ends the restores that every node has applied, and records waits for the others.
pub(crate) fn plan(
    draft: &mut Draft<'_>,
    node_states: &NodeStates<'_>,
    outlook: &ProgressAnalysis<'_>,
    restore_progress: &RestoreProgress,
) {
    for (name, restore) in draft.desired.state.restores() {
        let is_done = |node_state: &NodeState<'_>| {
            let status = component_status(node_state.heartbeat, name);
            status.is_some_and(|status| status.restored.as_ref() == Some(&restore.id))
                && members::is_healthy(node_state.heartbeat, name)
        };
        let participants =
            node_states.iter().filter(|(node, node_state)| must_participate(draft, node, node_state, name));
        let (done, missing): (Vec<_>, Vec<_>) =
            participants.map(|(node, node_state)| (*node, node_state)).partition(|(_, state)| is_done(state));

        // If no machine exists yet, `missing` is empty although nothing is restored.
        if missing.is_empty() && !done.is_empty() {
            let action = Action::EndRestore { component: name.clone(), id: restore.id.clone() };
            draft.step(action, StepReason::RestoreComplete);
            continue;
        }

        let can_finish = |(node, node_state): &(&NodeName, &NodeState<'_>)| {
            !node_state.failed && !outlook.is_component_stalled(name, node) && !outlook.is_stuck(node)
        };
        let can_progress = missing.iter().any(can_finish);

        let component = name.clone();
        let (waits_for, progress) = if restore_progress.contains_key(name) {
            let nodes = NodeList::new(missing.iter().map(|(node, _)| *node));
            (WaitReason::RestoreOnNodes { component, nodes }, "is not restored there yet")
        } else {
            let progress = "is not on any master yet, and nothing has been changed";
            (WaitReason::RestoreSnapshot { component }, progress)
        };
        let last_seen = format!("the backup `{}` {progress}", restore.backup);
        let subject = Subject::Restore { component: name.clone() };
        let since = draft.observed.taken_at;
        draft.wait_or_stall(Wait { subject, waits_for, last_seen, since, node: None }, can_progress);
    }
}

/// Whether the restore must wait for this node: it runs the component, still has its machine and, if it is a
/// master, is a member. Other nodes join after the restore.
fn must_participate(
    draft: &Draft<'_>,
    node: &NodeName,
    node_state: &NodeState<'_>,
    name: &ComponentName,
) -> bool {
    let Draft { desired, observed, .. } = *draft;
    let may_exist = node_state.heartbeat.is_some()
        || observed.resources.contains_key(&node_state.node.machine)
        || !observed.unobserved.is_empty();
    let is_excluded = node_state.node.role == Role::Master && members::excludes(desired, name, node);
    desired.renderer.runs_on(name, node_state.node.kind()) && !is_excluded && may_exist
}
