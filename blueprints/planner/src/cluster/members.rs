//! Queries about the members of clustered components: which masters are members, and how healthy they are.

use std::collections::BTreeSet;
use std::sync::Arc;

use castrum_model::manifest::Manifest;
use castrum_model::membership::{Member, MemberList};
use castrum_model::names::{ComponentName, NodeName, Role, Timestamp};
use castrum_model::resource::ObservedMachine;
use castrum_model::status::Phase;

use super::nodes::{NodeState, NodeStates, ReachableNode, component_status, has_publish_failed, unmet_check};
use crate::desired::{Desired, DesiredNode};
use crate::draft::Draft;
use crate::observed::{Heartbeat, Observed};
use crate::plan::{StepId, UpgradeGate, WaitReason};

/// Whether the stack has components with a member list, and the state file records the list of each.
pub(crate) fn has_all_member_lists(desired: &Desired) -> bool {
    let names = desired.renderer.components_with_member_list();
    !names.is_empty() && names.iter().all(|name| member_list(desired, name).is_some())
}

/// The member list of `name`, if one is recorded.
pub(crate) fn member_list<'a>(desired: &'a Desired, name: &ComponentName) -> Option<&'a MemberList> {
    desired.state.members().get(name).filter(|list| !list.members.is_empty())
}

/// Whether `component` has a member list that lacks `node`.
pub(crate) fn excludes(desired: &Desired, component: &ComponentName, node: &NodeName) -> bool {
    member_list(desired, component).is_some_and(|list| !list.members.contains_key(node))
}

/// The node's entry in any member list.
pub(crate) fn find_member<'a>(desired: &'a Desired, node: &NodeName) -> Option<&'a Member> {
    desired.state.members().values().find_map(|list| list.members.get(node))
}

/// The smallest number of members other than `node` in any member list, or 0 if member lists are not
/// recorded.
pub(crate) fn other_member_count(desired: &Desired, node: &NodeName) -> usize {
    if !has_all_member_lists(desired) {
        return 0;
    }
    let others = |list: &MemberList| list.members.keys().filter(|name| *name != node).count();
    desired.state.members().values().map(others).min().unwrap_or_default()
}

/// Whether the node appears in other nodes' configuration. Agent nodes always do. Once member lists are
/// recorded, a master does only if it is in all of them.
pub(crate) fn is_listed_to_peers(desired: &Desired, name: &NodeName, node: &DesiredNode) -> bool {
    let is_member = |component: &&ComponentName| {
        member_list(desired, component).is_some_and(|list| list.members.contains_key(name))
    };
    node.role != Role::Master
        || !has_all_member_lists(desired)
        || desired.renderer.components_with_member_list().iter().all(is_member)
}

/// Whether the node is in no member list. `false` until all member lists are recorded.
pub(crate) fn is_non_member(desired: &Desired, name: &NodeName) -> bool {
    has_all_member_lists(desired) && find_member(desired, name).is_none()
}

/// Whether a membership change is in progress.
pub(crate) fn is_changing(desired: &Desired) -> bool {
    desired.state.members().values().any(|list| list.change.is_some())
}

/// The wait that keeps the component from starting on a master that is not a member yet, if any.
pub(crate) fn membership_wait_reason(
    desired: &Desired,
    live: &ReachableNode<'_>,
    name: &ComponentName,
) -> Option<WaitReason> {
    let node = live.node_state.node;
    if node.role != Role::Master {
        return None;
    }

    if desired.renderer.has_member_list(name) {
        let Some(list) = member_list(desired, name) else {
            return Some(WaitReason::InitialMembers { component: name.clone() });
        };
        let member = live.node_state.address.and_then(|address| list.member_at(live.name, address));
        return member.is_none().then(|| WaitReason::MemberAddition { component: name.clone() });
    }
    let is_too_early = desired.renderer.needs_nodes(name) && !is_listed_to_peers(desired, live.name, node);
    is_too_early.then_some(WaitReason::FullMembership)
}

/// Whether the component must wait for this master to become a member.
pub(crate) fn awaits_membership(
    desired: &Desired,
    name: &NodeName,
    node: &DesiredNode,
    component: &ComponentName,
) -> bool {
    let is_member = |list: &MemberList| list.members.contains_key(name);
    let waits = if desired.renderer.has_member_list(component) {
        !member_list(desired, component).is_some_and(is_member)
    } else {
        desired.renderer.needs_nodes(component) && !is_listed_to_peers(desired, name, node)
    };
    node.role == Role::Master && waits
}

/// When the pending member operation was published to `executor`, the member that runs it. Else now.
pub(crate) fn operation_requested_at(
    draft: &Draft<'_>,
    executor: Option<(&&NodeName, &NodeState<'_>)>,
    name: &ComponentName,
    list: &MemberList,
) -> Timestamp {
    let Some((node, node_state)) = executor else { return draft.now };
    let is_current = |manifest: &Arc<Manifest>| {
        manifest.member_operations.get(name).is_some_and(|operation| operation.serial == list.serial)
    };
    let observation = node_state.observed;
    let has_operation = observation.is_some_and(|node| node.manifest.as_ref().is_none_or(is_current));
    // Count from now if the operation is about to be published: `published_at` is for an older manifest.
    if node_state.heartbeat.is_some() && !has_publish_failed(draft, node, node_state) && !has_operation {
        return draft.now;
    }
    node_state.published_at().unwrap_or(draft.now)
}

pub(crate) fn member_list_step_id(component: &ComponentName, serial: u64) -> StepId {
    StepId::SetMembers { component: component.clone(), serial }
}

/// The serial number for the initial member list: 0, or one more than that of a list that was emptied.
pub(crate) fn first_serial(desired: &Desired, name: &ComponentName) -> u64 {
    desired.state.members().get(name).map_or(0, |emptied| emptied.serial + 1)
}

/// Whether the node is in `desired` as a master and is not marked for replacement.
pub(crate) fn remains_master(desired: &Desired, node: &NodeName) -> bool {
    let declared = desired.nodes.get(node).filter(|node| node.role == Role::Master);
    declared.is_some_and(|node| !desired.is_replaced(&node.machine))
}

/// The health of a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MemberHealth {
    Healthy,
    /// The member is unreachable or unhealthy, but may recover.
    Unhealthy(String),
    /// The member's machine was deleted or replaced.
    Dead,
}

/// The health of member `node` of `component`.
pub(crate) fn health(
    draft: &Draft<'_>,
    node_states: &NodeStates<'_>,
    component: &ComponentName,
    node: &NodeName,
    member: &Member,
) -> MemberHealth {
    let heartbeat = recent_heartbeat(draft, node_states, node);
    let healthy = is_healthy(heartbeat, component);
    let has_other_address =
        |machine: &ObservedMachine| machine.address.is_some_and(|address| address != member.address);

    MemberHealth::Unhealthy(match machine(draft.desired, draft.observed, node).map(has_other_address) {
        // Not listed, but not known to be dead: the provider's listing may be stale or incomplete.
        None if heartbeat.is_some() || has_unobserved_site(draft.observed) => {
            format!("the machine of {node} was not observed")
        }
        Some(true) if healthy => {
            format!("the machine of {node} no longer has the address {}", member.address)
        }
        None | Some(true) => return MemberHealth::Dead,
        Some(false) if heartbeat.is_none() => format!("{node} is unreachable"),
        Some(false) if !healthy => format!("{component} is not healthy on {node}"),
        Some(false) => return MemberHealth::Healthy,
    })
}

pub(crate) fn is_healthy(heartbeat: Option<&Heartbeat>, component: &ComponentName) -> bool {
    component_status(heartbeat, component).is_some_and(|status| status.phase == Phase::Healthy)
}

/// The node's last heartbeat if it is within the heartbeat timeout, even if the node is no longer declared.
pub(crate) fn recent_heartbeat<'a>(
    draft: &Draft<'a>,
    node_states: &NodeStates<'a>,
    node: &NodeName,
) -> Option<&'a Heartbeat> {
    if let Some(node_state) = node_states.get(node) {
        return node_state.heartbeat;
    }
    draft.observed.recent_heartbeat(node, &draft.desired.limits, draft.now)
}

fn machine<'a>(desired: &Desired, observed: &'a Observed, node: &NodeName) -> Option<&'a ObservedMachine> {
    let declared = desired.nodes.get(node).map(|node| &node.machine);
    observed.machine(declared.or_else(|| observed.machine_path(node))?)
}

/// Whether a missing machine may still exist. Nodes can move, so any unobserved site may contain it.
fn has_unobserved_site(observed: &Observed) -> bool {
    !observed.unobserved.is_empty()
}

/// The number of members whose machine may exist, and the total number of members.
pub(crate) fn count_present_members(desired: &Desired, observed: &Observed) -> (usize, usize) {
    let all = all_members(desired).len();
    (all - missing_members(desired, observed).len(), all)
}

/// The members whose machine is missing although all sites were observed.
pub fn missing_members<'a>(desired: &'a Desired, observed: &Observed) -> BTreeSet<&'a NodeName> {
    let is_missing =
        |node: &&NodeName| machine(desired, observed, node).is_none() && !has_unobserved_site(observed);
    all_members(desired).into_iter().filter(is_missing).collect()
}

fn all_members(desired: &Desired) -> BTreeSet<&NodeName> {
    desired.state.members().values().flat_map(|list| list.members.keys()).collect()
}

/// Whether the node is not a member or the target of a pending membership change. A node
/// that is being added is not safe to delete, because the component may have accepted it already.
pub(crate) fn is_safe_to_delete(desired: &Desired, node: &NodeName) -> bool {
    let mut changes = desired.state.members().values().filter_map(|list| list.change.as_ref());
    find_member(desired, node).is_none() && !changes.any(|pending| pending.node == *node)
}

/// An upgrade gate that a member has not passed. An upgrade gate is a check that must pass on all other members before one
/// member is changed.
pub(crate) struct UnmetUpgradeGate {
    pub(crate) since: Timestamp,
    pub(crate) gate: Box<UpgradeGate>,
    pub(crate) detail: String,
}

/// The first unmet upgrade gate of `name` on a reachable voting member other than `except`.
pub(crate) fn unmet_upgrade_gate(
    draft: &Draft<'_>,
    node_states: &NodeStates<'_>,
    name: &ComponentName,
    except: Option<&NodeName>,
) -> Option<UnmetUpgradeGate> {
    let list = &draft.desired.state.members()[name];
    let voters = list.voters().filter(|(node, _)| Some(*node) != except);
    for (node, node_state) in voters.filter_map(|(node, _)| Some((node, node_states.get(node)?))) {
        let Some(heartbeat) = node_state.heartbeat else { continue };
        let phase_change = node_state.observed.and_then(|observed| observed.since.get(name));
        let after = phase_change.map_or_default(|(_, at)| *at);

        for (check, description) in draft.desired.renderer.upgrade_gates(name) {
            let result = component_status(Some(heartbeat), name).and_then(|status| status.checks.get(check));
            let unmet = unmet_check(heartbeat, result, after, draft.observed.listening_since());
            let Some((since, detail)) = unmet else { continue };

            let gate = Box::new(UpgradeGate::new(node, name, check, description));
            return Some(UnmetUpgradeGate { since, gate, detail });
        }
    }
    None
}
