//! Observes a cluster and forecasts a run, without changing anything.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_model::names::{ComponentName, ResourcePath, Timestamp};
use castrum_planner::change::{Change, DeployedVersions, MachineChange, MachineDiff};
use castrum_planner::deployed;
use castrum_planner::desired::Desired;
use castrum_planner::forecast::forecast;
use castrum_planner::lock::{AppliedConfig, Lock, machine_configs};
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Action, Forecast, Progress};
use castrum_planner::safety::{DisruptionReport, check_disruption};
use castrum_planner::software::SoftwarePlan;
use castrum_provider::Clock;

use super::bastions::warn_about_bastions;
use super::context::{Context, lock_with_placeholders};
use super::environment::{clock, observer_fleet};
use super::error::{Error, ErrorClass, WithClass as _};
use super::frontend::{Activity, Frontend};
use super::safeguards::{refuse_conflicts, refuse_forbidden, refuse_violations};
use super::site_preflight::{SiteFailure, refuse_failures};
use crate::fleet::Bastions;
use crate::keyring::trust::Trust;
use crate::pin::changed_archives;
use crate::reconcile::{Engine, Sites};

/// The input of a plan: the desired cluster and a read-only observation of it.
pub struct Preview {
    pub desired: Desired,
    pub(super) component_configs: BTreeMap<ComponentName, AppliedConfig>,
    /// Differences in machine configuration that a run must record in the lock file.
    pub(super) machine_drift: MachineDiff,
    /// `machine_drift` in the form shown to the user.
    pub(super) machines: Vec<MachineChange>,
    pub observed: Observed,
    pub(super) sites: Sites,
    pub(super) bastions: Bastions,
    /// The clock, which is virtual in a simulation.
    pub clock: Arc<dyn Clock>,
}

/// Observes the cluster of `context` without writing anything.
pub(super) async fn preview(
    context: &Context,
    frontend: &dyn Frontend,
    lock: Option<Lock>,
) -> Result<Preview, Error> {
    preview_with(context, frontend, lock, Engine::observe).await
}

/// Like [`preview`], but with a custom observation function.
pub(super) async fn preview_with(
    context: &Context,
    frontend: &dyn Frontend,
    mut lock: Option<Lock>,
    observe: impl AsyncFnOnce(&Engine, &Desired) -> Observed,
) -> Result<Preview, Error> {
    let exists = lock.is_some();
    if let Some(pins) = lock.as_mut().map(|lock| &mut lock.pins) {
        // The versions of archives are known before they are downloaded, so the plan can classify their changes.
        let changed = changed_archives(&context.bundle_sources(pins).unwrap_or_default(), pins);
        pins.components.extend(changed);
    }
    let mut lock = lock_with_placeholders(context, lock);
    let sites = context.sites(&lock).await?;
    let capabilities = sites.capabilities();
    let machine_drift =
        MachineDiff::new(&lock, machine_configs(&context.blueprint, &capabilities), &capabilities);
    let trust =
        (exists && context.has_keyring()?).then(|| context.trust(&lock.pins.cluster_id)).transpose()?;
    let mut desired = context
        .desired(&lock, &sites)?
        .with_keys(trust.as_deref().map(Trust::keys).transpose()?.unwrap_or_default());
    let component_configs = context.component_configs(&lock);
    let clock = clock(&sites);
    let bastions = context.bastions(&lock).clone();
    let observed = if exists {
        warn_about_bastions(&bastions, frontend).await;
        let fleet = observer_fleet(context, &lock, &sites, trust.as_ref())?;
        let engine =
            Engine::observer(sites.clone(), fleet, Arc::clone(&clock), frontend.listener(Activity::Observe));
        observe(&engine, &desired).await
    } else {
        // Skip the observation: the cluster was never created, so it has no resources.
        Observed { taken_at: clock.now(), ..Observed::default() }
    };
    machine_drift.record(&mut lock.state, &desired, &observed);
    let machines = machine_drift.changes(&lock.state);
    desired.state = lock.state;
    Ok(Preview { desired, component_configs, machine_drift, machines, observed, sites, bastions, clock })
}

impl Preview {
    /// Forecasts a run and lists unsafe changes without refusing them. `lock` has the last applied settings.
    pub(super) fn plan(&self, context: &Context, lock: Option<&Lock>) -> Result<PlanReport, Error> {
        let (forecast, deployed_versions) = self.forecast_and_compare()?;
        let changes = context.changes(lock, &self.component_configs, &deployed_versions);
        let disruption =
            check_disruption(&self.desired, &self.observed, &forecast, &changes, self.clock.now());
        let mut blocked_removals = self.removals();
        for path in removed_paths(&forecast) {
            blocked_removals.remove(path);
        }
        let (machines, report) = (self.machines.clone(), self.report(forecast));
        Ok(PlanReport { changes, machines, disruption, blocked_removals, deployed_versions, ..report })
    }

    /// A report that lists only the steps of `forecast`.
    pub(super) fn report(&self, forecast: Forecast) -> PlanReport {
        PlanReport {
            forecast,
            changes: Vec::new(),
            machines: Vec::new(),
            disruption: DisruptionReport::default(),
            software: SoftwarePlan::default(),
            blocked_removals: BTreeSet::new(),
            preflight: Vec::new(),
            observed: self.observed.clone(),
            now: self.clock.now(),
            deployed_versions: DeployedVersions::default(),
        }
    }

    /// The existing resources that are no longer declared or will be replaced. A run deletes no others.
    pub(super) fn removals(&self) -> BTreeSet<ResourcePath> {
        let desired = self.desired.adjusted_to(&self.observed);
        let is_removed =
            |path: &&ResourcePath| !desired.resources.contains_key(*path) || desired.is_replaced(path);
        self.observed.resources.keys().filter(is_removed).cloned().collect()
    }

    pub(super) fn forecast_and_compare(&self) -> Result<(Forecast, DeployedVersions), Error> {
        deployed::forecast_and_compare(&self.desired, &self.observed, self.clock.now())
            .with_class(ErrorClass::InvalidBlueprint)
    }

    pub(super) fn forecast(&self) -> Result<Forecast, Error> {
        forecast(&self.desired, &self.observed, self.clock.now()).with_class(ErrorClass::InvalidBlueprint)
    }
}

/// The resources that the steps of `forecast` delete.
pub(super) fn removed_paths(forecast: &Forecast) -> impl Iterator<Item = &ResourcePath> {
    forecast.rounds.iter().flat_map(|round| &round.steps).filter_map(|step| match &step.action {
        Action::Remove { path } => Some(path),
        _ => None,
    })
}

/// The steps that a run would take, and whether they are safe.
pub struct PlanReport {
    pub forecast: Forecast,
    /// Changes to components since they were last applied.
    pub changes: Vec<Change>,
    /// Changes to machines since they were created.
    pub machines: Vec<MachineChange>,
    pub disruption: DisruptionReport,
    /// The changes to releases, which follow the steps of `forecast`.
    pub software: SoftwarePlan,
    /// Resources whose deletion has to wait, so `forecast` does not list it. The run deletes them if the wait ends.
    pub blocked_removals: BTreeSet<ResourcePath>,
    /// The reasons why a cloud cannot create the new machines.
    pub(super) preflight: Vec<SiteFailure>,
    pub observed: Observed,
    pub now: Timestamp,
    pub(super) deployed_versions: DeployedVersions,
}

impl PlanReport {
    pub fn has_steps(&self) -> bool {
        self.forecast.rounds.iter().any(|round| !round.steps.is_empty())
    }

    /// Whether the cluster differs from the blueprint, including differences that no step can fix.
    pub fn has_differences(&self) -> bool {
        let has_failures = self.forecast.rounds.iter().any(|round| !round.failures.is_empty());
        self.has_steps()
            || has_failures
            || !self.software.is_empty()
            || self.forecast.progress == Progress::Pending
    }

    /// Fails if the plan contains a forbidden change or an avoidable disruption, or if a cloud cannot create its machines.
    pub fn check(&self) -> Result<(), Error> {
        refuse_forbidden(&self.changes)?;
        refuse_violations(&self.disruption)?;
        refuse_conflicts(&self.software)?;
        refuse_failures(&self.preflight)
    }
}
