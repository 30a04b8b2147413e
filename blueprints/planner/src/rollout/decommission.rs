//! Cordons, drains and removes nodes that are no longer declared.
//!
//! A serving node stays until the new nodes of its role are ready. All departing nodes are cordoned before the first is drained,
//! so that no workload moves to another departing node.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::availability::DecommissionStep;
use castrum_model::names::{ComponentName, NodeName, ResourcePath, Role, Timestamp};
use castrum_model::resource::PowerState;
use castrum_model::status::Phase;

use crate::cluster::nodes::{NodeState, NodeStates, infer_role, occupant};
use crate::desired::{Desired, DesiredNode};
use crate::draft::{Draft, Wait};
use crate::infra::removal::{remove, was_master};
use crate::observed::{DecommissionStage, Observed};
use crate::plan::{Action, NodeList, StepId, StepReason, Subject, WaitReason};
use crate::safety::progress::ProgressAnalysis;

/// A node that is being decommissioned.
struct DepartingNode<'a> {
    path: &'a ResourcePath,
    node: NodeName,
    created_at: Timestamp,
    /// Whether the node is already cordoned.
    cordoned: bool,
    /// The role in which the node is serving, or `None` if it is down.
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
    let mut free = Vec::new();
    for departing in &departures {
        let mut pending = departing.serves.and_then(|role| awaited.get_mut(&role));
        if let Some(pending) = pending.as_deref().filter(|pending| !pending.is_empty() && !departing.cordoned)
        {
            let subject = StepId::Remove { path: departing.path.clone() }.into();
            if !new_nodes.wait(draft, subject, &departing.node, pending) {
                draft.stall_waits_for_resource(departing.path);
            }
            continue;
        }
        if let Some(pending) = &mut pending {
            pending.extend(departing.next_occupant);
        }
        free.push(departing);
    }
    decommission_all(draft, &free);
}

fn departing_nodes<'a>(draft: &mut Draft<'a>, machines: &[&'a ResourcePath]) -> Vec<DepartingNode<'a>> {
    let (desired, observed) = (draft.desired, draft.observed);
    let next_occupant = |(name, node): (&'a NodeName, &'a DesiredNode)| {
        Some((occupant(desired, observed, &node.machine)?, name))
    };
    let next_occupants: BTreeMap<&ResourcePath, &NodeName> =
        desired.nodes.iter().filter_map(next_occupant).collect();
    let departing = |&path: &&'a ResourcePath| {
        let node: NodeName = path.name.parse().ok()?;
        let machine = observed.resources.get(path).and_then(|observation| observation.machine.as_ref());
        let heartbeat = observed.nodes.get(&node).and_then(|observation| observation.heartbeat.as_ref());
        let heartbeat =
            heartbeat.filter(|heartbeat| !draft.overdue(heartbeat.at, desired.limits.heartbeat_seconds));
        let is_on = machine.is_some_and(|machine| machine.power == PowerState::On);
        Some(DepartingNode {
            path,
            created_at: machine.map(|machine| machine.created_at).unwrap_or_default(),
            cordoned: observed.decommissioning.contains_key(&node),
            serves: heartbeat.filter(|_| is_on).map(|heartbeat| infer_role(desired, heartbeat)),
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
    let mut last: BTreeMap<Role, Timestamp> = BTreeMap::new();
    for (role, departing) in departures.iter().filter_map(|departing| Some((departing.serves?, departing))) {
        let last = last.entry(role).or_default();
        *last = departing.created_at.max(*last);
    }
    let later: BTreeSet<&NodeName> = departures
        .iter()
        .filter(|departing| !departing.cordoned)
        .filter_map(|departing| departing.next_occupant)
        .collect();
    let first = |(role, since)| (role, new_nodes.in_role(role, since).difference(&later).copied().collect());
    last.into_iter().map(first).collect()
}

fn decommission_all(draft: &mut Draft<'_>, departures: &[&DepartingNode<'_>]) {
    let mut agents = departures.iter().filter(|departing| !was_master(draft, departing.path));
    let cordoned = agents.all(|departing| departing.cordoned);
    let mut turns = draft.desired.limits.max_unavailable;
    for departing in departures {
        if departing.cordoned && (!cordoned || turns == 0) {
            await_turn(draft, departing);
            continue;
        }
        turns -= u32::from(departing.cordoned);
        if has_left(draft, departing.node.as_str()) {
            remove(draft, departing.path, StepReason::Undeclared);
        } else {
            decommission(draft, departing.node.clone(), StepReason::Undeclared);
        }
    }
}

/// Whether the node has been removed from the platform, or the platform does not track nodes.
pub(super) fn has_left(draft: &Draft<'_>, node: &str) -> bool {
    let desired = draft.desired;
    let members = desired.renderer.names().any(|component| desired.renderer.has_availability(component));
    let known = members && !desired.state.bootstrap_nodes().is_empty();
    !known || draft.observed.decommissioning.get(node) == Some(&DecommissionStage::Removed)
}

/// Plans the next decommissioning step of a node whose turn has come.
pub(super) fn decommission(draft: &mut Draft<'_>, node: NodeName, why: StepReason) {
    let (stage, reason) = match draft.observed.decommissioning.get(&node) {
        None => (DecommissionStep::Cordon, why),
        Some(DecommissionStage::DrainTimedOut(workload)) => {
            (DecommissionStep::Force, StepReason::DrainTimeout { workload: *workload })
        }
        Some(_) => (DecommissionStep::Drain, why),
    };
    draft.step(Action::Decommission { node, stage }, reason);
}

/// Uncordons the nodes that were being decommissioned but are declared again, unless the operator cordoned
/// them. Ignores a decommissioning of an earlier machine with the same name.
pub(super) fn cancel_decommissions(draft: &mut Draft<'_>, node_states: &NodeStates<'_>) {
    let (desired, observed) = (draft.desired, draft.observed);
    for (node, since) in
        desired.state.decommissioned_nodes().filter(|(node, _)| !desired.state.cordons().contains_key(*node))
    {
        let Some((node_state, heartbeat)) = node_states.get(node).and_then(|s| Some((s, s.heartbeat?)))
        else {
            continue;
        };
        // A node that has not joined yet needs no uncordon.
        let joined = |name: &ComponentName| {
            let component = heartbeat.status.components.get(name);
            component.is_some_and(|it| matches!(it.phase, Phase::Healthy | Phase::Failing))
        };
        let observation = observed
            .resources
            .get(&node_state.node.machine)
            .and_then(|observation| observation.machine.as_ref());
        let same = observation.is_some_and(|machine| machine.created_at <= since);
        let moves = desired.is_replaced(&node_state.node.machine) || node_state.node.role == Role::Master;
        if same && !moves && desired.drainable_components(node_state.node.role).any(joined) {
            let action = Action::Decommission { node: node.clone(), stage: DecommissionStep::Cancel };
            draft.step(action, StepReason::Redeclared);
        }
    }
}

fn await_turn(draft: &mut Draft<'_>, departing: &DepartingNode<'_>) {
    draft.wait(Wait {
        subject: StepId::Remove { path: departing.path.clone() }.into(),
        waits_for: WaitReason::DrainTurn,
        last_seen: "other departing nodes have not finished yet".to_owned(),
        since: draft.observed.taken_at,
        node: Some(departing.node.clone()),
    });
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
        Self {
            desired: draft.desired,
            observed: draft.observed,
            node_states,
            progress,
            progressing: draft.progressing_nodes(),
        }
    }

    /// The nodes of `role` that are not serving yet, and whose machine is missing or was created after
    /// `since`. An older node never counts as new, even if it is unhealthy.
    pub(crate) fn in_role(&self, role: Role, since: Timestamp) -> BTreeSet<&'a NodeName> {
        let is_new = |node_state: &NodeState<'_>| {
            let machine = self.observed.resources.get(&node_state.node.machine);
            let created_at = machine
                .and_then(|observation| observation.machine.as_ref())
                .map(|machine| machine.created_at);
            created_at.is_none_or(|created_at| created_at > since && !self.has_served(node_state))
        };
        let of_role = self.node_states.iter().filter(|(_, node_state)| node_state.node.next_role == role);
        let awaited = of_role.filter(|(_, s)| s.node.role != role || is_new(s));
        awaited.map(|(name, _)| *name).collect()
    }

    /// The new nodes that must be serving before `node` is replaced with a different role. Nodes that are
    /// themselves changing to its old role are excluded, because they may be waiting for it.
    pub(crate) fn required_before(&self, node: &NodeName) -> Option<BTreeSet<&'a NodeName>> {
        let declared = self.node_states[node].node;
        let role = Some(declared.role).filter(|role| *role != declared.next_role)?;
        let created_at = self.observed.resources.get(&declared.machine)?.machine.as_ref()?.created_at;
        let mut awaited = self.in_role(role, created_at);
        awaited.retain(|name| self.node_states[name].node.role == role);
        Some(awaited).filter(|awaited| !awaited.is_empty())
    }

    /// Whether all of the node's components were healthy in its last heartbeat.
    fn has_served(&self, node_state: &NodeState<'_>) -> bool {
        let heartbeat = node_state.observed.and_then(|observation| observation.heartbeat.as_ref());
        let healthy = |name| {
            let status = heartbeat.and_then(|heartbeat| heartbeat.status.components.get(name));
            status.is_some_and(|status| status.phase == Phase::Healthy)
        };
        self.desired.role_components[&node_state.node.role].iter().all(healthy)
    }

    /// Whether the node can still become ready in this run.
    fn can_become_ready(&self, name: &NodeName) -> bool {
        let node_state = &self.node_states[name];
        let mut components = self.desired.role_components[&node_state.node.role].iter();
        let lost =
            self.progress.is_stuck(name) || components.any(|c| self.progress.is_component_stalled(c, name));
        let exists = node_state.address.is_some() && node_state.node.role == node_state.node.next_role;
        !lost && (exists || self.progressing.contains(name))
    }

    /// Makes `node` wait until the `awaited` nodes are ready. Returns whether that can happen in this run.
    pub(crate) fn wait(
        &self,
        draft: &mut Draft<'_>,
        subject: Subject,
        node: &NodeName,
        awaited: &BTreeSet<&NodeName>,
    ) -> bool {
        let can_progress = awaited.iter().any(|name| self.can_become_ready(name));
        let wait = Wait {
            subject,
            waits_for: WaitReason::NewNodes { nodes: NodeList::new(awaited.iter().copied()) },
            last_seen: "this node is serving, and the new ones are not yet".to_owned(),
            since: draft.observed.taken_at,
            node: Some(node.clone()),
        };
        draft.wait_or_stall(wait, can_progress);
        can_progress
    }
}
