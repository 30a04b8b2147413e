//! Chooses the next action of a pass, and raises its alerts.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use castrum_config::watch::WatchPolicy;
use castrum_model::names::{NodeName, Role, Timestamp};
use castrum_planner::health::ClusterHealth;
use castrum_planner::record::{OsUpdateLog, StateChange};
use castrum_planner::software::{ReleaseChange, SoftwarePlan};

use crate::action::{Action, Repair};
use crate::alert::{WatchAlert, cause_message, merge_component_alerts, waiting};
use crate::facts::Facts;
use crate::node::{NodeState, Readiness, WatchedNode, transition};
use crate::pass::{Memory, WatchPass};
use crate::policy::{has_possible_steps, hold, software_hold};

/// Each decision replaces the earlier ones of its pass.
#[derive(Debug, Default)]
pub struct Decision {
    /// The change to save before the action. No later decision of the pass repeats it.
    pub change: Option<StateChange>,
    /// `None` ends the pass.
    pub action: Option<Action>,
    /// The alerts so far.
    pub pass: WatchPass,
    /// The memory for the next pass.
    pub memory: Memory,
}

/// Decides what a pass does next. In this order: the current batch of OS updates, reboots, machines and components, new
/// nodes, volumes and releases, unneeded nodes, and further OS updates.
pub fn decide(facts: &Facts, policy: &WatchPolicy, now: Timestamp) -> Decision {
    let mut decision = Decision { memory: facts.memory.clone(), ..Decision::default() };
    decision.action = decision.next_action(facts, policy, now);
    decision
}

impl Decision {
    fn next_action(&mut self, facts: &Facts, policy: &WatchPolicy, now: Timestamp) -> Option<Action> {
        let Facts { nodes, state, obstacle, .. } = facts;
        let hold = hold(facts, policy);
        let is_paused = matches!(hold, Some((WatchAlert::Paused, _)));
        let may_write = obstacle.is_none();
        let may_repair = may_write && hold.is_none();
        if may_write && !is_paused && !facts.has_ended_earlier_runs {
            return Some(Action::EndEarlierRuns);
        }
        self.pass.alerts.extend(hold.into_iter().chain(obstacle.clone()));
        self.report_recorded_failures(facts, policy, now);

        let mut log = state.repairs().clone();
        if let Some(message) = self.pass.alerts.get_mut(&WatchAlert::Paused) {
            message.extend(facts.causes.first().map(|cause| format!("; {}", cause_message(cause))));
            // The nodes get their full time to return once the cause has ended.
            log.observe([], now);
            self.change = may_write.then_some(StateChange::SetRepairs(log));
            return None;
        }

        if nodes.iter().any(|node| node.is_down && node.readiness == Readiness::NotAsked) {
            return Some(Action::ObserveReadiness);
        }
        log.observe(nodes.iter().filter_map(|node| node.outage(state.repairs())), now);
        let Some(health) = &facts.health else {
            self.change = may_write.then_some(StateChange::SetRepairs(log));
            return Some(Action::ObserveHealth { may_taint: may_write });
        };
        self.report_health(facts, health);

        let states: Vec<_> =
            nodes.iter().map(|node| (node, transition(node, nodes, &log, policy, now))).collect();
        for (node, state) in &states {
            let alert = WatchAlert::NodeDown(node.name.clone());
            self.pass.alerts.extend(state.alert(node).map(|message| (alert, message)));
        }
        if may_repair { self.next_repair(facts, &states, policy, now) } else { None }
    }

    fn next_repair(
        &mut self,
        facts: &Facts,
        states: &[(&WatchedNode, NodeState)],
        policy: &WatchPolicy,
        now: Timestamp,
    ) -> Option<Action> {
        // A node that installs updates may be down for its own reboot.
        let batch = facts.state.os_updates().batch();
        if !batch.is_empty() {
            return Some(Action::Run(Repair::UpdateOs(batch.iter().cloned().collect())));
        }

        let mut needed = Vec::from_iter(relocation(facts, now));
        for (WatchedNode { name, .. }, state) in states {
            match (state, facts.failed_reboots.get(name)) {
                (NodeState::RebootDue { .. }, None) => return Some(Action::Reboot(name.clone())),
                (NodeState::ReplacementDue, _) => needed.push(Repair::Replace(name.clone())),
                (_, Some(Some(error))) => self.raise(WatchAlert::RepairFailed, error.clone()),
                _ => {}
            }
        }

        let has_steps = has_possible_steps(facts);
        let has_down_nodes = states.iter().any(|(_, state)| *state != NodeState::Up);
        let is_intact = !has_steps && !has_down_nodes;
        let Some(scaling) = &facts.scaling else {
            return Some(Action::ObserveDemand { may_remove: is_intact });
        };
        let scaling = self.unless_failed(scaling).cloned().flatten();

        let adds_nodes = matches!(scaling, Some(Repair::AddNodes(_)));
        // The run that adds nodes also takes the other steps, but may not replace a machine that had volumes.
        if has_steps && (has_down_nodes || !adds_nodes) {
            let stopped = facts.nodes.iter().filter(|node| node.is_stopped).map(|node| node.name.clone());
            needed.push(Repair::Platform { stopped: stopped.collect() });
        } else if !adds_nodes {
            needed.extend(facts.state.repairs().may_have_lost_claims.then_some(Repair::Restore));
            if facts.lacks_charts {
                self.pass.alerts.extend([waiting("the charts of the releases are not stored yet")]);
            } else {
                let Some(plan) = &facts.software else { return Some(Action::ObserveSoftware) };
                needed.extend(self.unless_failed(plan).and_then(|plan| self.software_repair(plan)));
            }
        }
        if let Some(repair) = self.memory.next_repair(needed).or(scaling) {
            return Some(Action::Run(repair));
        }

        let is_release = |alert: &WatchAlert| matches!(alert, WatchAlert::ReleaseUnhealthy(_));
        let may_update = is_intact && self.pass.problems.iter().all(is_release);
        if may_update { self.next_os_update(facts, policy, now) } else { None }
    }

    fn raise(&mut self, alert: WatchAlert, message: String) {
        self.pass.alerts.insert(alert, message);
    }

    /// Turns an error into an alert, so that one failed check prevents no other repair.
    fn unless_failed<'a, T>(&mut self, result: &'a Result<T, String>) -> Option<&'a T> {
        result.as_ref().map_err(|error| self.raise(WatchAlert::CheckFailed, error.clone())).ok()
    }

    /// Raises the alerts for the failures of scaling and of OS updates, which the state remembers.
    fn report_recorded_failures(&mut self, facts: &Facts, policy: &WatchPolicy, now: Timestamp) {
        for name in &facts.scaled_groups {
            let everywhere = facts.state.scaling().pause_cause(name, now).map(|cause| format!(": {cause}"));
            let zones = facts.state.scaling().paused_zones(name, now).into_iter();
            let in_zones = zones.map(|(zone, cause)| format!(" in the zone {zone}: {cause}"));

            let causes: Vec<_> = everywhere.into_iter().chain(in_zones).collect();
            if !causes.is_empty() {
                let message = format!("the group {name} has failed to grow{}", causes.join(";"));
                self.raise(WatchAlert::ScalingFailed(name.clone()), message);
            }
        }

        if let (Some(_), Some(cause)) = (&policy.os_updates, facts.state.os_updates().failure()) {
            let message = format!("OS updates have stopped until the next window: {cause}");
            self.raise(WatchAlert::OsUpdateFailed, message);
        }
    }

    fn report_health(&mut self, facts: &Facts, health: &ClusterHealth) {
        let Self { pass, memory, .. } = self;
        pass.alerts.extend(memory.health_alerts(health));
        merge_component_alerts(&mut pass.alerts, &facts.causes);
        for (name, namespace) in &facts.namespaces {
            if let Some(message) = pass.alerts.get_mut(&WatchAlert::ReleaseUnhealthy(name.clone())) {
                *message = format!("{message} (in the namespace `{namespace}`)");
            }
        }

        pass.has_checked_nodes = true;
        pass.has_checked_api = health.api_error.is_none();
        pass.problems.clone_from(&memory.unhealthy);
    }

    /// Raises the alerts for the releases that need a person.
    fn software_repair(&mut self, plan: &SoftwarePlan) -> Option<Repair> {
        let postponed = plan.postponed.iter().map(|ReleaseChange { action, name, namespace, .. }| {
            let action = action.as_str();
            format!("in the namespace `{namespace}`, the {action} of the release `{name}` needs approval")
        });
        let reasons: Vec<_> = postponed.chain(plan.skipped.iter().map(ToString::to_string)).collect();
        self.pass.alerts.extend((!reasons.is_empty()).then(|| waiting(&reasons.join("; "))));

        let hold = software_hold(plan);
        let is_needed = hold.is_none() && !plan.changes.is_empty();
        self.pass.alerts.extend(hold);
        is_needed.then_some(Repair::Software)
    }

    /// Gives the next nodes their turn in the maintenance window, and updates those that need it.
    fn next_os_update(&mut self, facts: &Facts, policy: &WatchPolicy, now: Timestamp) -> Option<Action> {
        let window = policy.os_updates.as_ref()?;
        let mut log = facts.state.os_updates().clone();
        log.open_window(window.opened_at(now)?, window.duration_seconds);
        log.retain(|name| facts.nodes.iter().any(|node| node.name == *name));
        let batch = next_batch(facts, &log);
        if log.failure().is_some() || batch.is_empty() {
            return None;
        }

        let Some(outdated) = &facts.outdated_nodes else { return Some(Action::ObserveOsUpdates(batch)) };
        match outdated {
            Ok(outdated) => log.take_turn(batch.into_iter().filter(|node| !outdated.contains(node))),
            Err(error) => log.fail(&batch, error.clone()),
        }
        self.change = Some(StateChange::SetOsUpdates(log));
        let outdated = outdated.clone().unwrap_or_default();
        (!outdated.is_empty()).then_some(Action::Run(Repair::UpdateOs(outdated)))
    }
}

/// One master, or else as many agents of one group as may be unavailable. A cordoned node is left to its operator.
fn next_batch(facts: &Facts, log: &OsUpdateLog) -> Vec<NodeName> {
    let is_due = |name: &NodeName| !log.is_checked(name) && !facts.state.cordons().contains_key(name);
    let due = || facts.nodes.iter().filter(|node| is_due(&node.name) && !log.deferred().contains(&node.name));
    let Some(first) = due().next() else {
        return log.deferred().iter().filter(|name| is_due(name)).take(1).cloned().collect();
    };
    if let Some(master) = due().find(|node| node.role == Role::Master) {
        return vec![master.name.clone()];
    }

    let batch = due().filter(|node| node.group == first.group).take(facts.max_unavailable);
    batch.map(|node| node.name.clone()).collect()
}

/// Gives each reclaimed node in a paused zone a successor from the zone with the most spare nodes. A node's name decides its
/// zone, so the node itself cannot move.
///
/// Zones that have failed before come last, because a pause can end while the next zone is tried.
fn relocation(facts: &Facts, now: Timestamp) -> Option<Repair> {
    let log = facts.state.scaling();
    let mut spare_nodes: BTreeMap<_, _> = facts.spare_nodes.iter().collect();
    spare_nodes.retain(|_, spare| !log.is_paused(&spare.group, spare.zone.as_deref(), now));

    let mut successors = BTreeMap::new();
    let must_move =
        |node: &&WatchedNode| node.may_relocate() && log.is_paused(&node.group, node.zone.as_deref(), now);
    for node in facts.nodes.iter().filter(must_move) {
        // At the start of time, no recorded pause has ended.
        let failed_zones = log.paused_zones(&node.group, Timestamp(0));
        let candidates = || spare_nodes.iter().filter(|(_, spare)| spare.group == node.group);
        let best = candidates().min_by_key(|(name, spare)| {
            let in_same_zone = candidates().filter(|(_, other)| other.zone == spare.zone).count();
            let has_failed = spare.zone.as_deref().is_some_and(|zone| failed_zones.contains_key(zone));
            // The names are sorted as text, in which 10 precedes 2.
            (has_failed, Reverse(in_same_zone), name.as_str().len())
        });
        if let Some((&successor, _)) = best {
            spare_nodes.remove(successor);
            successors.insert(node.name.clone(), successor.clone());
        }
    }
    (!successors.is_empty()).then_some(Repair::Relocate { successors })
}
