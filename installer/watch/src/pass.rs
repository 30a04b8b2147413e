//! The result of a pass, and the memory of one process between its passes.

use std::collections::{BTreeMap, BTreeSet};

use castrum_kube_api::backups::BackupProblem;
use castrum_model::names::{NodeName, Timestamp};
use castrum_planner::health::ClusterHealth;

use crate::action::Repair;
use crate::alert::{Alerts, WatchAlert, has_alert_rule};

/// After repeated failures, a repair is retried every 2 to the power of this many passes.
const MAX_BACKOFF_EXPONENT: u32 = 6;

/// The result of one pass.
#[derive(Debug, Default)]
pub struct WatchPass {
    /// One sentence for each completed action.
    pub actions: Vec<String>,
    /// The conditions that hold now, with their messages.
    pub alerts: Alerts,
    /// Whether every condition was checked. If not, an alert that is absent may still hold.
    pub is_complete: bool,
    /// Whether the health of the nodes and their components was checked.
    pub has_checked_nodes: bool,
    /// Whether the health of the Node objects and the releases was checked.
    pub has_checked_api: bool,
    /// The health problems that this pass saw, including those that need a second pass to become alerts.
    pub problems: BTreeSet<WatchAlert>,
}

impl WatchPass {
    /// Whether the pass checked the cause of `alert` and no longer found it.
    fn is_resolved(&self, alert: &WatchAlert) -> bool {
        let is_firing = |alert: &WatchAlert| self.alerts.contains_key(alert);
        let is_down = |node: &NodeName| is_firing(&WatchAlert::NodeDown(node.clone()));
        let was_checked = match alert {
            WatchAlert::NodeDown(_) | WatchAlert::ApiUnavailable => self.has_checked_nodes,
            WatchAlert::ReleaseUnhealthy(_) | WatchAlert::ReleaseNotReady(_) => self.has_checked_api,
            WatchAlert::NodeUnhealthy(node) => self.has_checked_api && !is_down(node),
            WatchAlert::ComponentUnhealthy(node, _) => self.has_checked_nodes && !is_down(node),
            _ => true,
        };

        self.is_complete && was_checked && !is_firing(alert) && !self.problems.contains(alert)
    }
}

/// The alerts that one process has announced.
#[derive(Debug, Default)]
pub struct AlertLog {
    pub firing: Alerts,
    /// The resolved alerts that Alertmanager may still have.
    pub unsent: Alerts,
}

impl AlertLog {
    /// Returns the alerts that `pass` fires, and those that it resolves.
    pub fn record(&mut self, pass: &WatchPass) -> (Alerts, Alerts) {
        let mut fired = pass.alerts.clone();
        fired.retain(|alert, message| {
            // Kubernetes needs longer than a heartbeat to notice a dead node, so the first diagnosis of one is not the last.
            // A later patch release can fail for another reason.
            let is_diagnosis = matches!(alert, WatchAlert::NodeDown(_) | WatchAlert::PatchFailed(_));
            self.firing.get(alert).is_none_or(|earlier| is_diagnosis && earlier != message)
        });
        self.firing.extend(pass.alerts.clone());

        let resolved: Alerts = self.firing.extract_if(.., |alert, _| pass.is_resolved(alert)).collect();
        self.unsent.retain(|alert, _| !pass.alerts.contains_key(alert));
        self.unsent.extend(resolved.clone());
        (fired, resolved)
    }
}

/// The findings of earlier passes. The timers and the budget are in the cluster's state instead, so they outlive the process.
#[derive(Debug, Clone, Default)]
pub struct Memory {
    /// The health problems in the last pass that checked the nodes.
    pub(crate) unhealthy: BTreeSet<WatchAlert>,
    /// The repairs that are still needed although they have failed.
    failures: BTreeMap<Repair, Backoff>,
    /// When a search last found no patch release to install.
    pub(crate) searched_patches_at: Option<Timestamp>,
    /// Whether the last pass completed a repair.
    has_repaired: bool,
    /// The problems that the masters last reported. They keep firing while the report cannot be read.
    pub backup_problems: Vec<BackupProblem>,
}

/// The consecutive failures of one repair. Retries back off, because each one holds the lock and adds a run.
#[derive(Debug, Clone, Default)]
struct Backoff {
    last_error: String,
    count: u32,
    passes_to_skip: u32,
}

impl Memory {
    /// The first of the `needed` repairs that is not backing off, so that one which keeps failing blocks no other.
    pub(crate) fn next_repair(&mut self, needed: Vec<Repair>) -> Option<Repair> {
        self.failures.retain(|repair, _| needed.contains(repair));
        needed.into_iter().find(|repair| match self.failures.get_mut(repair) {
            Some(backoff) if backoff.passes_to_skip > 0 => {
                backoff.passes_to_skip -= 1;
                false
            }
            _ => true,
        })
    }

    /// Records the end of a repair's run, which has failed if there is an `error`.
    pub fn record_run(&mut self, repair: Repair, error: Option<String>) {
        let count = self.failures.remove(&repair).map_or(0, |backoff| backoff.count);
        if let Some(last_error) = error {
            let passes_to_skip = (1 << count.min(MAX_BACKOFF_EXPONENT)) - 1;
            self.failures.insert(repair, Backoff { last_error, count: count + 1, passes_to_skip });
        }
    }

    /// Adds the alerts that outlast a pass. A failed repair is reported until a pass succeeds or finds nothing to repair.
    ///
    /// After a repair, unready releases get another pass to recover, but not twice in a row, or constant repairs would silence
    /// their alerts.
    pub fn end_pass(&mut self, pass: &mut WatchPass) {
        let errors: Vec<_> = self.failures.values().map(|backoff| backoff.last_error.as_str()).collect();
        if !errors.is_empty() {
            pass.alerts.insert(WatchAlert::RepairFailed, errors.join("; "));
        }
        for BackupProblem { kind, subject, message } in &self.backup_problems {
            pass.alerts.insert(WatchAlert::Backup(*kind, subject.clone()), format!("{subject}: {message}"));
        }

        let has_repaired = !pass.actions.is_empty();
        if has_repaired && !self.has_repaired {
            self.unhealthy.retain(|alert| alert.release().is_none() || pass.alerts.contains_key(alert));
        }
        self.has_repaired = has_repaired;
    }

    /// The alerts for the problems of reachable nodes, of the API and of releases. A problem that may pass by itself must
    /// have been in the last pass too.
    pub(crate) fn health_alerts(&mut self, health: &ClusterHealth) -> Alerts {
        let mut alerts = BTreeMap::new();
        for (name, node) in health.nodes.iter().filter(|(_, node)| !node.is_down()) {
            if let Some(problem) = node.problems.first() {
                let message = format!("{name} is not healthy: {problem}");
                alerts.insert(WatchAlert::NodeUnhealthy(name.clone()), message);
            }
            for problem in &node.components {
                let alert = WatchAlert::ComponentUnhealthy(name.clone(), problem.component.clone());
                alerts.insert(alert, format!("{} on {name} is not healthy: {problem}", problem.component));
            }
        }
        if let Some(error) = &health.api_error {
            alerts.insert(WatchAlert::ApiUnavailable, format!("the Kubernetes API cannot be read: {error}"));
        }
        for (name, problems) in &health.releases {
            let Some(problem) = problems.iter().min_by_key(|problem| has_alert_rule(problem)) else {
                continue;
            };
            let alert = if has_alert_rule(problem) {
                WatchAlert::ReleaseNotReady(name.clone())
            } else {
                WatchAlert::ReleaseUnhealthy(name.clone())
            };
            if !problem.may_pass() {
                self.unhealthy.insert(alert.clone());
            }
            alerts.insert(alert, format!("the release `{name}` is not healthy: {problem}"));
        }

        let confirmed = std::mem::replace(&mut self.unhealthy, alerts.keys().cloned().collect());
        alerts.retain(|alert, _| confirmed.contains(alert));
        alerts
    }
}

#[cfg(test)]
mod tests {
    use castrum_planner::health::{
        AgentReachability, ComponentProblem, MachineState, NodeHealth, NodeProblem, ReleaseProblem,
    };

    use super::*;

    #[test]
    fn problem_that_may_pass_is_reported_from_its_second_pass_until_it_ends() {
        let node = NodeHealth {
            machine: MachineState::On,
            agent: AgentReachability::Reachable,
            problems: vec![NodeProblem::NotRegistered],
            components: vec![ComponentProblem {
                component: "engine".parse().unwrap(),
                phase: None,
                cause: None,
            }],
        };
        let down = NodeHealth { agent: AgentReachability::Unreachable, ..node.clone() };
        let mut health = ClusterHealth {
            nodes: [("nodes-1".parse().unwrap(), node), ("nodes-2".parse().unwrap(), down)].into(),
            releases: [("db".to_owned(), vec![ReleaseProblem::Failed]), ("shop".to_owned(), Vec::new())]
                .into(),
            ..ClusterHealth::default()
        };
        let mut memory = Memory::default();
        let mut pass = |health: &ClusterHealth| -> Vec<_> {
            memory.health_alerts(health).keys().map(WatchAlert::name).collect()
        };

        assert_eq!(pass(&health), ["release-unhealthy"]);
        assert_eq!(pass(&health), ["node-unhealthy", "component-unhealthy", "release-unhealthy"]);
        health.nodes.clear();
        assert_eq!(pass(&health), ["release-unhealthy"]);
    }

    #[test]
    fn problem_about_which_the_masters_alert_is_only_printed() {
        let rolled_back = ReleaseProblem::RolledBack { reason: String::new() };
        for (problems, subject) in
            [(vec![rolled_back.clone()], None), (vec![rolled_back, ReleaseProblem::Failed], Some("db"))]
        {
            let health =
                ClusterHealth { releases: [("db".to_owned(), problems)].into(), ..ClusterHealth::default() };

            let (alert, _) = Memory::default().health_alerts(&health).pop_first().unwrap();

            assert_eq!(alert.name(), "release-unhealthy");
            assert_eq!(alert.subject(), subject);
        }
    }

    #[test]
    fn repair_gives_an_unready_release_more_time_only_once() {
        let mut memory = Memory::default();

        for is_forgotten in [true, false] {
            memory.unhealthy.insert(WatchAlert::ReleaseUnhealthy("shop".to_owned()));
            memory.end_pass(&mut WatchPass { actions: vec!["repaired".to_owned()], ..WatchPass::default() });
            assert_eq!(memory.unhealthy.is_empty(), is_forgotten);
        }
    }

    #[test]
    fn failing_repair_backs_off_and_lets_another_one_run() {
        let failing = Repair::Replace("agents-1".parse().unwrap());
        let mut memory = Memory::default();
        let mut attempts = Vec::new();
        for pass in 0..200 {
            let next = memory.next_repair(vec![failing.clone(), Repair::Software]).expect("a repair");
            if next == failing {
                attempts.push(pass);
                memory.record_run(next, Some("the backup is too old".to_owned()));
            }
        }
        assert_eq!(attempts, [0, 1, 3, 7, 15, 31, 63, 127, 191]);

        assert_eq!(memory.next_repair(Vec::new()), None);
        assert!(memory.failures.is_empty());
    }

    #[test]
    fn failed_repair_is_resolved_while_another_change_waits() {
        let alerts = [(WatchAlert::Waiting, String::new())].into();
        let pass = WatchPass { alerts, is_complete: true, ..WatchPass::default() };
        assert!(pass.is_resolved(&WatchAlert::RepairFailed));
    }
}
