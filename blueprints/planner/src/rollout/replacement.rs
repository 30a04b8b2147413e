//! Replaces the machines of nodes that keep their names.
//!
//! ```text
//! masters, one at a time:  remove member ─▶ drain ─▶ delete ─▶ create ─▶ add member
//! agents, in batches:      cordon ─▶ drain ─▶ delete ─▶ create ─▶ healthy
//! ```
//!
//! A node is unavailable until its new machine is healthy, so replacements follow the same schedule as other changes.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{GroupName, NodeName, Role, Timestamp};

use super::decommission::{self, NewNodes};
use super::schedule::agents::schedule_replacements;
use super::schedule::{ScheduleContext, ScheduleHold, is_replacement_stalled};
use crate::cluster::members;
use crate::cluster::nodes::{NodeState, NodeStates, NodeUpdates};
use crate::desired::{Desired, DesiredNode};
use crate::draft::{Draft, Wait};
use crate::infra::removal::{await_member_removal, remove};
use crate::infra::resources::{replacement_blocker, unobserved_reason};
use crate::observed::Observed;
use crate::plan::{FailureArea, FailureReason, StepReason, Subject, WaitReason};
use crate::safety::progress::ProgressAnalysis;

const MARKED: &str = "its machine is marked for replacement";

/// The nodes whose machines are being replaced.
pub(crate) struct Replacements<'a> {
    pub(crate) due: BTreeSet<&'a NodeName>,
    /// The marked nodes that this run has begun to cordon or drain.
    pub(crate) begun: BTreeSet<&'a NodeName>,
    /// The unmarked nodes whose machine is missing, or is newer than every marked machine of their group.
    pub(crate) newer: BTreeSet<&'a NodeName>,
}

impl<'a> Replacements<'a> {
    fn new(desired: &'a Desired, observed: &'a Observed, due: BTreeSet<&'a NodeName>) -> Self {
        let begun = due.iter().copied().filter(|name| observed.is_decommissioning(name)).collect();
        let created_at = |node: &DesiredNode| Some(observed.machine(&node.machine)?.created_at);
        let mut newest_marked: BTreeMap<&GroupName, Timestamp> = BTreeMap::new();
        for node in due.iter().map(|name| &desired.nodes[*name]) {
            let newest = newest_marked.entry(&node.group).or_default();
            *newest = created_at(node).unwrap_or_default().max(*newest);
        }
        let is_newer = |node: &DesiredNode| {
            let newest = newest_marked.get(&node.group);
            newest.is_some_and(|newest| created_at(node).is_none_or(|created_at| created_at > *newest))
        };
        let others = desired.nodes.iter().filter(|(name, _)| !due.contains(name));
        let newer = others.filter(|(_, node)| is_newer(node)).map(|(name, _)| name).collect();
        Self { due, begun, newer }
    }
}

/// Continues the replacements in progress and begins those that the schedule allows.
pub(super) fn plan<'n, 'a: 'n>(
    draft: &mut Draft<'a>,
    node_states: &'n NodeStates<'a>,
    progress: &'n ProgressAnalysis<'a>,
    updates: &'n NodeUpdates<'a>,
) {
    let desired = draft.desired;
    let observed = draft.observed;
    let is_observed =
        |path| observed.resources.contains_key(path) && unobserved_reason(draft, path).is_none();
    let is_due = |name: &&NodeName| desired.nodes.get(*name).is_some_and(|node| is_observed(&node.machine));
    let due: BTreeSet<&NodeName> = desired.state.replaced_nodes().into_iter().filter(is_due).collect();
    if due.is_empty() {
        return;
    }

    let replaced = Replacements::new(desired, observed, due);
    let holds =
        schedule_replacements(&ScheduleContext::new(draft, node_states, progress, updates), &replaced);
    let new_nodes = NewNodes::new(draft, node_states, progress);
    let blocked = replaced.begun.iter().any(|name| is_replacement_stalled(draft, name));

    for name in &replaced.due {
        let node = &desired.nodes[*name];
        if node.role == Role::Master && hold_back_master(draft, name, node) {
            continue;
        }

        let from = node.role;
        let to = node.next_role;
        let reason = if from == to { StepReason::Replaced } else { StepReason::RoleChanged { from, to } };
        let required_first =
            || if replaced.begun.contains(name) { None } else { new_nodes.required_before(name) };
        if let Some(hold) = holds.get(*name) {
            await_turn(draft, name, hold, !blocked);
        } else if let Some((wait, can_progress)) = replacement_blocker(draft, name) {
            draft.wait_or_stall(wait, can_progress);
        } else if let Some(awaited) = required_first() {
            new_nodes.wait(draft, Subject::Replacement { node: (*name).clone() }, &awaited);
        } else if decommission::has_left(draft, name.as_str()) {
            remove(draft, &node.machine, reason);
        } else {
            decommission::decommission(draft, (*name).clone(), reason);
        }
    }
}

/// Whether a master cannot be replaced yet. If so, records its wait or failure.
fn hold_back_master(draft: &mut Draft<'_>, name: &NodeName, node: &DesiredNode) -> bool {
    let desired = draft.desired;
    let subject = Subject::Replacement { node: name.clone() };
    let since = draft.observed.taken_at;
    let wait = |waits_for, last_seen| Wait { subject, waits_for, last_seen, since, node: None };
    let has_member_lists = members::has_all_member_lists(desired);
    if !has_member_lists && desired.renderer.components_with_member_list().is_empty() {
        // The stack cannot change its members, so nothing could add the new machine.
        let reason = FailureReason::IrreplaceableMaster;
        draft.fail(wait(WaitReason::NoReplacement, reason.to_string()), reason, FailureArea::Safety);
    } else if !has_member_lists {
        // Only another pass or a restore records the member lists, so this wait must not keep the run going.
        draft.stall(wait(WaitReason::MemberList, MARKED.to_owned()));
    } else if !members::is_safe_to_delete(desired, name) {
        await_member_removal(draft, &node.machine, name);
    } else {
        return false;
    }
    true
}

/// Whether a master that is being replaced has left all member lists. Such a master gets no manifest, and its
/// health is ignored.
pub(super) fn is_removed_master(desired: &Desired, name: &NodeName, node_state: &NodeState<'_>) -> bool {
    node_state.node.role == Role::Master
        && desired.is_replaced(&node_state.node.machine)
        && members::is_non_member(desired, name)
}

fn await_turn(draft: &mut Draft<'_>, name: &NodeName, hold: &ScheduleHold, can_progress: bool) {
    if let Some(at) = hold.wake {
        draft.wake(at);
    }
    let subject = Subject::Replacement { node: name.clone() };
    let last_seen = hold.last_seen.as_deref().unwrap_or(MARKED).to_owned();
    let wait = Wait::new(subject, hold.waits_for.clone(), last_seen, draft.observed.taken_at);
    draft.wait_or_stall(wait, hold.can_progress && can_progress);
}
