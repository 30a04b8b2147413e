//! Chooses the next action of a pass, and raises its alerts.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use castrum_config::watch::WatchPolicy;
use castrum_model::names::Timestamp;
use castrum_planner::health::ClusterHealth;
use castrum_planner::record::StateChange;
use castrum_planner::software::{ReleaseChange, SoftwarePlan};

use crate::action::{Action, Repair};
use crate::alert::{WatchAlert, cause_message, merge_component_alerts, waiting};
use crate::facts::Facts;
use crate::node::{NodeState, Readiness, WatchedNode, transition};
use crate::pass::{Memory, WatchPass};
use crate::patches::{NextPatch, next_patch, patch_alerts};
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

/// Decides what a pass does next. In this order: reboots, an unfinished patch, machines and components, new nodes, volumes
/// and releases, unneeded nodes, and patch releases.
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
        self.report_scaling_failures(facts, now);
        if facts.patch_window.is_some() {
            self.pass.alerts.extend(patch_alerts(state.patches()));
        }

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
        if may_repair { self.next_repair(facts, &states, now) } else { None }
    }

    fn next_repair(
        &mut self,
        facts: &Facts,
        states: &[(&WatchedNode, NodeState)],
        now: Timestamp,
    ) -> Option<Action> {
        let is_patching = facts.state.patches().run.is_some();
        let mut needed = Vec::from_iter(is_patching.then_some(Repair::FinishPatch));
        needed.extend(relocation(facts, now));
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

        let may_patch = is_intact && needed.is_empty();
        if let Some(repair) = self.memory.next_repair(needed).or(scaling) {
            return Some(Action::Run(repair));
        }
        if may_patch { self.patch(facts, now) } else { None }
    }

    fn patch(&mut self, facts: &Facts, now: Timestamp) -> Option<Action> {
        match next_patch(facts, now) {
            NextPatch::NotNow => None,
            NextPatch::Take(action) => Some(action),
            NextPatch::Done(log) => {
                self.memory.searched_patches_at = Some(now);
                self.change = Some(StateChange::SetPatches(log));
                None
            }
        }
    }

    fn raise(&mut self, alert: WatchAlert, message: String) {
        self.pass.alerts.insert(alert, message);
    }

    /// Turns an error into an alert, so that one failed check prevents no other repair.
    fn unless_failed<'a, T>(&mut self, result: &'a Result<T, String>) -> Option<&'a T> {
        result.as_ref().map_err(|error| self.raise(WatchAlert::CheckFailed, error.clone())).ok()
    }

    /// Raises the alerts for the failures of scaling, which the state remembers.
    fn report_scaling_failures(&mut self, facts: &Facts, now: Timestamp) {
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
    }

    fn report_health(&mut self, facts: &Facts, health: &ClusterHealth) {
        let Self { pass, memory, .. } = self;
        pass.alerts.extend(memory.health_alerts(health));
        merge_component_alerts(&mut pass.alerts, &facts.causes);
        for (alert, message) in &mut pass.alerts {
            if let Some(namespace) = alert.release().and_then(|name| facts.namespaces.get(name)) {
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
