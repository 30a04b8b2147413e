//! Plans the re-enrollment of nodes with a new keyring: masters one by one, then agent nodes in batches.
//!
//! A node is done when its restarted node agent reports that every previously healthy component passes its
//! checks. If a master does not recover within `timeouts.ready`, no further node is changed.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ComponentName, NodeName, Role, Timestamp};
use castrum_model::resource::PowerState;
use castrum_model::status::Phase;

use super::OldCaNodes;
use crate::desired::Desired;
use crate::draft::{Draft, Wait};
use crate::observed::{Observed, ObservedNode};
use crate::plan::{
    Action, FailureArea, FailureReason, Forecast, Plan, StepId, StepReason, Subject, WaitReason,
};

/// Plans the next round of installing a new keyring on `old_ca_nodes`. Nothing else in the cluster is
/// changed.
pub fn plan_recover(
    desired: &Desired,
    observed: &Observed,
    old_ca_nodes: &OldCaNodes,
    now: Timestamp,
) -> Plan {
    plan_assuming(desired, observed, old_ca_nodes, &BTreeSet::new(), now)
}

/// Forecasts all rounds, assuming that every step succeeds.
pub fn forecast_recover(
    desired: &Desired,
    observed: &Observed,
    old_ca_nodes: &OldCaNodes,
    now: Timestamp,
) -> Forecast {
    let mut old_ca_nodes = old_ca_nodes.clone();
    let mut assumed_healthy: BTreeSet<NodeName> = desired.nodes.keys().cloned().collect();
    assumed_healthy.retain(|node| !old_ca_nodes.reachable.contains_key(node));
    let mut rounds = Vec::new();
    loop {
        let next = plan_assuming(desired, observed, &old_ca_nodes, &assumed_healthy, now);
        let progress = next.progress();
        let last = next.steps.is_empty();
        for node in next.steps.iter().filter_map(|step| step.action.node()) {
            old_ca_nodes.reachable.remove(&node);
            assumed_healthy.insert(node);
        }
        rounds.push(next);
        if last {
            return Forecast { rounds, classes: BTreeMap::new(), progress };
        }
    }
}

fn plan_assuming(
    desired: &Desired,
    observed: &Observed,
    old_ca_nodes: &OldCaNodes,
    assumed_healthy: &BTreeSet<NodeName>,
    now: Timestamp,
) -> Plan {
    let mut draft = Draft::new(desired, observed, now);
    for (node, reason) in &old_ca_nodes.unreachable {
        let reason = FailureReason::LostKeyring { message: reason.clone() };
        draft.fail_node(node, reason, observed.taken_at, FailureArea::Boot);
    }
    let mut recovery = Recovery { draft, old_ca_nodes, assumed_healthy };
    let masters = recovery.masters();
    recovery.agents(masters);
    recovery.draft.finish()
}

/// The recovery state of a node or of a set of nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RecoveryState {
    Healthy,
    Recovering,
    Stalled,
}

struct Recovery<'a> {
    draft: Draft<'a>,
    old_ca_nodes: &'a OldCaNodes,
    assumed_healthy: &'a BTreeSet<NodeName>,
}

impl<'a> Recovery<'a> {
    fn masters(&mut self) -> RecoveryState {
        let (remaining, states) = self.classify(|role| role == Role::Master);
        let worst = states.iter().map(|(_, state)| *state).max().unwrap_or(RecoveryState::Healthy);
        let can_progress = worst != RecoveryState::Stalled;
        let mut awaited =
            states.iter().find(|(_, state)| *state != RecoveryState::Healthy).map(|(node, _)| *node);
        for &name in &remaining {
            match awaited.cloned() {
                None => self.reenroll(name),
                Some(node) => self.wait_for(name, WaitReason::RecoveredNode { node }, can_progress),
            }
            awaited = awaited.or(Some(name));
        }
        match remaining.first() {
            None => worst,
            Some(next) if self.draft.has_failed_permanently(&step_id(next)) => RecoveryState::Stalled,
            Some(_) => worst.max(RecoveryState::Recovering),
        }
    }

    fn agents(&mut self, masters: RecoveryState) {
        let (remaining, states) = self.classify(|role| role != Role::Master);
        let recovering = states.iter().filter(|(_, state)| *state == RecoveryState::Recovering).count();
        let mut free_slots = (self.draft.desired.limits.max_unavailable as usize).saturating_sub(recovering);
        for &name in &remaining {
            if masters != RecoveryState::Healthy {
                self.wait_for(name, WaitReason::RecoveredMasters, masters != RecoveryState::Stalled);
            } else if free_slots > 0 {
                self.reenroll(name);
                free_slots -= usize::from(!self.draft.has_failed_permanently(&step_id(name)));
            } else {
                self.wait_for(name, WaitReason::RecoveredAgents, true);
            }
        }
    }

    /// The nodes that still need to be re-enrolled, and the recovery state of the others.
    fn classify(
        &mut self,
        has_role: impl Fn(Role) -> bool,
    ) -> (Vec<&'a NodeName>, Vec<(&'a NodeName, RecoveryState)>) {
        let desired = self.draft.desired;
        let observed = self.draft.observed;
        let mut remaining = Vec::new();
        let mut states = Vec::new();
        for (name, node) in desired.nodes.iter().filter(|(_, node)| has_role(node.role)) {
            let observation = observed.nodes.get(name);
            let reenrolled = observation.is_some_and(|observation| observation.enrolled_at.is_some());
            let machine = observed.machine(&node.machine);
            if self.old_ca_nodes.reachable.contains_key(name) && !reenrolled {
                remaining.push(name);
            } else if self.assumed_healthy.contains(name) {
                states.push((name, RecoveryState::Healthy));
            } else if machine.is_some_and(|machine| machine.power == PowerState::On)
                && !self.old_ca_nodes.unreachable.contains_key(name)
            {
                states.push((name, self.await_health(name, observation)));
            }
        }
        (remaining, states)
    }

    fn await_health(&mut self, name: &NodeName, observation: Option<&ObservedNode>) -> RecoveryState {
        let nothing = BTreeSet::new();
        let already_unhealthy = self.old_ca_nodes.reachable.get(name).unwrap_or(&nothing);
        let Some(last_seen) = unhealthy_reason(observation, already_unhealthy) else {
            return RecoveryState::Healthy;
        };
        let observed = self.draft.observed;
        let listening = observed.listening_since();
        let since = observation.and_then(|observation| observation.enrolled_at).unwrap_or(listening);
        let waits_for = WaitReason::RecoveredComponents;
        let subject = Subject::Agent { node: name.clone() };
        let reason =
            FailureReason::UnhealthyAfterRecovery { node: name.clone(), last_seen: last_seen.clone() };
        let wait = Wait { subject, waits_for, last_seen, since, node: Some(name.clone()) };
        if self.draft.overdue(since, self.draft.desired.limits.ready_seconds) {
            self.draft.fail_node(name, reason, since, FailureArea::Platform);
            self.draft.stall(wait);
            return RecoveryState::Stalled;
        }
        self.draft.wait(wait);
        RecoveryState::Recovering
    }

    fn reenroll(&mut self, name: &NodeName) {
        let machine = self.draft.observed.machine(&self.draft.desired.nodes[name].machine);
        let Some(address) = machine.and_then(|machine| machine.public_address.or(machine.address)) else {
            return self.wait_for(name, WaitReason::RecoveryAddress, false);
        };
        let action = Action::Reenroll { node: name.clone(), address };
        self.draft.step(action, StepReason::LostKeyring);
    }

    fn wait_for(&mut self, name: &NodeName, waits_for: WaitReason, can_progress: bool) {
        let last_seen = StepReason::LostKeyring.to_string();
        let wait = Wait::new(step_id(name).into(), waits_for, last_seen, self.draft.observed.taken_at);
        self.draft.wait_or_stall(wait, can_progress);
    }
}

fn step_id(name: &NodeName) -> StepId {
    StepId::Reenroll { node: name.clone() }
}

/// Why a node is not healthy yet, or `None` if it is. Ignores the `already_unhealthy` components.
fn unhealthy_reason(
    observation: Option<&ObservedNode>,
    already_unhealthy: &BTreeSet<ComponentName>,
) -> Option<String> {
    let Some(ObservedNode { enrolled_at, heartbeat: Some(heartbeat), .. }) = observation else {
        return Some("its agent has not connected yet".to_owned());
    };
    if enrolled_at.is_some_and(|at| heartbeat.at < at) {
        return Some("its agent has not connected since it was re-enrolled".to_owned());
    }
    let status = &heartbeat.status;
    if let Some(problem) = &status.problem {
        return Some(problem.clone());
    }
    let mut components = status.components.iter().filter(|(name, _)| !already_unhealthy.contains(*name));
    components.find_map(|(name, component)| {
        if component.phase != Phase::Healthy {
            return Some(format!("{name} is {}", component.phase));
        }
        // Check results from before the agent restarted do not prove that the new keys work.
        let old = component.checks.iter().find(|(_, result)| result.at < status.started_at);
        old.map(|(check, _)| format!("check `{check}` of {name} has not been run again yet"))
    })
}
