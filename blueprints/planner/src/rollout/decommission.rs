//! Cordons, drains and removes nodes that are no longer declared.
//!
//! A serving node stays until the new nodes of its role are ready. All departing nodes are cordoned before the first is drained,
//! so that no workload moves to another departing node.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::blueprint::NodeKind;
use castrum_model::availability::DecommissionStep;
use castrum_model::names::{NodeName, ResourcePath, Role, Timestamp};
use castrum_model::resource::PowerState;
use castrum_model::status::Phase;

use crate::cluster::members;
use crate::cluster::nodes::{NodeState, NodeStates, component_status};
use crate::desired::{Desired, DesiredNode};
use crate::draft::{Draft, Wait};
use crate::infra::removal::{is_registering_nodes, remove, was_master};
use crate::observed::{DecommissionStage, Observed};
use crate::plan::{
    Action, Condition, FailureArea, FailureReason, NodeList, StepId, StepReason, Subject, WaitReason,
};
use crate::safety::progress::ProgressAnalysis;

/// A node that is being decommissioned.
struct DepartingNode<'a> {
    path: &'a ResourcePath,
    node: NodeName,
    created_at: Timestamp,
    cordoned: bool,
    /// The node's role if it is powered on and reachable, even if unhealthy. Else `None`.
    serves: Option<Role>,
    /// The declared node that takes over this node's existing host.
    next_occupant: Option<&'a NodeName>,
}

/// Plans the next decommissioning step for the node of each of `machines`.
pub(super) fn plan<'a>(
    draft: &mut Draft<'a>,
    node_states: &NodeStates<'a>,
    progress: &ProgressAnalysis<'a>,
    machines: &[&'a ResourcePath],
) {
    if machines.is_empty() {
        return;
    }

    let new_nodes = NewNodes::new(draft, node_states, progress);
    let departures = departing_nodes(draft, machines);
    let mut awaited = required_new_nodes(&new_nodes, &departures);

    let mut unblocked = Vec::new();
    for departing in &departures {
        let pending = departing.serves.and_then(|role| awaited.get_mut(&role));
        if !departing.cordoned
            && let Some(pending) = pending.as_deref().filter(|pending| !pending.is_empty())
        {
            let subject = StepId::Remove { path: departing.path.clone() }.into();
            let can_progress = new_nodes.wait(draft, subject, pending);
            if !can_progress {
                let deletion = Condition::Resource { path: departing.path.clone() };
                draft.stall_waits(|condition| *condition == deletion);
            }
            continue;
        }

        if let Some(pending) = pending {
            pending.extend(departing.next_occupant);
        }
        unblocked.push(departing);
    }

    decommission_all(draft, &unblocked);
}

fn departing_nodes<'a>(draft: &mut Draft<'a>, machines: &[&'a ResourcePath]) -> Vec<DepartingNode<'a>> {
    let desired = draft.desired;
    let observed = draft.observed;
    let next_occupant = |(name, node): (&'a NodeName, &'a DesiredNode)| {
        Some((desired.occupant(observed, &node.machine)?, name))
    };
    let next_occupants: BTreeMap<&ResourcePath, &NodeName> =
        desired.nodes.iter().filter_map(next_occupant).collect();

    let departing = |&path: &&'a ResourcePath| {
        let node: NodeName = path.name.parse().ok()?;
        let machine = observed.machine(path);
        let timeout = desired.limits.heartbeat_seconds;
        let heartbeat = observed.heartbeat(&node).filter(|heartbeat| !draft.overdue(heartbeat.at, timeout));
        let is_on = machine.is_some_and(|machine| machine.power == PowerState::On);
        Some(DepartingNode {
            path,
            created_at: machine.map_or_default(|machine| machine.created_at),
            cordoned: observed.decommissioning.contains_key(&node),
            serves: if is_on { heartbeat.map(|heartbeat| desired.infer_role(heartbeat)) } else { None },
            next_occupant: next_occupants.get(path).copied(),
            node,
        })
    };

    machines.iter().filter_map(departing).collect()
}

/// For each role, the new nodes that must be ready before serving nodes are decommissioned. A node that takes
/// over a departing node's host is excluded.
fn required_new_nodes<'a>(
    new_nodes: &NewNodes<'_, 'a>,
    departures: &[DepartingNode<'a>],
) -> BTreeMap<Role, BTreeSet<&'a NodeName>> {
    let mut newest: BTreeMap<Role, Timestamp> = BTreeMap::new();
    for (role, departing) in departures.iter().filter_map(|departing| Some((departing.serves?, departing))) {
        let newest = newest.entry(role).or_default();
        *newest = departing.created_at.max(*newest);
    }
    let uncordoned = departures.iter().filter(|departing| !departing.cordoned);
    let successors: BTreeSet<_> = uncordoned.filter_map(|departing| departing.next_occupant).collect();
    let required =
        |(role, since)| (role, new_nodes.in_role(role, since).difference(&successors).copied().collect());
    newest.into_iter().map(required).collect()
}

fn decommission_all(draft: &mut Draft<'_>, departures: &[&DepartingNode<'_>]) {
    let mut agents = departures.iter().filter(|departing| !was_master(draft, departing.path));
    let all_cordoned = agents.all(|departing| departing.cordoned);
    let mut drain_slots = draft.desired.limits.max_unavailable;
    for departing in departures {
        if departing.cordoned && (!all_cordoned || drain_slots == 0) {
            let subject = StepId::Remove { path: departing.path.clone() }.into();
            let last_seen = "other departing nodes have not finished yet".to_owned();
            draft.wait(Wait::new(subject, WaitReason::DrainTurn, last_seen, draft.observed.taken_at));
            continue;
        }
        drain_slots -= u32::from(departing.cordoned);
        if has_left(draft, departing.node.as_str()) {
            remove(draft, departing.path, StepReason::Undeclared);
        } else {
            decommission(draft, departing.node.clone(), StepReason::Undeclared);
        }
    }
}

/// Whether this run has removed the node from the orchestrator, or there is none to remove it from.
pub(super) fn has_left(draft: &Draft<'_>, node: &str) -> bool {
    let is_tracked = is_registering_nodes(draft);
    !is_tracked || draft.observed.decommissioning.get(node) == Some(&DecommissionStage::Removed)
}

/// Plans the next decommissioning step of a node: cordon, drain, or forced removal after a drain timeout.
pub(super) fn decommission(draft: &mut Draft<'_>, node: NodeName, reason: StepReason) {
    let (stage, reason) = match draft.observed.decommissioning.get(&node) {
        None => (DecommissionStep::Cordon, reason),
        // Only a person may override a disruption budget. A machine that is off has no workload left to disrupt.
        Some(&DecommissionStage::DrainTimedOut(workloads))
            if draft.desired.state.scaling().is_leaving(&node) && !is_off(draft.observed, &node) =>
        {
            let reason = FailureReason::DrainTimeout { workloads };
            let since = draft.observed.taken_at;
            return draft.add_failure(Subject::Node { node }, reason, since, FailureArea::Platform);
        }
        Some(DecommissionStage::DrainTimedOut(workload)) => {
            (DecommissionStep::Force, StepReason::DrainTimeout { workload: *workload })
        }
        Some(_) => (DecommissionStep::Drain, reason),
    };
    draft.step(Action::Decommission { node, stage }, reason);
}

fn is_off(observed: &Observed, node: &NodeName) -> bool {
    let machine = observed.machine_path(node).and_then(|path| observed.machine(path));
    machine.is_some_and(|machine| machine.power == PowerState::Off)
}

/// Uncordons the nodes that were being decommissioned but are declared again, unless the operator cordoned
/// them. Ignores a decommissioning of an earlier machine with the same name.
pub(super) fn cancel_decommissions(draft: &mut Draft<'_>, node_states: &NodeStates<'_>) {
    let desired = draft.desired;
    let observed = draft.observed;
    for (node, since) in desired.state.decommissioned_nodes() {
        let Some(node_state) = node_states.get(node) else { continue };
        let DesiredNode { machine, role, .. } = node_state.node;
        // A node that has not joined yet needs no uncordon.
        let drainable = desired.drainable_components(node_state.node);
        let mut statuses = drainable.filter_map(|name| component_status(node_state.heartbeat, name));
        let has_joined = statuses.any(|status| matches!(status.phase, Phase::Healthy | Phase::Failing));
        let is_same_machine = observed.machine(machine).is_some_and(|machine| machine.created_at <= since);
        let stays_cordoned = desired.state.cordons().contains_key(node)
            || desired.is_replaced(machine)
            || *role == Role::Master;
        if is_same_machine && has_joined && !stays_cordoned {
            let action = Action::Decommission { node: node.clone(), stage: DecommissionStep::Cancel };
            draft.step(action, StepReason::Redeclared);
        }
    }
}

/// Finds the new nodes that departing nodes must wait for.
pub(crate) struct NewNodes<'n, 'a> {
    desired: &'a Desired,
    observed: &'a Observed,
    node_states: &'n NodeStates<'a>,
    progress: &'n ProgressAnalysis<'a>,
    /// The nodes that have a step, or a wait that can end in this run.
    progressing: BTreeSet<NodeName>,
}

impl<'n, 'a> NewNodes<'n, 'a> {
    pub(crate) fn new(
        draft: &Draft<'a>,
        node_states: &'n NodeStates<'a>,
        progress: &'n ProgressAnalysis<'a>,
    ) -> Self {
        let Draft { desired, observed, .. } = *draft;
        Self { desired, observed, node_states, progress, progressing: draft.progressing_nodes() }
    }

    /// The successors for `role` that are not serving yet, and whose machine is missing or was created after
    /// `since`. An older node never counts as new, even if it is unhealthy.
    pub(crate) fn in_role(&self, role: Role, since: Timestamp) -> BTreeSet<&'a NodeName> {
        let is_new = |node_state: &NodeState<'_>| {
            let machine = self.observed.machine(&node_state.node.machine);
            machine.is_none_or(|machine| machine.created_at > since && !self.has_served(node_state))
        };
        let in_role =
            self.node_states.iter().filter(|(_, node_state)| self.takes_over(node_state.node, role));
        let awaited = in_role.filter(|(_, state)| state.node.role != state.node.next_role || is_new(state));
        awaited.map(|(name, _)| *name).collect()
    }

    /// Whether `node` takes over traffic or workloads from a departing node with the inferred `role`.
    fn takes_over(&self, node: &DesiredNode, role: Role) -> bool {
        let agent_with_ingress = NodeKind { role: Role::Agent, ingress: true };
        let may_be_agent_with_ingress = role == Role::PublicAgent
            && self.desired.components(role.into()) == self.desired.components(agent_with_ingress);
        let replaces_agent = node.next_role == Role::Agent || node.kind().ingress;
        node.next_role == role || (may_be_agent_with_ingress && replaces_agent)
    }

    /// The new nodes that must be serving before `node` is replaced with a different role. Nodes that are
    /// themselves changing to its old role are excluded, because they may be waiting for it.
    pub(crate) fn required_before(&self, node: &NodeName) -> Option<BTreeSet<&'a NodeName>> {
        let declared = self.node_states[node].node;
        let role = Some(declared.role).filter(|role| *role != declared.next_role)?;
        let mut awaited = self.in_role(role, self.observed.machine(&declared.machine)?.created_at);
        awaited.retain(|name| {
            let other = self.node_states[name].node;
            other.role == other.next_role
        });
        Some(awaited).filter(|awaited| !awaited.is_empty())
    }

    /// Whether all of the node's components were healthy in its last heartbeat.
    fn has_served(&self, node_state: &NodeState<'_>) -> bool {
        let healthy = |name| members::is_healthy(node_state.last_heartbeat(), name);
        self.desired.components(node_state.node.kind()).iter().all(healthy)
    }

    /// Whether the node can still become ready in this run.
    fn can_become_ready(&self, name: &NodeName) -> bool {
        let node_state = &self.node_states[name];
        let mut components = self.desired.components(node_state.node.kind()).iter();
        let is_stuck =
            self.progress.is_stuck(name) || components.any(|c| self.progress.is_component_stalled(c, name));
        let exists = node_state.address.is_some() && node_state.node.role == node_state.node.next_role;
        !is_stuck && (exists || self.progressing.contains(name))
    }

    /// Makes `subject` wait for the `awaited` nodes. Returns whether any can become ready in this run.
    pub(crate) fn wait(
        &self,
        draft: &mut Draft<'_>,
        subject: Subject,
        awaited: &BTreeSet<&NodeName>,
    ) -> bool {
        let can_progress = awaited.iter().any(|name| self.can_become_ready(name));
        let waits_for = WaitReason::NewNodes { nodes: NodeList::new(awaited.iter().copied()) };
        let last_seen = "this node is serving, and the new ones are not yet".to_owned();
        draft.wait_or_stall(Wait::new(subject, waits_for, last_seen, draft.observed.taken_at), can_progress);
        can_progress
    }
}
