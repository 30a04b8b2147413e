//! Observes a cluster and forecasts a run, without changing anything.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_model::names::{ComponentName, ResourceKind, ResourcePath, SiteName, Timestamp};
use castrum_model::resource::{MachineSpec, ResourceSpec};
use castrum_planner::change::{Change, DeployedVersions, MachineChange, MachineDiff};
use castrum_planner::deployed;
use castrum_planner::desired::Desired;
use castrum_planner::forecast::forecast;
use castrum_planner::lock::{AppliedConfig, Lock};
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Action, Forecast, Progress};
use castrum_planner::safety::{DisruptionReport, check_disruption};
use castrum_provider::{Clock, Failure};

use super::context::{Context, UNPINNED_IMAGE, lock_with_placeholders};
use super::environment::{clock, observer_fleet};
use super::error::{Error, ErrorClass};
use super::frontend::{Activity, Frontend};
use super::safeguards::{refuse_forbidden, refuse_violations};
use crate::keyring::trust::Trust;
use crate::reconcile::{Engine, Sites};

/// The input of a plan: the desired cluster and a read-only observation of it.
pub struct Preview {
    /// The desired cluster.
    pub desired: Desired,
    /// The desired configuration of each component.
    pub(super) component_configs: BTreeMap<ComponentName, AppliedConfig>,
    /// Differences in machine configuration that a run must record in the lock file.
    pub(super) machine_drift: MachineDiff,
    /// The same differences, in the form shown to the user.
    pub(super) machines: Vec<MachineChange>,
    /// The observed cluster.
    pub observed: Observed,
    pub(super) sites: Sites,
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
    lock: Option<Lock>,
    observe: impl AsyncFnOnce(&Engine, &Desired) -> Observed,
) -> Result<Preview, Error> {
    let exists = lock.is_some();
    let mut lock = lock_with_placeholders(context, lock);
    let sites = context.sites(&lock).await?;
    let machine_drift = context.machine_drift(&lock, &sites);
    let trust =
        (exists && context.has_keyring()?).then(|| context.trust(&lock.pins.cluster_id)).transpose()?;
    let mut desired = context
        .desired(&lock, &sites)?
        .with_keys(trust.as_deref().map(Trust::keys).transpose()?.unwrap_or_default());
    let component_configs = context.component_configs(&lock);
    let clock = clock(&sites);
    let observed = if exists {
        let fleet = observer_fleet(&lock.pins.cluster_id, &sites, trust.as_ref())?;
        let engine =
            Engine::observer(sites.clone(), fleet, Arc::clone(&clock), frontend.listener(Activity::Observe));
        observe(&engine, &desired).await
    } else {
        // The cluster was never created, so no labelled resources exist.
        Observed { taken_at: clock.now(), ..Observed::default() }
    };
    machine_drift.record(&mut lock.state, &desired, &observed);
    let machines = machine_drift.changes(&lock.state);
    desired.state = lock.state;
    Ok(Preview { desired, component_configs, machine_drift, machines, observed, sites, clock })
}

impl Preview {
    /// If `retry` is set, makes nodes retry the changes that they rolled back.
    pub(super) fn with_retry(self, retry: bool) -> Self {
        if !retry {
            return self;
        }
        Self { desired: self.desired.with_retries(&self.observed), ..self }
    }

    /// Forecasts a run and checks its safety. `lock` supplies the configuration that was last applied.
    pub(super) fn plan(&self, context: &Context, lock: Option<&Lock>) -> Result<PlanReport, Error> {
        let forecast = self.forecast()?;
        let deployed_versions = deployed::compare(&self.desired, &self.observed, &forecast);
        let changes = context.changes(lock, &self.component_configs, &deployed_versions);
        let disruption =
            check_disruption(&self.desired, &self.observed, &forecast, &changes, self.clock.now());
        let mut blocked_removals = self.removals();
        for step in forecast.rounds.iter().flat_map(|round| &round.steps) {
            if let Action::Remove { path } = &step.action {
                blocked_removals.remove(path);
            }
        }
        let machines = self.machines.clone();
        Ok(PlanReport {
            changes,
            machines,
            disruption,
            blocked_removals,
            deployed_versions,
            ..self.report(forecast)
        })
    }

    /// A report that lists only the steps of `forecast`.
    pub(super) fn report(&self, forecast: Forecast) -> PlanReport {
        PlanReport {
            forecast,
            changes: Vec::new(),
            machines: Vec::new(),
            disruption: DisruptionReport::default(),
            blocked_removals: BTreeSet::new(),
            observed: self.observed.clone(),
            now: self.clock.now(),
            deployed_versions: DeployedVersions::default(),
        }
    }

    /// Runs the preflight checks of every provider.
    pub async fn site_preflight(&self) -> Vec<SiteFailure> {
        let mut failures = Vec::new();
        for (site, provider) in &self.sites.0 {
            let located = |failure: Failure| SiteFailure {
                site: site.to_string(),
                message: failure.message,
                hint: failure.hint,
            };
            failures.extend(provider.preflight(&self.replacements(site)).await.into_iter().map(located));
        }
        failures
    }

    /// The existing resources that are no longer declared or will be replaced. A run deletes no others.
    pub(super) fn removals(&self) -> BTreeSet<ResourcePath> {
        let desired = self.desired.adjusted_to(&self.observed);
        let existing = self.observed.resources.keys();
        existing
            .filter(|path| !desired.resources.contains_key(*path) || desired.is_replaced(path))
            .cloned()
            .collect()
    }

    /// The machines that a run will create in `site`, if it also deletes machines.
    fn replacements(&self, site: &SiteName) -> Vec<MachineSpec> {
        let removals = self.removals();
        if !removals.iter().any(|path| path.kind == ResourceKind::Machine) {
            return Vec::new();
        }
        let is_new =
            |path: &ResourcePath| removals.contains(path) || !self.observed.resources.contains_key(path);
        let created = self.desired.resources.iter().filter(|(path, _)| path.site == *site && is_new(path));
        let machines = created.filter_map(|(_, spec)| match spec {
            ResourceSpec::Machine(machine) => Some(machine),
            _ => None,
        });
        // The image of a new site is only pinned when the run starts.
        let pinned = |image: &String| image != UNPINNED_IMAGE;
        machines
            .map(|machine| MachineSpec { image: machine.image.clone().filter(pinned), ..(**machine).clone() })
            .collect()
    }

    pub(super) fn forecast(&self) -> Result<Forecast, Error> {
        let forecast = forecast(&self.desired, &self.observed, self.clock.now());
        forecast.map_err(|error| Error::from_error(ErrorClass::InvalidBlueprint, &error))
    }
}

/// What a run would do, and whether that is safe.
pub struct PlanReport {
    /// The steps, round by round.
    pub forecast: Forecast,
    /// Changes to components since they were last applied.
    pub changes: Vec<Change>,
    /// Changes to machines since they were created.
    pub machines: Vec<MachineChange>,
    /// The result of the disruption check.
    pub disruption: DisruptionReport,
    /// Resources that the run also deletes if their removal becomes unblocked.
    pub blocked_removals: BTreeSet<ResourcePath>,
    /// The observation that the plan starts from.
    pub observed: Observed,
    /// The time of the plan.
    pub now: Timestamp,
    pub(super) deployed_versions: DeployedVersions,
}

impl PlanReport {
    /// Whether the plan has any step.
    pub fn has_steps(&self) -> bool {
        self.forecast.rounds.iter().any(|round| !round.steps.is_empty())
    }

    /// Whether the cluster differs from the blueprint, including differences that no step can fix.
    pub fn has_differences(&self) -> bool {
        let has_failures = self.forecast.rounds.iter().any(|round| !round.failures.is_empty());
        self.has_steps() || has_failures || self.forecast.progress == Progress::Pending
    }

    /// Fails if the plan contains a forbidden change or an avoidable disruption.
    pub fn check(&self) -> Result<(), Error> {
        refuse_forbidden(&self.changes)?;
        refuse_violations(&self.disruption)
    }
}

/// A failed preflight check of a site's provider.
#[derive(Debug, Clone)]
pub struct SiteFailure {
    /// The site.
    pub site: String,
    /// The provider's message.
    pub message: String,
    /// The provider's hint.
    pub hint: Option<String>,
}
