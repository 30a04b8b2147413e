//! Selects the real or the simulated implementation of time, access to nodes, artifacts and data.
//!
//! A blueprint with a `sim` site runs in virtual time, and its nodes need no software.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use castrum_artifacts::Cache;
use castrum_config::blueprint::Blueprint;
use castrum_config::check::check;
use castrum_config::document::VariableInputs;
use castrum_model::manifest::Blob;
use castrum_model::names::Digest;
use castrum_model::os::Architecture;
use castrum_planner::lock::{ClusterRecord, Pins, upgrade_pins};
use castrum_provider::{Clock, Fleet};
use castrum_state::backup::Snapshots;
use castrum_state::clock::SystemClock;
use castrum_state::events::Events;
use castrum_state::keyring::trust::Trust;
use castrum_state::store::{is_stream, read_blueprint};
use tokio::runtime::{Builder, Runtime};

use super::upstream::{pin_upstream_variants, resolve_for_apply};
use crate::error::{Error, ErrorClass, WithClass as _};
use crate::fleet::{FleetOptions, ManifestSyncScope, RealFleet};
use crate::pin::{
    changed_archives, local_agent, pin, pin_programs, require_builds, resolve_newest, unpinned,
};
use crate::project::context::Context;
use crate::project::providers::{SIM, ssh_options};
use crate::project::variables::composed_document;
use crate::reconcile::{Noop, Sites};

/// What the world outside this process offers to a cluster. Operations ask it for what they need.
pub(crate) trait Environment: Sync {
    fn runtime(&self) -> std::io::Result<Runtime>;

    /// Whether the provider can follow this environment's clock.
    fn supports(&self, provider: &str) -> bool;

    /// The cache for the programs that nodes run. `None` if they run none, so that nothing is downloaded.
    fn artifact_cache(&self) -> Result<Option<Cache>, Error>;

    /// The node agent that `apply` would pin.
    fn local_agent(&self, architecture: Architecture) -> Option<Blob>;

    /// Whether machines stand behind the nodes' addresses. If not, an address may belong to an unrelated host.
    fn has_machines(&self) -> bool;
}

struct Real;

impl Environment for Real {
    fn runtime(&self) -> std::io::Result<Runtime> {
        Builder::new_multi_thread().worker_threads(2).enable_all().build()
    }

    fn supports(&self, provider: &str) -> bool {
        provider != SIM
    }

    fn artifact_cache(&self) -> Result<Option<Cache>, Error> {
        cache().map(Some)
    }

    fn local_agent(&self, architecture: Architecture) -> Option<Blob> {
        local_agent(architecture)
    }

    fn has_machines(&self) -> bool {
        true
    }
}

struct Simulated;

impl Environment for Simulated {
    fn runtime(&self) -> std::io::Result<Runtime> {
        castrum_provider_sim::runtime()
    }

    fn supports(&self, provider: &str) -> bool {
        provider == SIM
    }

    fn artifact_cache(&self) -> Result<Option<Cache>, Error> {
        Ok(None)
    }

    fn local_agent(&self, _: Architecture) -> Option<Blob> {
        None
    }

    fn has_machines(&self) -> bool {
        false
    }
}

fn select<'a>(providers: impl IntoIterator<Item = &'a str>) -> &'static dyn Environment {
    if providers.into_iter().all(|provider| Real.supports(provider)) { &Real } else { &Simulated }
}

pub(super) fn environment_of(blueprint: &Blueprint) -> &'static dyn Environment {
    select(providers(blueprint))
}

fn providers(blueprint: &Blueprint) -> impl Iterator<Item = &str> {
    blueprint.sites.values().map(|site| site.provider.as_str())
}

/// Builds the Tokio runtime for the blueprint at `path`. It uses virtual time if a site is simulated.
pub fn runtime_for_blueprint(path: &Path, inputs: &VariableInputs) -> Result<Runtime, Error> {
    // Ignore errors here, because the operation reports them later.
    let bytes = if is_stream(path) { None } else { read_blueprint(path).ok() };
    let checked = bytes.and_then(|bytes| check(&composed_document(path, &bytes, inputs)).ok());
    select(checked.iter().flat_map(|checked| providers(&checked.blueprint)))
        .runtime()
        .with_class(ErrorClass::Other)
}

/// Like [`runtime_for_blueprint`], for a blueprint that is already loaded.
pub fn runtime_for_context(context: &Context) -> Result<Runtime, Error> {
    context.environment().runtime().with_class(ErrorClass::Other)
}

/// Builds the Tokio runtime for an operation without a blueprint. The `sim` provider gets virtual time.
pub fn runtime_for_provider(provider: Option<&str>) -> Result<Runtime, Error> {
    select(provider).runtime().with_class(ErrorClass::Other)
}

/// The simulator's clock, or the system clock.
pub(crate) fn clock(sites: &Sites) -> Arc<dyn Clock> {
    let simulation = sites.0.values().find_map(|provider| provider.simulation());
    simulation.map_or_else(|| Arc::new(SystemClock) as Arc<dyn Clock>, |simulation| simulation.clock)
}

/// The simulator's nodes, if a site is simulated.
pub(crate) fn simulated_fleet(sites: &Sites) -> Option<Arc<dyn Fleet>> {
    sites.0.values().find_map(|provider| provider.simulation()).map(|simulation| simulation.fleet)
}

/// Access to the nodes for observing. Without a keyring, real nodes are not contacted and report nothing.
pub(crate) fn observer_fleet(
    context: &Context,
    record: &ClusterRecord,
    sites: &Sites,
    trust: Option<&Arc<Trust>>,
) -> Result<Arc<dyn Fleet>, Error> {
    Ok(match (simulated_fleet(sites), trust) {
        (Some(fleet), _) => fleet,
        (None, Some(trust)) => Arc::new(real_fleet(context, record, trust)?),
        (None, None) => Arc::new(Noop),
    })
}

/// Access to the nodes for a run, which can also upload the snapshots of a pending restore.
pub(crate) fn run_fleet(
    context: &Context,
    record: &ClusterRecord,
    sites: &Sites,
    trust: &Arc<Trust>,
    manifest_sync_scope: ManifestSyncScope,
    compare_state: bool,
) -> Result<Arc<dyn Fleet>, Error> {
    if let Some(fleet) = simulated_fleet(sites) {
        return Ok(fleet);
    }
    let snapshots = Snapshots::from_record(record, &context.project);
    let options = fleet_options(context, record, trust)?;
    Ok(Arc::new(RealFleet::new(FleetOptions { snapshots, manifest_sync_scope, compare_state, ..options })))
}

/// Access to the nodes of a real cluster, over SSH and the node agent's API.
pub(crate) fn real_fleet(
    context: &Context,
    record: &ClusterRecord,
    trust: &Arc<Trust>,
) -> Result<RealFleet, Error> {
    Ok(RealFleet::new(fleet_options(context, record, trust)?))
}

fn fleet_options(
    context: &Context,
    record: &ClusterRecord,
    trust: &Arc<Trust>,
) -> Result<FleetOptions, Error> {
    context.require_machines("do not accept SSH logins")?;
    let tls = trust.tls().with_class(ErrorClass::Other)?;
    Ok(FleetOptions {
        cluster: record.pins.cluster_id.clone(),
        trust: Arc::clone(trust),
        blobs: cache()?,
        snapshots: Snapshots::default(),
        ssh: ssh_options(context.base_dir.clone())?,
        bastions: context.bastions(record).clone(),
        tls,
        manifest_sync_scope: ManifestSyncScope::Nothing,
        compare_state: false,
    })
}

/// The record, with the pins of Castrum's own programs replaced in memory by the local ones that `apply` would pin.
pub(crate) fn record_with_local_programs(context: &Context) -> Result<Option<ClusterRecord>, Error> {
    let Some(mut record) = context.record()? else { return Ok(None) };
    let use_local = |sources: BTreeMap<_, _>, pins: &mut Pins| {
        if let Some(agent) = &mut pins.agent
            && let Some(installed) = context.environment().local_agent(pins.architecture)
        {
            *agent = installed;
            pin_programs(&sources, pins, None)?;
        }
        Ok::<_, Error>(())
    };
    use_local(context.platform().bundle_sources(&record.pins).unwrap_or_default(), &mut record.pins)?;
    for (architecture, sources) in context.platform().variant_sources(&record.pins).unwrap_or_default() {
        let mut variants = record.pins.variants(architecture);
        use_local(sources, &mut variants)?;
        record.pins.set_variants(variants);
    }
    Ok(Some(record))
}

/// Fails as [`pin_artifacts`] would if a program does not exist for the architecture of some nodes.
pub(crate) async fn check_other_architectures(context: &Context, pins: &Pins) -> Result<(), Error> {
    let platform = context.platform();
    if !context.environment().has_machines() {
        return Ok(());
    }
    let of_masters = context.blueprint.master_architecture();
    if !of_masters.is_default() {
        require_builds(&platform.bundle_sources(pins)?, of_masters)?;
    }
    for (architecture, sources) in platform.variant_sources(pins)? {
        require_builds(&sources, architecture)?;
        pin_upstream_variants(platform, pins, &sources, &mut pins.variants(architecture)).await?;
    }
    Ok(())
}

/// Pins and caches the node agent binary and the bundles that are not `unneeded`. A simulation pins placeholders.
pub(crate) async fn pin_artifacts(
    context: &Context,
    record: &mut ClusterRecord,
    unneeded: &BTreeSet<Digest>,
    events: &Events,
) -> Result<(), Error> {
    let platform = context.platform();
    record.pins.select_architectures(&context.blueprint);
    let previous = platform.pinned_version(&record.pins).map(str::to_owned);
    let mut changed = resolve_for_apply(platform, &mut record.pins).await?;
    let previous = previous.filter(|previous| platform.pinned_version(&record.pins) != Some(previous));
    let sources = platform.bundle_sources(&record.pins)?;
    changed.extend(changed_archives(&sources, &record.pins));
    if previous.is_some() && !upgrade_pins(&mut record.pins, changed.clone()).is_empty() {
        record.pins.previous_version = previous;
    }
    record.pins.components.extend(changed);
    let Some(cache) = context.environment().artifact_cache()? else {
        let images = record.pins.images.clone();
        *record = platform.record_with_placeholders(Some(record.clone()));
        record.pins.images = images;
        return Ok(());
    };
    let mirror = context.blueprint.stack.debian_mirror.as_deref();
    pin(&sources, &mut record.pins, unneeded, mirror, &cache, events).await?;

    for (architecture, mut sources) in platform.variant_sources(&record.pins)? {
        let mut variants = record.pins.variants(architecture);
        Box::pin(pin_upstream_variants(platform, &record.pins, &sources, &mut variants)).await?;
        for (name, spec) in &mut sources {
            spec.release.clone_from(&record.pins.components[name].release);
        }
        // Cached package lists could be older than the packages of the masters.
        let mut packaged = unpinned(&sources, &variants);
        packaged.retain(|_, spec| spec.is_deb());
        if !packaged.is_empty() {
            variants
                .components
                .extend(Box::pin(resolve_newest(packaged, &BTreeSet::new(), mirror, &cache, events)).await?);
        }
        Box::pin(pin(&sources, &mut variants, unneeded, mirror, &cache, events)).await?;
        record.pins.set_variants(variants);
    }
    Ok(())
}

/// Opens the user's cache of downloaded packages and built bundles.
pub(crate) fn cache() -> Result<Cache, Error> {
    Cache::open(Cache::default_root()).with_class(ErrorClass::Other)
}
