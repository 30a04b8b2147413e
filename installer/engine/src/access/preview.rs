//! Observes a cluster and forecasts a run, without changing anything.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_model::names::{ComponentName, Digest, ResourceKind, ResourcePath};
use castrum_model::wire::StateCopy;
use castrum_planner::change::{DeployedVersions, MachineChange, MachineDiff};
use castrum_planner::deployed;
use castrum_planner::desired::Desired;
use castrum_planner::observed::Observed;
use castrum_planner::plan::Forecast;
use castrum_planner::record::{AppliedConfig, ClusterRecord, LockedComponent, Pins, machine_configs};
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass, WithClass as _};
use castrum_project::pin::{changed_archives, pinned_bundles};
use castrum_provider::Clock;
use castrum_reconcile::fleet::Bastions;
use castrum_reconcile::{Engine, Sites};
use castrum_state::keyring::trust::Trust;
use castrum_state::store::Project;

use super::bastions::warn_about_bastions;
use super::boot::site_of_silent_masters;
use super::context::ClusterAccess as _;
use super::fleet::observer_fleet;
use super::state_copy::fetch_newer;
use crate::finding::PlanFinding;
use crate::notifier::{Activity, Notifier};

/// The input of a plan: the desired cluster and a read-only observation of it.
pub struct Preview {
    pub desired: Desired,
    pub(crate) component_configs: BTreeMap<ComponentName, AppliedConfig>,
    /// Differences in machine configuration that a run must record in the state file.
    pub(crate) machine_drift: MachineDiff,
    /// `machine_drift` in the form shown to the user.
    pub(crate) machines: Vec<MachineChange>,
    pub observed: Observed,
    /// A master's copy of the state, if it has changes which the project's state lacks.
    pub(crate) newer_state: Option<StateCopy>,
    pub(crate) sites: Sites,
    pub(crate) bastions: Bastions,
    /// The clock, which is virtual in a simulation.
    pub clock: Arc<dyn Clock>,
}

/// Observes the cluster of `context` without writing anything.
pub(crate) async fn preview(
    context: &Context,
    notifier: &dyn Notifier,
    record: Option<ClusterRecord>,
) -> Result<Preview, Error> {
    preview_with(context, notifier, record, Engine::observe).await
}

/// Like [`preview`], but with a custom observation function.
pub(crate) async fn preview_with(
    context: &Context,
    notifier: &dyn Notifier,
    mut record: Option<ClusterRecord>,
    observe: impl AsyncFnOnce(&Engine, &Desired) -> Observed,
) -> Result<Preview, Error> {
    let platform = context.platform();
    let exists = record.is_some();
    if let Some(pins) = record.as_mut().map(|record| &mut record.pins) {
        // The versions of archives are known before they are downloaded, so the plan can classify their changes.
        let changed = changed_archives(&platform.bundle_sources(pins).unwrap_or_default(), pins);
        pins.components.extend(changed);
    }

    let mut record = platform.record_with_placeholders(record);
    let sites = context.sites(&record).await?;
    let capabilities = sites.capabilities();
    let machine_drift =
        MachineDiff::new(&record, machine_configs(&context.blueprint, &capabilities), &capabilities);

    let trust = (exists && context.project.has_keyring()?)
        .then(|| context.trust(&record.pins.cluster_id))
        .transpose()?;
    let mut desired = context
        .desired(&record, &sites)?
        .with_keys(trust.as_deref().map(Trust::keys).transpose()?.unwrap_or_default());
    let component_configs = platform.component_configs(&record);

    let clock = sites.clock();
    let bastions = context.bastions(&record).clone();
    let mut newer_state = None;
    let observed = if exists {
        warn_about_bastions(&bastions, notifier).await;
        let fleet = observer_fleet(context, &record, &sites, trust.as_ref())?;
        let engine = Engine::observer(sites.clone(), fleet, notifier.listener(Activity::Observe));
        let mut observed = observe(&engine, &desired).await;
        observed.lacks_keyring = trust.is_none() && context.has_machines();
        if desired.is_bootstrapped()
            && !observed.lacks_keyring
            && let Some(site) = site_of_silent_masters(&sites, &desired, &observed)
        {
            notifier.show(&[PlanFinding::NoMasterAnswers(site)]);
        }
        newer_state = fetch_newer(&context.project, &*engine.fleet).await?;
        observed
    } else {
        // Skip the observation: the cluster was never created, so it has no resources.
        Observed { taken_at: clock.now(), ..Observed::default() }
    };

    machine_drift.record(&mut record.state, &desired, &observed);
    let machines = machine_drift.changes(&record.state);
    desired.state = record.state;
    Ok(Preview {
        desired,
        component_configs,
        machine_drift,
        machines,
        observed,
        newer_state,
        sites,
        bastions,
        clock,
    })
}

impl Preview {
    /// Whether a machine of the cluster may run a Kubernetes API: it has had members, and some machine is left.
    pub(crate) fn may_have_api(&self) -> bool {
        let has_machines =
            self.observed.machine_paths().next().is_some() || !self.observed.unobserved.is_empty();
        self.desired.is_bootstrapped() && has_machines
    }

    /// The bundles and images in `pins` that a run does not need in the local cache. Nodes fetch bundles from the masters, and
    /// a pinned image is rebuilt only once a registry turns out to lack it.
    pub(crate) fn unneeded_artifacts(&self, pins: &Pins) -> BTreeSet<Digest> {
        let heartbeats = self.desired.masters().filter_map(|(node, _)| self.observed.heartbeat(node));
        let stored: BTreeSet<_> = heartbeats.flat_map(|heartbeat| &heartbeat.status.blobs).collect();
        let mut unneeded = pinned_bundles(pins);
        let locked = self.desired.used_components().into_iter().filter_map(|name| pins.components.get(name));
        for bundle in locked.flat_map(LockedComponent::builds).flat_map(|build| &build.bundle) {
            if !stored.contains(&bundle.digest) {
                unneeded.remove(&bundle.digest);
            }
        }
        if !stored.is_empty() {
            unneeded.extend(pins.software.images.values().filter_map(|image| image.digest.clone()));
        }
        unneeded
    }

    /// Refuses a blueprint from before a rebuild, which leads to the machines of the lost cluster. They have the same keys and
    /// node names as the current ones.
    pub(crate) fn refuse_abandoned_machines(&self, project: &Project) -> Result<(), Error> {
        let abandoned = self.desired.state.abandoned_sites();
        let Some(path) = self.observed.machine_paths().find(|path| abandoned.contains(&path.site)) else {
            return Ok(());
        };
        if project.read_state()?.is_some_and(|applied| applied.pins.sites.contains_key(&path.site)) {
            return Ok(());
        }
        Err(Error::refused(format!("`{path}` is a machine of the lost cluster, which has since been rebuilt elsewhere"))
            .hint("pull the current blueprint; to use that site again, first delete the old machines at their provider"))
    }

    /// The existing resources that are no longer declared or will be replaced. A run deletes no others.
    pub(crate) fn removals(&self) -> BTreeSet<ResourcePath> {
        let desired = self.desired.adjusted_to(&self.observed);
        // During a move between sites, the adjusted state differs in firewalls and networks only until the old machines are gone.
        let is_removed = |path: &&ResourcePath| match path.kind {
            ResourceKind::Machine => !desired.resources.contains_key(*path) || desired.is_replaced(path),
            _ => !self.desired.resources.contains_key(*path),
        };
        self.observed.resources.keys().filter(is_removed).cloned().collect()
    }

    pub(crate) fn forecast_and_compare(&self) -> Result<(Forecast, DeployedVersions), Error> {
        deployed::forecast_and_compare(&self.desired, &self.observed, self.clock.now())
            .with_class(ErrorClass::InvalidBlueprint)
    }
}
