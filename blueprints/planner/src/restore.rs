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
use crate::cluster::nodes::{NodeState, NodeStates, NodeUpdate, NodeUpdates};
use crate::cluster::restores::{self, RestoreProgress};
use crate::desired::Desired;
use crate::draft::{Draft, Wait};
use crate::observed::Heartbeat;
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

/// Whether the node has its up-to-date manifest and has joined the restored component.
fn has_joined(update: Option<&NodeUpdate<'_>>, node_state: &NodeState<'_>, name: &ComponentName) -> bool {
    let published = update.is_some_and(|update| update.published && !update.differing.contains(&name));
    published && restores::is_healthy(node_state, name)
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
                    && restores::is_healthy(node_state, name);
            }
            // A node that cannot join now will do so later, when it sees the new epoch.
            let late = node_state.failed || outlook.is_stuck(node);
            !restore_progress.is_closed(name) && (late || has_joined(updates.get(node), node_state, name))
        };
        let participants =
            node_states.iter().filter(|(node, node_state)| must_participate(draft, node, node_state, name));
        let (done, missing): (Vec<_>, Vec<_>) = participants
            .map(|(node, node_state)| (*node, node_state))
            .partition(|(node, s)| is_done(node, s));
        let bootstrap_node = draft
            .desired
            .state
            .bootstrap_nodes()
            .get(name)
            .and_then(|bootstrap_node| node_states.get(bootstrap_node));
        let bootstrap_node_lost = needs_bootstrap
            && bootstrap_node.is_none_or(|bootstrap_node| restores::is_excluded(draft, bootstrap_node, name));
        // With no machines yet, no node is missing either. A new bootstrap node changes every manifest, so it
        // must be chosen before the restore ends.
        if missing.is_empty() && !done.is_empty() && !bootstrap_node_lost {
            let action = Action::EndRestore { component: name.clone(), id: restore.id.clone() };
            draft.step(action, StepReason::RestoreComplete);
            continue;
        }
        let can_finish = |(node, node_state): &(&NodeName, &NodeState<'_>)| {
            !node_state.failed && !outlook.is_component_stalled(name, node) && !outlook.is_stuck(node)
        };
        let outlook = missing.iter().any(can_finish);
        let (waits_for, last_seen) =
            wait_reason(draft.desired, node_states, name, restore_progress, &missing);
        let subject = Subject::Restore { component: name.clone() };
        let since = draft.observed.taken_at;
        draft.wait_or_stall(Wait { subject, waits_for, last_seen, since, node: None }, outlook);
    }
}

/// Whether the restore must wait for this node. A node without a machine gets a new, empty one, and a master
/// that is not a member is added afterwards.
fn must_participate(
    draft: &Draft<'_>,
    node: &NodeName,
    node_state: &NodeState<'_>,
    name: &ComponentName,
) -> bool {
    let desired = draft.desired;
    let is_member = || {
        let member_list = members::member_list(desired, name);
        member_list.is_none_or(|member_list| member_list.members.contains_key(node))
    };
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
    let backup = || format!("the backup `{}`", desired.state.restores()[name].backup);
    if restore_progress.get(name).is_none() {
        let detail = format!("{} is not on any master yet, and nothing has been changed", backup());
        return (WaitReason::RestoreSnapshot { component }, detail);
    }
    let nodes = NodeList::new(missing.iter().map(|(node, _)| *node));
    if !desired.renderer.has_membership(name) {
        return (
            WaitReason::RestoreOnNodes { component, nodes },
            format!("{} is not restored there yet", backup()),
        );
    }
    if !restore_progress.is_closed(name) {
        return (
            WaitReason::RestoreJoin { component, nodes },
            format!("the component was bootstrapped from {}", backup()),
        );
    }
    let others_unchanged = "all other nodes keep their current data until then";
    let Some(bootstrap_node) = desired.state.bootstrap_nodes().get(name) else {
        return (
            WaitReason::RestoreBootstrapNode { component },
            format!("no bootstrap node has been chosen yet; {others_unchanged}"),
        );
    };
    let note = node_states
        .get(bootstrap_node)
        .and_then(|node_state| restores::component_status(node_state.heartbeat, name)?.note.clone());
    let detail = note.unwrap_or_else(|| format!("{} is not restored there yet", backup()));
    (
        WaitReason::RestoreBootstrap { component, node: bootstrap_node.clone() },
        format!("{detail}; {others_unchanged}"),
    )
}

/// Replaces the lost bootstrap node of each restore, or restarts the restore if no majority has joined.
pub(crate) fn replace_lost_bootstrap_nodes(draft: &mut Draft<'_>, node_states: &NodeStates<'_>) {
    let desired = draft.desired;
    for (name, restore) in desired.state.restores() {
        let Some((bootstrap_node, node_state)) =
            desired.state.bootstrap_nodes().get(name).and_then(|f| node_states.get_key_value(f))
        else {
            continue;
        };
        if !restores::is_excluded(draft, node_state, name) {
            continue;
        }
        let others =
            || node_states.iter().filter(|(node, s)| s.node.role == Role::Master && *node != bootstrap_node);
        let masters =
            || others().filter(|(_, s)| restores::has_joined_restored(desired, last_heartbeat(s), name));
        let available = masters().filter(|(_, s)| !restores::is_excluded(draft, s, name));
        let component = name.clone();
        if available.clone().count() * 2 > masters().count() + 1 {
            // The members may have to elect a leader first.
            if let Some((other, _)) = available.clone().find(|(_, s)| restores::is_healthy(s, name)) {
                let (node, replaces) = ((*other).clone(), Some((*bootstrap_node).clone()));
                let reason =
                    StepReason::BootstrapNodeLost { former: (*bootstrap_node).clone(), node: node.clone() };
                draft.step(Action::SetBootstrapNode { component, node, replaces }, reason);
            }
        } else if others().any(|(_, s)| s.heartbeat.is_some() && !s.failed) {
            let action = Action::RestartRestore { component, id: restore.id.clone() };
            let reason = StepReason::RestoreWithoutMajority { former: (*bootstrap_node).clone() };
            draft.step(action, reason);
        }
    }
}

/// Replaces the lost bootstrap node of a component that lives inside a restored one, such as an overlay
/// network. The backup may not contain it, so its bootstrap node must re-create it.
pub(crate) fn replace_lost_dependent_bootstrap_nodes(draft: &mut Draft<'_>, node_states: &NodeStates<'_>) {
    let desired = draft.desired;
    for (name, bootstrap_node) in desired.state.bootstrap_nodes() {
        let Some(below) = restored_dependency(desired, name) else { continue };
        if node_states
            .get(bootstrap_node)
            .is_some_and(|node_state| !restores::is_excluded(draft, node_state, below))
        {
            continue;
        }
        let is_eligible = |s: &NodeState<'_>| {
            let is_available = s.node.role == Role::Master && !restores::is_excluded(draft, s, below);
            is_available
                && restores::has_joined_restored(desired, s.heartbeat, below)
                && restores::is_healthy(s, below)
        };
        if let Some((other, _)) = node_states.iter().find(|(_, s)| is_eligible(s)) {
            let reason = StepReason::DependentBootstrapNodeLost {
                former: bootstrap_node.clone(),
                node: (*other).clone(),
                component: below.clone(),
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

/// The node's last heartbeat, however old.
fn last_heartbeat<'a>(node_state: &NodeState<'a>) -> Option<&'a Heartbeat> {
    node_state.observed?.heartbeat.as_ref()
}
