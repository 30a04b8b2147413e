//! Checks that must pass at the end of every scenario step, regardless of its faults.

use std::collections::BTreeSet;

use castrum_model::keys::RotationStage;
use castrum_planner::plan::Progress;

use super::run::{Run, RunEnd, ScenarioRunner, started};
use super::scenario::ScenarioCommand;
use crate::assertions::converged_summary;

impl ScenarioRunner {
    /// After a step's fault-free last run, checks that it converged and that another `apply` does nothing.
    pub(super) async fn check_final_state(&mut self, command: &ScenarioCommand) {
        let audit = self.harness.world.audit();
        if !audit.duplicates.is_empty() {
            self.checker.violation("no duplicate resources", format!("{:?}", audit.duplicates));
        }
        if *command == ScenarioCommand::Destroy {
            if (audit.resources, audit.agents) != (0, 0) {
                self.checker.violation(
                    "destroy removes all resources",
                    format!("{:?}", self.harness.world.resources()),
                );
            }
            return;
        }
        self.check_converged();
        self.check_nothing_in_progress();
        let before = self.harness.world.events().len();
        let Run { ended, events, .. } = self.run(&ScenarioCommand::Reapply, None, 0).await;
        let again: Vec<_> = events.iter().filter_map(started).collect();
        let changed = &self.harness.world.events()[before..];
        if !again.is_empty() || !changed.is_empty() {
            self.checker.violation("a second apply is a no-op", format!("{again:?} {changed:?}"));
        }
        if !matches!(ended, RunEnd::Finished(outcome) if outcome.progress == Some(Progress::Converged)) {
            self.checker.violation("apply converges", "the second apply did not converge");
        }
        self.cursor.events = self.harness.world.events().len();
        self.checker.counters.runs += 1;
    }

    /// Checks that no membership change, key rotation, replacement or restore is still in progress.
    fn check_nothing_in_progress(&mut self) {
        let record = self.harness.project.cluster_record();
        let keys = self.harness.project.keys();
        self.checker.check_final_members(&self.harness.desired(), record.state.members());
        if keys.stage != RotationStage::Steady {
            self.checker.violation("key rotations finish", format!("still in stage `{}`", keys.stage));
        }
        if !record.state.replaced_nodes().is_empty() {
            self.checker.violation("replacements finish", format!("{:?}", record.state.replaced_nodes()));
        }
        if !record.state.restores().is_empty() {
            self.checker.violation("restores finish", format!("{:?}", record.state.restores()));
        }
    }

    /// Checks that everything declared exists and is healthy, and that nothing else exists.
    fn check_converged(&mut self) {
        let harness = &self.harness;
        let desired = self.harness.desired();
        let actual = harness.world.summary();
        let expected = converged_summary(harness);
        if let Some((node, lines)) = expected.iter().find(|(node, lines)| actual.get(*node) != Some(lines)) {
            let detail = format!("{node} is {:?}, expected {lines:?}", actual.get(node));
            return self.checker.violation("all declared nodes are healthy", detail);
        }
        if let Some(detail) = self.checker.availability_mismatch(&desired) {
            return self.checker.violation("nodes have their desired availability", detail);
        }
        let declared: BTreeSet<_> = desired.resources.keys().cloned().collect();
        let exist = harness.world.resources();
        if exist != declared {
            let other: Vec<_> = exist.symmetric_difference(&declared).map(ToString::to_string).collect();
            return self.checker.violation("no resource is orphaned or missing", format!("{other:?}"));
        }
        for (node, installed) in harness.world.installed_components() {
            let desired_components = desired.components(desired.nodes[&node].kind());
            let other: Vec<_> = installed.iter().filter(|name| !desired_components.contains(name)).collect();
            if !other.is_empty() {
                return self
                    .checker
                    .violation("removed components are uninstalled", format!("{other:?} on {node}"));
            }
        }
    }
}
