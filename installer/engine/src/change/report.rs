//! The plan as it is shown to the user.

use std::collections::BTreeSet;
use std::time::Duration;

use castrum_config::document::Document;
use castrum_model::names::{ResourcePath, Timestamp};
use castrum_planner::change::{Change, DeployedVersions, MachineChange};
use castrum_planner::data_loss::DataLossPlan;
use castrum_planner::diff::ObjectChange;
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Action, Forecast, Progress};
use castrum_planner::record::ClusterRecord;
use castrum_planner::safety::{DisruptionReport, check_disruption};
use castrum_planner::software::SoftwarePlan;
use castrum_planner::volume_moves::PlannedMove;
use castrum_project::error::Error;
use castrum_project::platform::PlatformSpec;
use schemars::JsonSchema;
use serde::Serialize;

use super::billing::BilledItem;
use super::infrastructure::{WATCH_SECTION, changed_addresses, changed_policy, changed_values};
use super::safeguards::{refuse_conflicts, refuse_forbidden, refuse_violations};
use crate::access::preview::Preview;
use crate::access::site_preflight::{SiteFailure, refuse_failures};
use crate::finding::PlanFinding;
use crate::notifier::{Notifier, note_if_slow};

/// A forecast that takes longer gets [`SLOW_FORECAST_NOTE`].
const SLOW_FORECAST: Duration = Duration::from_secs(5);
const SLOW_FORECAST_NOTE: &str = "checking every batch of the rollout, which can take minutes for 1,000 nodes; \
                                  a larger `rollout.maxUnavailable`, such as `10%`, makes fewer batches\n";

/// The steps that a run would take, and whether they are safe.
pub struct PlanReport {
    pub forecast: Forecast,
    /// Changes to components since they were last applied.
    pub changes: Vec<Change>,
    /// Changes to machines since they were created.
    pub machines: Vec<MachineChange>,
    /// The old and new values of sites, shared resources, disks and host files.
    pub infrastructure: Vec<ObjectChange>,
    /// Whether the run encrypts the keyring to other administrators, which `infrastructure` lists.
    pub changes_administrators: bool,
    /// What the clouds will bill for the new resources.
    pub billed: Vec<BilledItem>,
    /// The warnings, and the consequences that no step shows, in the order in which the notifier got them.
    pub findings: Vec<PlanFinding>,
    pub disruption: DisruptionReport,
    /// The changes to releases, which follow the steps of `forecast`.
    pub software: SoftwarePlan,
    pub volume_moves: Vec<PlannedMove>,
    pub data_loss: DataLossPlan,
    /// Resources whose deletion has to wait, so `forecast` does not list it. The run deletes them if the wait ends.
    pub blocked_removals: BTreeSet<ResourcePath>,
    /// The reasons why a provider cannot create or update machines.
    pub preflight: Vec<SiteFailure>,
    /// Set if the plan compares the blueprint with a Git revision instead of the cluster.
    pub base: Option<BaseRevision>,
    pub observed: Observed,
    pub now: Timestamp,
    pub deployed_versions: DeployedVersions,
}

impl PlanReport {
    pub fn has_steps(&self) -> bool {
        self.forecast.rounds.iter().any(|round| !round.steps.is_empty())
    }

    pub fn changes_watch_policy(&self) -> bool {
        self.infrastructure.iter().any(|change| change.object == WATCH_SECTION)
    }

    /// Whether a run could change anything. Unlisted steps may follow a wait at the end of the forecast.
    pub(super) fn may_change(&self) -> bool {
        self.has_work() || !self.blocked_removals.is_empty()
    }

    /// Whether the cluster differs from the blueprint, including differences that no step can fix.
    pub fn has_differences(&self) -> bool {
        self.has_work() || self.forecast.rounds.iter().any(|round| !round.failures.is_empty())
    }

    fn has_work(&self) -> bool {
        self.has_steps()
            || self.changes_administrators
            || self.changes_watch_policy()
            || self.forecast.progress == Progress::Pending
            || self.data_loss.restores_claims()
            || !self.software.is_empty()
    }

    /// Fails if the plan contains a forbidden change or an avoidable disruption, or if a provider cannot create or update its machines.
    pub fn check(&self) -> Result<(), Error> {
        refuse_forbidden(&self.changes)?;
        refuse_violations(&self.disruption)?;
        refuse_conflicts(&self.software)?;
        refuse_failures(&self.preflight)
    }
}

/// The resources that the steps of `forecast` delete.
pub(crate) fn removed_paths(forecast: &Forecast) -> impl Iterator<Item = &ResourcePath> {
    forecast.steps().filter_map(|step| match &step.action {
        Action::Remove { path } => Some(path),
        _ => None,
    })
}

impl Preview {
    /// Forecasts a run and lists unsafe changes without refusing them. `record` has the last applied settings.
    pub(crate) fn plan(
        &self,
        notifier: &dyn Notifier,
        platform: PlatformSpec<'_>,
        document: &Document,
        record: Option<&ClusterRecord>,
    ) -> Result<PlanReport, Error> {
        let (forecast, deployed_versions) =
            note_if_slow(notifier, SLOW_FORECAST, SLOW_FORECAST_NOTE, || self.forecast_and_compare())?;
        let changes = platform.changes(record, &self.component_configs, &deployed_versions);
        let disruption =
            check_disruption(&self.desired, &self.observed, &forecast, &changes, self.clock.now());

        let mut blocked_removals = self.removals();
        for path in removed_paths(&forecast) {
            blocked_removals.remove(path);
        }

        let mut report =
            PlanReport { changes, disruption, blocked_removals, deployed_versions, ..self.report(forecast) };
        report.machines.clone_from(&self.machines);
        if report.has_steps() {
            report.infrastructure = changed_values(platform.blueprint, document, &self.desired);
            report.infrastructure.extend(changed_addresses(&self.desired, &self.observed));
        } else {
            report.infrastructure = changed_policy(platform.blueprint, &self.desired);
        }
        Ok(report)
    }

    /// A report that lists only the steps of `forecast`.
    pub(crate) fn report(&self, forecast: Forecast) -> PlanReport {
        PlanReport {
            forecast,
            changes: Vec::new(),
            machines: Vec::new(),
            infrastructure: Vec::new(),
            changes_administrators: false,
            billed: Vec::new(),
            findings: Vec::new(),
            disruption: DisruptionReport::default(),
            volume_moves: Vec::new(),
            data_loss: DataLossPlan::default(),
            software: SoftwarePlan::default(),
            blocked_removals: BTreeSet::new(),
            preflight: Vec::new(),
            base: None,
            observed: self.observed.clone(),
            now: self.clock.now(),
            deployed_versions: DeployedVersions::default(),
        }
    }
}

/// The Git revision that a plan has taken for the cluster.
#[derive(Debug, Clone, Serialize, JsonSchema)]
pub struct BaseRevision {
    /// As the command named it.
    pub revision: String,
    pub commit: String,
    /// If not, the plan creates a new cluster.
    pub has_blueprint: bool,
    /// The subjects that only a plan against the cluster can check.
    pub unchecked: Vec<String>,
}
