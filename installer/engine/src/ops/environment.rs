//! Everything that differs between a real and a simulated cluster: time, access to nodes, artifacts and data.
//!
//! A blueprint with a `sim` site runs in virtual time, and its nodes need no software. No other module checks for this.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use castrum_artifacts::Cache;
use castrum_model::names::{ClusterId, ComponentName};
use castrum_planner::lock::Lock;
use castrum_provider::{Clock, Fleet};
use castrum_provider_ssh::SshOptions;
use tokio::runtime::{Builder, Runtime};

use super::context::{Context, lock_with_placeholders};
use super::error::{Error, ErrorClass};
use super::providers::{SIM, is_built_in, ssh_options};
use crate::backup::Snapshots;
use crate::clock::SystemClock;
use crate::events::Events;
use crate::fleet::{FleetOptions, ManifestSyncScope, RealFleet};
use crate::keyring::trust::Trust;
use crate::pin::{local_agent, pin, pin_agent, resolve_newest};
use crate::reconcile::{Noop, Sites};

fn is_simulated(context: &Context) -> bool {
    context.blueprint.sites.values().any(|site| site.provider == SIM)
}

/// Builds the runtime on which operations for the blueprint at `path` must run.
pub fn runtime_for_blueprint(path: &Path) -> Result<Runtime, Error> {
    // The operation itself reports a blueprint that cannot be loaded.
    runtime(Context::load(path).is_ok_and(|context| is_simulated(&context)))
}

/// Builds the runtime for an operation without a blueprint, which uses `provider` if one is given.
pub fn runtime_for_provider(provider: Option<&str>) -> Result<Runtime, Error> {
    runtime(provider == Some(SIM))
}

fn runtime(simulated: bool) -> Result<Runtime, Error> {
    let runtime = if simulated {
        castrum_provider_sim::runtime()
    } else {
        Builder::new_multi_thread().worker_threads(2).enable_all().build()
    };
    runtime.map_err(|error| Error::from_error(ErrorClass::Other, &error))
}

/// Whether `provider` is an executable in a simulated cluster. Another process cannot follow virtual time.
pub(super) fn needs_real_time(context: &Context, provider: &str) -> bool {
    is_simulated(context) && !is_built_in(provider)
}

/// Whether a former site with `provider` would mix simulated and real nodes.
pub(super) fn mixes_environments(context: &Context, provider: &str) -> bool {
    is_simulated(context) != (provider == SIM)
}

/// Whether the nodes are real, and so have data to back up and accept SSH logins.
pub(super) fn has_real_nodes(context: &Context) -> bool {
    !is_simulated(context)
}

/// The simulator's clock, or the system clock.
pub(super) fn clock(sites: &Sites) -> Arc<dyn Clock> {
    let own = sites.0.values().find_map(|provider| provider.simulation());
    own.map_or_else(|| Arc::new(SystemClock) as Arc<dyn Clock>, |within| within.clock)
}

/// The simulator's nodes, if a site is simulated.
pub(super) fn simulated_fleet(sites: &Sites) -> Option<Arc<dyn Fleet>> {
    sites.0.values().find_map(|provider| provider.simulation()).map(|within| within.fleet)
}

/// The fleet for observing. Real nodes cannot be contacted without a keyring.
pub(super) fn observer_fleet(
    cluster: &ClusterId,
    sites: &Sites,
    trust: Option<&Arc<Trust>>,
) -> Result<Arc<dyn Fleet>, Error> {
    Ok(match (simulated_fleet(sites), trust) {
        (Some(fleet), _) => fleet,
        (None, Some(trust)) => Arc::new(real_fleet(cluster, trust)?),
        (None, None) => Arc::new(Noop),
    })
}

/// The fleet for a run, which can also upload the snapshots of a pending restore.
pub(super) fn run_fleet(
    context: &Context,
    lock: &Lock,
    sites: &Sites,
    trust: &Arc<Trust>,
    sync_scope: ManifestSyncScope,
) -> Result<Arc<dyn Fleet>, Error> {
    if let Some(fleet) = simulated_fleet(sites) {
        return Ok(fleet);
    }
    let snapshots = Snapshots::from_lock(lock, &context.project);
    Ok(Arc::new(RealFleet::new(FleetOptions {
        snapshots,
        manifest_sync_scope: sync_scope,
        ..fleet_options(&lock.pins.cluster_id, trust)?
    })))
}

/// The fleet of a real cluster.
pub(super) fn real_fleet(cluster: &ClusterId, trust: &Arc<Trust>) -> Result<RealFleet, Error> {
    Ok(RealFleet::new(fleet_options(cluster, trust)?))
}

fn fleet_options(cluster: &ClusterId, trust: &Arc<Trust>) -> Result<FleetOptions, Error> {
    let tls = trust.tls().map_err(|error| Error::from_error(ErrorClass::Other, &error))?;
    Ok(FleetOptions {
        cluster: cluster.clone(),
        trust: Arc::clone(trust),
        blobs: cache()?,
        snapshots: Snapshots::default(),
        ssh: ssh_options()?,
        tls,
        manifest_sync_scope: ManifestSyncScope::Nothing,
    })
}

/// The user's own SSH login for the cluster's machines. `None` for simulated machines, which have no SSH server.
pub(super) fn user_login(context: &Context) -> Result<Option<SshOptions>, Error> {
    (!is_simulated(context)).then(ssh_options).transpose()
}

/// The lock file with the agent that `apply` would pin, which is the one installed next to this executable.
pub(super) fn lock_with_local_agent(context: &Context) -> Result<Option<Lock>, Error> {
    let mut lock = context.lock()?;
    if !is_simulated(context)
        && let Some(agent) = lock.as_mut().and_then(|lock| lock.pins.agent.as_mut())
        && let Some(here) = local_agent()
    {
        *agent = here;
    }
    Ok(lock)
}

/// Pins and caches the agent that is installed next to this executable.
pub(super) fn pin_local_agent(context: &Context, lock: &mut Lock) -> Result<(), Error> {
    if !is_simulated(context) {
        pin_agent(&mut lock.pins, &cache()?)?;
    }
    Ok(())
}

/// Pins the agent and all bundles, and brings them into the cache. A simulation pins placeholders.
pub(super) async fn pin_artifacts(context: &Context, lock: &mut Lock, events: &Events) -> Result<(), Error> {
    if is_simulated(context) {
        let images = lock.pins.images.clone();
        *lock = lock_with_placeholders(context, Some(lock.clone()));
        lock.pins.images = images;
        return Ok(());
    }
    Ok(pin(&context.stack, &context.bundle_sources()?, &mut lock.pins, &cache()?, events).await?)
}

/// Pins the newest packages of the `chosen` components, or of all if it is empty. A simulation has no packages.
pub(super) async fn pin_newest_packages(
    context: &Context,
    lock: &mut Lock,
    chosen: &BTreeSet<ComponentName>,
    events: &Events,
) -> Result<(), Error> {
    if !is_simulated(context) {
        resolve_newest(context.bundle_sources()?, &mut lock.pins, chosen, &cache()?, events).await?;
    }
    Ok(())
}

fn cache() -> Result<Cache, Error> {
    Cache::open(Cache::default_root()).map_err(|error| Error::from_error(ErrorClass::Other, &error))
}
