//! The third stage of a change: shows it, and asks for approval. A dry run ends here.

use std::collections::BTreeSet;

use castrum_model::names::ResourcePath;
use castrum_planner::observed::Observed;
use castrum_planner::record::ClusterRecord;
use castrum_project::error::Error;

use super::check::CheckedPlan;
use super::frontend::{Confirmation, Frontend, Report};
use super::prepare::Plan;
use super::report::PlanReport;
use super::safeguards::irreversible_differences;
use crate::finding::PlanFinding;

/// Proof that a change was shown and approved. Only this module creates one, and no run starts without one.
pub(crate) struct Approval {
    removals: BTreeSet<ResourcePath>,
}

impl Approval {
    /// The only resources that the run may delete.
    pub(super) fn removals(&self) -> &BTreeSet<ResourcePath> {
        &self.removals
    }
}

/// Asks for the approval of a change that deletes no resource.
pub(crate) fn approve(frontend: &dyn Frontend, request: Confirmation<'_>) -> Result<Approval, Error> {
    approve_without_plan(frontend, request, BTreeSet::new())
}

fn approve_without_plan(
    frontend: &dyn Frontend,
    request: Confirmation<'_>,
    removals: BTreeSet<ResourcePath>,
) -> Result<Approval, Error> {
    if frontend.is_dry_run() {
        frontend.report(Report::DryRun { removals: &removals });
    }
    ask(frontend, request, removals)
}

fn ask(
    frontend: &dyn Frontend,
    request: Confirmation<'_>,
    removals: BTreeSet<ResourcePath>,
) -> Result<Approval, Error> {
    frontend.confirm(request)?;
    if frontend.is_dry_run() {
        return Err(Error::end_of_dry_run());
    }
    Ok(Approval { removals })
}

/// Shows the cluster's resources and `warnings`, and asks for approval to delete them all.
pub(crate) fn approve_destroy(
    frontend: &dyn Frontend,
    inventory: &Observed,
    record: &ClusterRecord,
    warnings: &[PlanFinding],
) -> Result<Approval, Error> {
    frontend.report(Report::Inventory { observed: inventory, record });
    frontend.show(warnings);
    let removals = inventory.resources.keys().cloned().collect();
    approve_without_plan(frontend, Confirmation::Destroy(&record.pins.cluster_name), removals)
}

/// Shows `plan`, which deletes every resource of an unfinished installation, and asks for approval.
pub(crate) fn approve_start_over(frontend: &dyn Frontend, plan: &PlanReport) -> Result<Approval, Error> {
    frontend.report(Report::Plan { plan, for_approval: true });
    if !plan.data_loss.losses.is_empty() {
        frontend.confirm(Confirmation::DataLoss(&plan.data_loss.losses))?;
    }
    ask(frontend, Confirmation::Apply, plan.observed.resources.keys().cloned().collect())
}

/// The only input of the executor.
pub(crate) struct ApprovedPlan<'a> {
    checked: CheckedPlan<'a>,
    approval: Approval,
}

impl<'a> ApprovedPlan<'a> {
    pub(super) fn into_parts(self) -> (CheckedPlan<'a>, Approval) {
        (self.checked, self.approval)
    }
}

impl<'a> CheckedPlan<'a> {
    /// Shows the whole plan, and asks `request`. An `apply` that changes nothing needs no answer.
    pub(crate) fn approve(
        self,
        frontend: &dyn Frontend,
        mut request: Confirmation<'_>,
    ) -> Result<ApprovedPlan<'a>, Error> {
        let Plan { report, preview, intent, .. } = self.plan();
        if report.may_change() || frontend.is_dry_run() {
            frontend.report(Report::Plan { plan: report, for_approval: !intent.goal.is_unattended() });
        } else if intent.edit.is_none() && matches!(request, Confirmation::Apply) {
            request = Confirmation::Implied("This verifies the cluster.");
        }
        for (component, difference) in irreversible_differences(&report.changes) {
            let component = component.clone();
            let difference = difference.clone();
            frontend.show(&[PlanFinding::IrreversibleChange { component, difference }]);
        }

        if report.forecast.is_truncated() {
            frontend.confirm(Confirmation::IncompletePlan)?;
        }
        if !report.data_loss.losses.is_empty() {
            frontend.confirm(Confirmation::DataLoss(&report.data_loss.losses))?;
        }
        let approval = ask(frontend, request, preview.removals())?;
        Ok(ApprovedPlan { checked: self, approval })
    }
}
