//! Replaces the machines of nodes that keep their names.
//!
//! ```text
//! masters, one at a time:  remove member ─▶ drain ─▶ delete ─▶ create ─▶ add member
//! agents, in batches:      cordon ─▶ drain ─▶ delete ─▶ create ─▶ healthy
//! ```
//!
//! A node is unavailable until its new machine is healthy, so replacements follow the same schedule as other changes.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::availability::DecommissionStep;
use castrum_model::names::{GroupName, NodeName, Role, Timestamp};

use super::decommission::{self, NewNodes};
use super::schedule::{ScheduleHold, schedule_replacements};
use crate::cluster::members;
use crate::cluster::nodes::{NodeState, NodeStates, NodeUpdates};
use crate::desired::{Desired, DesiredNode};
use crate::draft::{Draft, Wait};
use crate::infra::removal::{await_member_removal, remove};
use crate::infra::resources::{replacement_blocker, unobserved_reason};
use crate::observed::Observed;
use crate::plan::{FailureArea, FailureReason, StepId, StepReason, Subject, WaitReason};
use crate::safety::progress::ProgressAnalysis;

/// The nodes whose machines are being replaced.
pub(crate) struct Replacements<'a> {
    /// All nodes that are marked for replacement.
    pub(crate) due: BTreeSet<&'a NodeName>,
    /// The marked nodes whose decommissioning has begun.
    pub(crate) begun: BTreeSet<&'a NodeName>,
    /// The unmarked nodes whose machine is missing, or is newer than every marked machine of their group.
    pub(crate) newer: BTreeSet<&'a NodeName>,
}

impl<'a> Replacements<'a> {
    fn new(desired: &'a Desired, observed: &'a Observed, due: BTreeSet<&'a NodeName>) -> Self {
        let begun = due.iter().copied().filter(|name| observed.decommissioning.contains_key(*name)).collect();
        let created_at = |node: &DesiredNode| {
            let machine =
                observed.resources.get(&node.machine).and_then(|resource| resource.machine.as_ref());
            machine.map(|machine| machine.created_at)
        };
        let mut last: BTreeMap<&GroupName, Timestamp> = BTreeMap::new();
        for node in due.iter().map(|name| &desired.nodes[*name]) {
            let last = last.entry(&node.group).or_default();
            *last = created_at(node).unwrap_or_default().max(*last);
        }
        let is_newer = |node: &DesiredNode| {
            last.get(&node.group)
                .is_some_and(|last| created_at(node).is_none_or(|created_at| created_at > *last))
        };
        let others = desired.nodes.iter().filter(|(name, _)| !due.contains(name));
        let newer = others.filter(|(_, node)| is_newer(node)).map(|(name, _)| name).collect();
        Self { due, begun, newer }
    }
}

/// Continues the replacements in progress and begins those whose turn has come.
pub(super) fn plan<'n, 'a: 'n>(
    draft: &mut Draft<'a>,
    node_states: &'n NodeStates<'a>,
    outlook: &'n ProgressAnalysis<'a>,
    updates: &'n NodeUpdates<'a>,
) {
    let (desired, observed) = (draft.desired, draft.observed);
    let is_due = |name: &&NodeName| {
        let machine = desired.nodes.get(*name).map(|node| &node.machine);
        machine.is_some_and(|path| {
            observed.resources.contains_key(path) && unobserved_reason(draft, path).is_none()
        })
    };
    let due: BTreeSet<&NodeName> = desired.state.replaced_nodes().into_iter().filter(is_due).collect();
    if due.is_empty() {
        return;
    }
    let replaced = Replacements::new(desired, observed, due);
    let refused = schedule_replacements(draft, node_states, outlook, updates, &replaced);
    let new_nodes = NewNodes::new(draft, node_states, outlook);
    let blocked = replaced.begun.iter().any(|name| is_replacement_stalled(draft, name));
    for name in &replaced.due {
        let node = &desired.nodes[*name];
        if node.role == Role::Master && hold_back_master(draft, name, node) {
            continue;
        }
        let first = || if replaced.begun.contains(name) { None } else { new_nodes.required_before(name) };
        if let Some(refusal) = refused.get(*name) {
            await_turn(draft, name, refusal, !blocked);
        } else if let Some((wait, outlook)) = replacement_blocker(draft, name) {
            draft.wait_or_stall(wait, outlook);
        } else if let Some(awaited) = first() {
            new_nodes.wait(draft, Subject::Replacement { node: (*name).clone() }, name, &awaited);
        } else if decommission::has_left(draft, name.as_str()) {
            remove(draft, &node.machine, replacement_reason(node));
        } else {
            decommission::decommission(draft, (*name).clone(), replacement_reason(node));
        }
    }
}

fn replacement_reason(node: &DesiredNode) -> StepReason {
    if node.role == node.next_role {
        return StepReason::Replaced;
    }
    StepReason::RoleChanged { from: node.role, to: node.next_role }
}

/// Whether a master cannot be replaced yet. If so, records its wait or failure.
fn hold_back_master(draft: &mut Draft<'_>, name: &NodeName, node: &DesiredNode) -> bool {
    let desired = draft.desired;
    let pinned = members::has_all_member_lists(desired);
    if !pinned && desired.renderer.components_with_member_list().is_empty() {
        refuse(draft, name);
    } else if !pinned {
        await_members(draft, name);
    } else if !members::is_safe_to_delete(desired, name) {
        await_member_removal(draft, &node.machine, name);
    } else {
        return false;
    }
    true
}

/// Refuses to replace a master when the stack has no changeable membership, so that nothing could add the new
/// machine.
fn refuse(draft: &mut Draft<'_>, name: &NodeName) {
    let reason = FailureReason::IrreplaceableMaster;
    let wait = Wait {
        subject: Subject::Replacement { node: name.clone() },
        waits_for: WaitReason::NoReplacement,
        last_seen: reason.to_string(),
        since: draft.observed.taken_at,
        node: None,
    };
    draft.fail(wait, reason, FailureArea::Safety);
}

/// Waits for the member lists to be recorded, by their own step or at the end of a restore.
fn await_members(draft: &mut Draft<'_>, name: &NodeName) {
    draft.stall(Wait {
        subject: Subject::Replacement { node: name.clone() },
        waits_for: WaitReason::MemberList,
        last_seen: "its machine is marked for replacement".to_owned(),
        since: draft.observed.taken_at,
        node: None,
    });
}

/// Whether a master that is being replaced has left all member lists. It gets no manifest and its health is
/// ignored.
pub(super) fn is_removed_master(desired: &Desired, name: &NodeName, node_state: &NodeState<'_>) -> bool {
    node_state.node.role == Role::Master
        && desired.is_replaced(&node_state.node.machine)
        && members::is_non_member(desired, name)
}

/// Whether the node's decommissioning or deletion has failed permanently, so that its new machine cannot come
/// in this run.
pub(super) fn is_replacement_stalled(draft: &Draft<'_>, name: &NodeName) -> bool {
    let remove = StepId::Remove { path: draft.desired.nodes[name].machine.clone() };
    let decommission_steps = [DecommissionStep::Cordon, DecommissionStep::Drain, DecommissionStep::Force]
        .map(|stage| StepId::Decommission { node: name.clone(), stage });
    draft.has_failed_permanently(&remove)
        || decommission_steps.iter().any(|id| draft.has_failed_permanently(id))
}

fn await_turn(draft: &mut Draft<'_>, name: &NodeName, refusal: &ScheduleHold, can_progress: bool) {
    if let Some(at) = refusal.wake {
        draft.wake(at);
    }
    let wait = Wait {
        subject: Subject::Replacement { node: name.clone() },
        waits_for: refusal.waits_for.clone(),
        last_seen: refusal
            .last_seen
            .clone()
            .unwrap_or_else(|| "its machine is marked for replacement".to_owned()),
        since: draft.observed.taken_at,
        node: Some(name.clone()),
    };
    draft.wait_or_stall(wait, refusal.can_progress && can_progress);
}
