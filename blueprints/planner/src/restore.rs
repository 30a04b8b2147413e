//! Plans the restore of components from a backup.
//!
//! All nodes that run a component restore the same snapshot at the same time: a single restored member could not elect a leader.
//! This is the only change that all masters get at once. The restore stays pending until every master has applied it.
//!
//! A component with a bootstrap node is restored on that node only, and the other nodes join it. If the bootstrap node is lost,
//! another member takes over, provided that a majority has joined. Otherwise the restore starts again in a new epoch.

use castrum_model::manifest::ComponentManifest;
use castrum_model::names::{ComponentName, NodeName, Role};
use castrum_model::status::ComponentStatus;

use crate::cluster::members;
use crate::cluster::nodes::{NodeState, NodeStates, NodeUpdate, NodeUpdates, component_status};
use crate::cluster::restores::{self, RestoreProgress};
use crate::desired::Desired;
use crate::draft::{Draft, Wait};
use crate::plan::{Action, NodeList, StepReason, Subject, WaitReason};
use crate::safety::progress::ProgressAnalysis;

/// Whether the component's manifest contains a restore that the node has not applied yet.
pub(crate) fn is_due(manifest: &ComponentManifest, status: Option<&ComponentStatus>) -> bool {
    let restored = status.and_then(|status| status.restored.as_ref());
    manifest.restore.as_ref().is_some_and(|restore| restored != Some(&restore.id))
}

/// Whether the node must rejoin a component that is being restored. All nodes do so at once, because their
/// old cluster is gone.
pub(crate) fn rejoins(desired: &Desired, differing: &[&ComponentName]) -> bool {
    let is_rebootstrapped = |name: &ComponentName| {
        desired.renderer.has_membership(name) && desired.state.restores().contains_key(name)
    };
    differing.iter().any(|name| is_rebootstrapped(name) || restored_dependency(desired, name).is_some())
}

/// Whether the node's desired manifest is published, and it runs component `name` up to date and healthy.
fn has_joined(update: Option<&NodeUpdate<'_>>, node_state: &NodeState<'_>, name: &ComponentName) -> bool {
    let published = update.is_some_and(|update| update.published && !update.differing.contains(&name));
    published && members::is_healthy(node_state.heartbeat, name)
}

/// Ends the restores that every node has applied, and records waits for the others.
pub(crate) fn plan(
    draft: &mut Draft<'_>,
    node_states: &NodeStates<'_>,
    outlook: &ProgressAnalysis<'_>,
    restore_progress: &RestoreProgress,
    updates: &NodeUpdates<'_>,
) {
    for (name, restore) in draft.desired.state.restores() {
        let needs_bootstrap = draft.desired.renderer.has_membership(name);
        let is_done = |node: &NodeName, node_state: &NodeState<'_>| {
            if !needs_bootstrap {
                return restores::has_restored(node_state, name, restore)
                    && members::is_healthy(node_state.heartbeat, name);
            }
            // Do not wait for a node that cannot join now: it rejoins once it sees the new bootstrap count.
            let joins_later = node_state.failed || outlook.is_stuck(node);
            !restore_progress.is_closed(name)
                && (joins_later || has_joined(updates.get(node), node_state, name))
        };
        let participants =
            node_states.iter().filter(|(node, node_state)| must_participate(draft, node, node_state, name));
        let (done, missing): (Vec<_>, Vec<_>) = participants
            .map(|(node, node_state)| (*node, node_state))
            .partition(|(node, state)| is_done(node, state));
        let bootstrap_node =
            draft.desired.state.bootstrap_nodes().get(name).and_then(|node| node_states.get(node));
        let bootstrap_node_lost = needs_bootstrap
            && bootstrap_node.is_none_or(|bootstrap_node| restores::is_excluded(draft, bootstrap_node, name));
        // If no machine exists yet, `missing` is empty although nothing is restored. A new bootstrap node changes
        // every manifest, so it must be chosen before the restore ends.
        if missing.is_empty() && !done.is_empty() && !bootstrap_node_lost {
            let action = Action::EndRestore { component: name.clone(), id: restore.id.clone() };
            draft.step(action, StepReason::RestoreComplete);
            continue;
        }
        let can_finish = |(node, node_state): &(&NodeName, &NodeState<'_>)| {
            !node_state.failed && !outlook.is_component_stalled(name, node) && !outlook.is_stuck(node)
        };
        let can_progress = missing.iter().any(can_finish);
        let (waits_for, last_seen) =
            wait_reason(draft.desired, node_states, name, restore_progress, &missing);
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
    let desired = draft.desired;
    let is_member = || members::member_list(desired, name).is_none_or(|list| list.members.contains_key(node));
    desired.renderer.roles(name).contains(&node_state.node.role)
        && (node_state.node.role != Role::Master || is_member())
        && !restores::is_gone(draft, node_state)
}

/// The reason that a restore waits, and the last observation.
fn wait_reason(
    desired: &Desired,
    node_states: &NodeStates<'_>,
    name: &ComponentName,
    restore_progress: &RestoreProgress,
    missing: &[(&NodeName, &NodeState<'_>)],
) -> (WaitReason, String) {
    let component = name.clone();
    let backup = format!("the backup `{}`", desired.state.restores()[name].backup);
    let not_restored = format!("{backup} is not restored there yet");
    let others_unchanged = "all other nodes keep their current data until then";
    let nodes = NodeList::new(missing.iter().map(|(node, _)| *node));
    if restore_progress.get(name).is_none() {
        let detail = format!("{backup} is not on any master yet, and nothing has been changed");
        (WaitReason::RestoreSnapshot { component }, detail)
    } else if !desired.renderer.has_membership(name) {
        (WaitReason::RestoreOnNodes { component, nodes }, not_restored)
    } else if !restore_progress.is_closed(name) {
        let detail = format!("the component was bootstrapped from {backup}");
        (WaitReason::RestoreJoin { component, nodes }, detail)
    } else if let Some(node) = desired.state.bootstrap_nodes().get(name) {
        let note =
            node_states.get(node).and_then(|state| component_status(state.heartbeat, name)?.note.clone());
        let detail = format!("{}; {others_unchanged}", note.unwrap_or(not_restored));
        (WaitReason::RestoreBootstrap { component, node: node.clone() }, detail)
    } else {
        let detail = format!("no bootstrap node has been chosen yet; {others_unchanged}");
        (WaitReason::RestoreBootstrapNode { component }, detail)
    }
}

/// Replaces the lost bootstrap node of each restore, or restarts the restore if no majority has joined.
pub(crate) fn replace_lost_bootstrap_nodes(draft: &mut Draft<'_>, node_states: &NodeStates<'_>) {
    let desired = draft.desired;
    for (name, restore) in desired.state.restores() {
        let Some(bootstrap_node) = desired.state.bootstrap_nodes().get(name) else { continue };
        if !node_states.get(bootstrap_node).is_some_and(|state| restores::is_excluded(draft, state, name)) {
            continue;
        }
        let masters = || node_states.iter().filter(|(_, state)| state.node.role == Role::Master);
        let others = || masters().filter(|(node, _)| **node != bootstrap_node);
        let has_joined = |node| restores::has_joined_restored(desired, draft.observed.heartbeat(node), name);
        let joined = || others().filter(|(node, _)| has_joined(node));
        let available = joined().filter(|(_, state)| !restores::is_excluded(draft, state, name));
        let component = name.clone();
        if available.clone().count() * 2 > joined().count() + 1 {
            // If none is healthy yet, do nothing: the members may have to elect a leader first.
            if let Some((other, _)) =
                available.clone().find(|(_, state)| members::is_healthy(state.heartbeat, name))
            {
                let (node, replaces) = ((*other).clone(), Some(bootstrap_node.clone()));
                let reason =
                    StepReason::BootstrapNodeLost { former: bootstrap_node.clone(), node: node.clone() };
                draft.step(Action::SetBootstrapNode { component, node, replaces }, reason);
            }
        } else if others().any(|(_, state)| state.heartbeat.is_some() && !state.failed) {
            let action = Action::RestartRestore { component, id: restore.id.clone() };
            let reason = StepReason::RestoreWithoutMajority { former: bootstrap_node.clone() };
            draft.step(action, reason);
        }
    }
}

/// Replaces the lost bootstrap node of a component that lives inside a restored one, such as an overlay
/// network. The backup may not contain it, so its bootstrap node must re-create it.
pub(crate) fn replace_lost_dependent_bootstrap_nodes(draft: &mut Draft<'_>, node_states: &NodeStates<'_>) {
    let desired = draft.desired;
    for (name, bootstrap_node) in desired.state.bootstrap_nodes() {
        let Some(restored) = restored_dependency(desired, name) else { continue };
        if node_states.get(bootstrap_node).is_some_and(|state| !restores::is_excluded(draft, state, restored))
        {
            continue;
        }
        let is_eligible = |state: &NodeState<'_>| {
            state.node.role == Role::Master
                && !restores::is_excluded(draft, state, restored)
                && restores::has_joined_restored(desired, state.heartbeat, restored)
                && members::is_healthy(state.heartbeat, restored)
        };
        if let Some((other, _)) = node_states.iter().find(|(_, state)| is_eligible(state)) {
            let reason = StepReason::DependentBootstrapNodeLost {
                former: bootstrap_node.clone(),
                node: (*other).clone(),
                component: restored.clone(),
            };
            let (component, node, replaces) = (name.clone(), (*other).clone(), Some(bootstrap_node.clone()));
            draft.step(Action::SetBootstrapNode { component, node, replaces }, reason);
        }
    }
}

/// The dependency of `name` that is being bootstrapped from a backup, if `name` is bootstrapped inside it.
fn restored_dependency<'a>(desired: &'a Desired, name: &ComponentName) -> Option<&'a ComponentName> {
    let renderer = &desired.renderer;
    let restored = |required: &&ComponentName| {
        renderer.has_membership(required) && desired.state.restores().contains_key(*required)
    };
    renderer.requires(name).iter().find(restored).filter(|_| renderer.has_membership(name))
}
