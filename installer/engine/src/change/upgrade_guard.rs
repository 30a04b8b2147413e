//! Rolls back the first stage of a minor upgrade if that makes the cluster unhealthy.

use std::collections::BTreeSet;

use castrum_planner::health::ClusterHealth;
use castrum_planner::plan::FailureArea;
use castrum_planner::record::Attribute;
use castrum_project::error::{Error, ErrorClass};

use super::checked_plan;
use super::emulation::before_upgrade;
use super::execute::ApplyResult;
use super::frontend::{Confirmation, Frontend};
use super::intent::{Goal, Intent};
use super::operation::Operation;
use super::prepare::Plan;
use crate::access::health::observe_api;
use crate::finding::PlanFinding;

pub(super) struct UpgradeGuard {
    previous_version: String,
    /// The nodes and releases that had problems before the upgrade. They are no reason to undo it.
    already_unhealthy: BTreeSet<String>,
}

impl UpgradeGuard {
    /// `None` unless the plan rolls out a control plane that emulates the previous version.
    pub(super) async fn for_plan(plan: &Plan<'_>, frontend: &dyn Frontend) -> Option<Self> {
        let Plan { context, record, preview, report, .. } = plan;
        let previous_version = record.as_ref()?.pins.emulated_version()?.to_owned();
        let emulating = report.changes.iter().filter(|change| {
            let component = context.stack.components.get(&change.component);
            component.is_some_and(|component| component.emulation_flag().is_some())
        });
        let mut differences = emulating.flat_map(|change| &change.differences);
        if !differences.any(|difference| matches!(difference.attribute, Attribute::Version(_))) {
            return None;
        }

        frontend.show(&[PlanFinding::AutomaticRollback { version: previous_version.clone() }]);
        let api = observe_api(context, &preview.desired, &preview.observed, report.now).await;
        let health = ClusterHealth::new(&preview.desired, &preview.observed, &api, report.now);
        Some(Self { previous_version, already_unhealthy: unhealthy(&health) })
    }

    /// Adds the outcome of the rollback to the errors of `result`, which still describes the failed upgrade.
    pub(super) async fn roll_back_on_failure(self, operation: &Operation<'_>, result: &mut ApplyResult) {
        if !self.has_failed(result) {
            return;
        }
        let version = &self.previous_version;
        operation.frontend.note(&format!("The upgrade has failed. Rolling back to {version}.\n"));

        let unfinished = |cause: String| {
            Error::new(ErrorClass::Health, format!("the rollback to {version} did not finish: {cause}"))
                .hint("check `castrum status`, revert `stack.version`, and run `castrum apply`")
        };
        let outcome = match self.roll_back(operation).await {
            Ok(undone) => {
                result.record = undone.record;
                match undone.run.failure {
                    None => Error::new(
                        ErrorClass::Health,
                        format!("the upgrade failed, and was rolled back to {version}"),
                    )
                    .hint("remove the cause and run the command again, or revert `stack.version`"),
                    Some(class) => unfinished(format!("it ended with exit code {}", class.code())),
                }
            }
            Err(error) => unfinished(error.summary()),
        };
        result.errors.push(outcome);
    }

    fn has_failed(&self, result: &ApplyResult) -> bool {
        let ApplyResult { run, desired, api, observed_at, .. } = result;
        if !matches!(
            run.failure,
            Some(ErrorClass::Health | ErrorClass::Platform | ErrorClass::Partial | ErrorClass::Software)
        ) {
            return false;
        }
        // A master that has rolled itself back is healthy again.
        let has_halted = run.outcome.plan.failures.iter().any(|failure| failure.area == FailureArea::Health);
        let health = ClusterHealth::new(desired, &run.outcome.observed, api, *observed_at);
        has_halted || health.api_error.is_some() || !unhealthy(&health).is_subset(&self.already_unhealthy)
    }

    async fn roll_back(&self, operation: &Operation<'_>) -> Result<ApplyResult, Error> {
        let (context, record) = before_upgrade(operation.context, &self.previous_version)?;
        let operation = operation.nested(&context, "rollback");
        let intent = Intent { goal: Goal::UndoUpgrade, next: Some(record), ..Intent::default() };
        let request = Confirmation::Implied("The approval of the upgrade includes its rollback.");
        let approved = checked_plan(&operation, intent).await?.approve(operation.frontend, request)?;
        Box::pin(approved.execute(&operation)).await
    }
}

fn unhealthy(health: &ClusterHealth) -> BTreeSet<String> {
    let nodes =
        health.nodes.iter().filter(|(_, node)| !node.problems.is_empty() || !node.components.is_empty());
    let releases =
        health.releases.iter().filter(|(_, problems)| problems.iter().any(|each| each.fails_run(true)));
    nodes
        .map(|(name, _)| format!("node/{name}"))
        .chain(releases.map(|(name, _)| format!("release/{name}")))
        .collect()
}
