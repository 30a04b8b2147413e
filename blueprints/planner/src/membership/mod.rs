//! Adds, promotes and removes the members of clustered components.
//!
//! Only one change runs at a time in the whole cluster, and one existing member executes it. Dead members are removed first,
//! because adding a member next to a dead one raises the quorum. Then learners are promoted and new masters are added. Members
//! that are no longer declared are removed last.

mod masters;
mod selection;

use castrum_model::manifest::Manifest;
use castrum_model::membership::{Member, MemberChange, MemberList, MemberOrigin, PendingMemberChange};
use castrum_model::names::{ComponentName, NodeName};

use crate::cluster::members::{self, MemberHealth};
use crate::cluster::nodes::{self, NodeState, NodeStates, NodeUpdates};
use crate::cluster::readiness::ClusterReadiness;
use crate::draft::{Draft, Wait};
use crate::observed::ObservedNode;
use crate::plan::{Action, Condition, FailureArea, FailureReason, StepReason, Subject, WaitReason};
use crate::safety::progress::ProgressAnalysis;
use selection::{ChangeSelector, Selection};

pub use masters::{MasterChangeError, masters_to_pin};

/// How often to plan again while waiting for members to become healthy.
const RECHECK_MS: u64 = 5_000;

/// Continues the current membership change or begins the next one. Returns whether a change is now in
/// progress.
pub(crate) fn plan(
    draft: &mut Draft<'_>,
    node_states: &NodeStates<'_>,
    progress: &ProgressAnalysis<'_>,
    readiness: &ClusterReadiness<'_>,
    updates: &NodeUpdates<'_>,
) -> bool {
    let desired = draft.desired;
    let names = desired.renderer.components_with_member_list();

    let unrecorded = || names.iter().filter(|name| members::member_list(desired, name).is_none());
    if unrecorded().next().is_some() {
        unrecorded().for_each(|name| record_initial_members(draft, node_states, name));
        return false;
    }

    if names.is_empty() || !desired.state.restores().is_empty() {
        return members::is_changing(desired);
    }

    let in_progress = names.iter().find_map(|name| {
        let member_list = members::member_list(desired, name)?;
        Some((*name, member_list, member_list.change.as_ref()?))
    });
    if let Some((name, member_list, pending)) = in_progress {
        continue_change(draft, node_states, name, member_list, pending);
        return true;
    }

    begin(draft, node_states, progress, readiness, updates)
}

/// Begins the next change among the components that have none in progress. Returns whether a change begins.
fn begin(
    draft: &mut Draft<'_>,
    node_states: &NodeStates<'_>,
    progress: &ProgressAnalysis<'_>,
    readiness: &ClusterReadiness<'_>,
    updates: &NodeUpdates<'_>,
) -> bool {
    let desired = draft.desired;
    let is_unchanging =
        |name: &&ComponentName| members::member_list(desired, name).is_some_and(|list| list.change.is_none());
    let names = desired.renderer.components_with_member_list().into_iter().filter(is_unchanging).collect();

    match (ChangeSelector { draft, node_states, progress, readiness, updates, names }).next() {
        None => {}
        Some(Selection::Begin { component, member_list, reason }) => {
            let begins =
                !draft.has_failed_permanently(&members::member_list_step_id(component, member_list.serial));
            record(draft, component, member_list, reason);
            return begins;
        }
        Some(Selection::Wait(wait, can_progress)) => {
            if can_progress {
                draft.wake(draft.now.plus(RECHECK_MS));
            } else {
                draft.stall_waits(|condition| matches!(condition, Condition::Members { .. }));
            }
            draft.wait_or_stall(wait, can_progress);
        }
        Some(Selection::Impossible(wait, reason)) => draft.fail(wait, reason, FailureArea::Safety),
    }
    false
}

fn record(draft: &mut Draft<'_>, component: &ComponentName, member_list: MemberList, reason: StepReason) {
    draft.step(Action::SetMembers { component: component.clone(), member_list }, reason);
}

/// Plans a step that records the declared masters that have an address as the initial members of `name`.
fn record_initial_members(draft: &mut Draft<'_>, node_states: &NodeStates<'_>, name: &ComponentName) {
    let initial_member = |address| Member { address, origin: MemberOrigin::Bootstrap, is_learner: false };
    let entry =
        |(node, state): (&NodeName, &NodeState<'_>)| Some((node.clone(), initial_member(state.address?)));
    let entries = nodes::masters(node_states).filter_map(entry).collect();
    let serial = members::first_serial(draft.desired, name);
    let member_list = MemberList { serial, members: entries, change: None };
    record(draft, name, member_list, StepReason::InitialMembers);
}

fn continue_change(
    draft: &mut Draft<'_>,
    node_states: &NodeStates<'_>,
    name: &ComponentName,
    member_list: &MemberList,
    pending: &PendingMemberChange,
) {
    let PendingMemberChange { executor, kind: operation, node, .. } = pending;
    let node_state = node_states.get(executor);
    let heartbeat = node_state.and_then(|node_state| node_state.heartbeat);
    let status = nodes::component_status(heartbeat, name);
    if status.is_some_and(|status| status.last_member_operation == Some(member_list.serial)) {
        let reason = StepReason::MemberChangeDone { executor: executor.clone() };
        return record(draft, name, member_list.complete_change(), reason);
    }

    if let Some(next) = substitute(draft, node_states, name, member_list, pending) {
        let reason = StepReason::MemberChangeSubstituted {
            executor: executor.clone(),
            change: *operation,
            node: node.clone(),
            removed: next.node.clone(),
        };
        return record(draft, name, member_list.begin_change(next), reason);
    }

    let dead = |entry| members::health(draft, node_states, name, executor, entry) == MemberHealth::Dead;
    let lost = node_state.is_none_or(|node_state| node_state.failed || node_state.address.is_none())
        || member_list.members.get(executor).is_some_and(dead);
    let rolled_back = heartbeat.is_some_and(|heartbeat| heartbeat.status.rolled_back.is_some());
    // Reassign if the member that runs the operation is lost, or rolled back to a manifest without it.
    if (lost || rolled_back)
        && let Some(other) = other_executor(node_states, name, member_list, pending)
    {
        let reason = StepReason::ExecutorReplaced { former: executor.clone(), executor: other.clone() };
        let reassigned = PendingMemberChange { executor: other, ..pending.clone() };
        return record(draft, name, member_list.begin_change(reassigned), reason);
    }

    let note = status.and_then(|status| status.note.clone());
    let since =
        members::operation_requested_at(draft, node_states.get_key_value(executor), name, member_list);
    let wait = Wait {
        subject: Subject::Members { component: name.clone() },
        waits_for: WaitReason::MemberChange {
            component: name.clone(),
            executor: executor.clone(),
            change: *operation,
            node: node.clone(),
        },
        last_seen: note.unwrap_or_else(|| "the operation was requested".to_owned()),
        since,
        node: Some(executor.clone()),
    };

    let health = |(node, entry)| members::health(draft, node_states, name, node, entry);
    let unhealthy = member_list.voters().map(health).find_map(unhealthy_reason);
    let reason = FailureReason::MemberChangeTimeout {
        waits_for: wait.waits_for.clone(),
        last_seen: wait.last_seen.clone(),
        unhealthy,
    };
    draft.wait_or_time_out(wait, reason);
}

/// Why a member is unhealthy. `None` for a healthy or dead member.
fn unhealthy_reason(health: MemberHealth) -> Option<String> {
    if let MemberHealth::Unhealthy(reason) = health { Some(reason) } else { None }
}

/// A healthy voter that can take over the pending operation: neither its executor nor its target.
fn other_executor(
    node_states: &NodeStates<'_>,
    name: &ComponentName,
    member_list: &MemberList,
    pending: &PendingMemberChange,
) -> Option<NodeName> {
    let is_eligible = |state: &NodeState<'_>| {
        !state.failed
            && state.address.is_some()
            && can_execute(state)
            && members::is_healthy(state.heartbeat, name)
    };
    let voters = member_list.voters().map(|(node, _)| node);
    let mut others = voters.filter(|node| **node != pending.executor && **node != pending.node);
    others.find(|node| node_states.get(*node).is_some_and(is_eligible)).cloned()
}

/// The member removal that replaces `pending` when missing members make that change impossible.
///
/// A quorum store adds no member while another one is disconnected, and removes no member that its majority
/// depends on. So an addition or promotion becomes the removal of the same node, and a removal becomes the
/// removal of a missing member. The same member executes it, and only when no other member may still act on
/// an earlier operation, so two operations never run at once.
fn substitute(
    draft: &Draft<'_>,
    node_states: &NodeStates<'_>,
    name: &ComponentName,
    member_list: &MemberList,
    pending: &PendingMemberChange,
) -> Option<PendingMemberChange> {
    let health = |(node, entry): (&NodeName, &Member)| members::health(draft, node_states, name, node, entry);
    let others: Vec<_> = member_list.voters().filter(|(node, _)| **node != pending.node).collect();
    // Count an unreachable member that is due for removal as missing: it may never report again.
    let is_unreachable = |node: &NodeName| {
        !members::remains_master(draft.desired, node)
            && members::recent_heartbeat(draft, node_states, node).is_none()
    };
    let missing =
        others.iter().filter(|other| health(**other) == MemberHealth::Dead || is_unreachable(other.0));
    let missing: Vec<_> = missing.collect();
    if missing.iter().any(|(node, _)| **node == pending.executor) {
        // The executor itself is missing, so the operation must first be reassigned to another member.
        return None;
    }

    let target =
        member_list.members.get_key_value(&pending.node).map(|entry| (entry.1.is_learner, health(entry)));
    let same_node = (pending.node.clone(), pending.address);
    let (node, address) = match (pending.kind, target) {
        (MemberChange::Add, _) if !missing.is_empty() => same_node,
        (MemberChange::Promote, Some((_, MemberHealth::Dead))) => same_node,
        (MemberChange::Promote, Some((_, MemberHealth::Unhealthy(_))))
            if !members::remains_master(draft.desired, &pending.node) =>
        {
            same_node
        }
        // Keep removing an unreachable member: keeping it would not help a majority to remove another.
        (MemberChange::Remove, _) if is_unreachable(&pending.node) => return None,
        (MemberChange::Remove, Some((false, MemberHealth::Healthy | MemberHealth::Unhealthy(_)))) => {
            let present = others.len() - missing.len();
            let keeps_majority = present > others.len() / 2;
            let has_majority_now = (present + 1) * 2 > others.len() + 1;
            if keeps_majority || !has_majority_now {
                return None;
            }
            let (node, entry) = missing.first()?;
            ((*node).clone(), entry.address)
        }
        _ => return None,
    };

    let may_still_act = |member: &(&NodeName, &Member)| {
        let observation = draft.observed.nodes.get(member.0);
        *member.0 != pending.executor
            && health(*member) != MemberHealth::Dead
            && !observation.is_some_and(|observed| is_idle(observed, name))
    };
    let executor = pending.executor.clone();
    let removal = PendingMemberChange { executor, kind: MemberChange::Remove, node, address };
    (!member_list.voters().any(|member| may_still_act(&member))).then_some(removal)
}

/// Whether the node runs its newest manifest and has no unfinished member operation for `name`. A node that
/// rolled back is idle, because its old manifest does not contain the operation.
fn is_idle(observation: &ObservedNode, name: &ComponentName) -> bool {
    let (Some(heartbeat), Some(manifest)) = (&observation.heartbeat, &observation.manifest) else {
        return false;
    };
    let status = &heartbeat.status;
    if status.rolled_back.as_ref().is_some_and(|rollback| rollback.generation >= manifest.generation) {
        return true;
    }
    let done = status.components.get(name).and_then(|status| status.last_member_operation);
    let requested = manifest.member_operations.get(name);
    status.content.as_ref() == Some(&manifest.content)
        && observation.pending_manifest().is_none()
        && requested.is_none_or(|requested| done == Some(requested.serial))
}

/// Whether a master can execute a member operation: it is reachable, with no rollback or revoked manifest.
fn can_execute(node_state: &NodeState<'_>) -> bool {
    let unknown = node_state.manifest().is_some_and(Manifest::is_placeholder);
    node_state.heartbeat.is_some_and(|heartbeat| heartbeat.status.rolled_back.is_none()) && !unknown
}
