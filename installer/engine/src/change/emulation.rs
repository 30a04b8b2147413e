//! Splits a minor upgrade into two stages.
//!
//! First the new control plane emulates the old version, so it stores nothing that the old programs cannot read. The commit
//! lifts the emulation, and upgrades everything else. See <https://kubernetes.io/docs/concepts/cluster-administration/compatibility-version/>.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::stack::{Stack, minor_of, release_of};
use castrum_model::names::ComponentName;
use castrum_planner::record::{ClusterRecord, LockedComponent, Pins, upgrade_pins};
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass};
use castrum_project::pin::changed_archives;
use castrum_project::platform::PlatformSpec;
use castrum_software::kubernetes::removed_apis::removed_apis_in_use;
use castrum_state::store::Project;

use crate::access::kubernetes::every_api_server;
use crate::access::upstream;
use crate::finding::PlanFinding;

fn minor(version: &str) -> Option<(u64, u64)> {
    release_of(version).as_ref().map(minor_of)
}

/// The applied pins, if the cluster's committed version is one minor version before that of `pins`.
fn upgrade_origin(platform: PlatformSpec<'_>, project: &Project, pins: &Pins) -> Result<Option<Pins>, Error> {
    if platform.stack.components.values().all(|component| component.emulation_flag().is_none()) {
        return Ok(None);
    }
    let running = project.read_state()?.filter(|applied| !applied.state.members().is_empty());
    let Some(ClusterRecord { pins: applied, .. }) = running else { return Ok(None) };

    let next = committed_version(platform, &applied).and_then(minor).map(|(major, minor)| (major, minor + 1));
    Ok((next.is_some() && next == minor(&platform.stack_version(pins)?)).then_some(applied))
}

fn committed_version<'a>(platform: PlatformSpec<'_>, pins: &'a Pins) -> Option<&'a str> {
    pins.emulated_version().or(platform.pinned_version(pins))
}

/// Makes `pins` emulate the cluster's committed version if they have the next minor version, and otherwise none. Only the
/// state decides, so that a lock file or an offline bundle cannot commit an upgrade. Returns whether `pins` have changed.
pub(crate) fn select_emulation(
    platform: PlatformSpec<'_>,
    project: &Project,
    pins: &mut Pins,
) -> Result<bool, Error> {
    let origin = upgrade_origin(platform, project, pins)?;
    let emulated = origin.as_ref().and_then(|applied| committed_version(platform, applied));
    let before = pins.clone();
    pins.set_emulated_version(emulated);
    if let Some(applied) = origin {
        keep_rollback_target(platform.stack, pins, &applied);
        reuse_pins(platform, pins, applied.components)?;
    }
    Ok(*pins != before)
}

/// Another upgrade during the first stage must not discard the pins of the old control plane.
fn keep_rollback_target(stack: &Stack, pins: &mut Pins, applied: &Pins) {
    if applied.emulated_version().is_none() {
        return;
    }
    pins.previous_version.clone_from(&applied.previous_version);
    for (name, _) in stack.components.iter().filter(|(_, component)| component.emulation_flag().is_some()) {
        pins.previous_components
            .extend(applied.previous_components.get(name).map(|locked| (name.clone(), locked.clone())));
    }
}

/// Replaces each pin that has the wrong source by the one in `known`, if that has the right source.
fn reuse_pins(
    platform: PlatformSpec<'_>,
    pins: &mut Pins,
    mut known: BTreeMap<ComponentName, LockedComponent>,
) -> Result<(), Error> {
    for (name, spec) in platform.bundle_sources(pins)? {
        let fits = |locked: &LockedComponent| locked.source == Some(spec.digest());
        if !pins.components.get(&name).is_some_and(fits) {
            pins.components.extend(known.remove(&name).filter(fits).map(|locked| (name, locked)));
        }
    }
    Ok(())
}

/// The pins after the commit of the upgrade in `pins`.
pub(crate) async fn committed_pins(platform: PlatformSpec<'_>, pins: &Pins) -> Result<Pins, Error> {
    let mut next = pins.clone();
    next.set_emulated_version(None);
    let version = upstream::exact_version(platform, &platform.stack_version(pins)?, pins).await?;
    platform.pin_stack(&mut next, &version);

    let mut resolved = changed_archives(&platform.bundle_sources(&next)?, &next);
    resolved.extend(upstream::resolve(platform, pins, &next, None).await?);
    upgrade_pins(&mut next, resolved);
    next.previous_version = pins.emulated_version().map(str::to_owned);
    Ok(next)
}

/// The context and the record that undo an upgrade which is not committed, whatever version the blueprint names.
pub(crate) fn before_upgrade(context: &Context, version: &str) -> Result<(Context, ClusterRecord), Error> {
    let mut older = Context::load(context.project.blueprint_path(), &context.inputs)?;
    if older.blueprint != context.blueprint {
        let text = "the blueprint was modified while this command was running";
        return Err(Error::new(ErrorClass::Stale, text));
    }
    // This handle holds the lease on a remote state.
    older.project = context.project.clone();
    older.blueprint.stack.version = Some(version.to_owned());

    let mut record = context.existing_record()?;
    let pins = &mut record.pins;
    pins.set_emulated_version(None);
    older.platform().pin_stack(pins, version);
    if pins.previous_version.take().is_some_and(|previous| previous == version) {
        pins.components.append(&mut pins.previous_components);
    }
    pins.previous_components.clear();
    Ok((older, record))
}

/// Before either stage starts, finds what would keep the upgrade in `pins` from being committed, or would break then.
pub(crate) async fn review_minor_upgrade(context: &Context, pins: &Pins) -> Result<Vec<PlanFinding>, Error> {
    let platform = context.platform();
    let origin = upgrade_origin(platform, &context.project, pins)?;
    if origin.is_none_or(|applied| applied.emulated_version() == pins.emulated_version()) {
        return Ok(Vec::new());
    }
    // An offline bundle has already pinned the new version, and cannot look anything up.
    let version = platform.stack_version(pins)?;
    if platform.pinned_version(pins) != Some(&version) {
        committed_pins(platform, pins).await?;
    }
    if !context.has_kubernetes_api() {
        return Ok(Vec::new());
    }

    // Each API server counts only its own requests.
    let mut in_use = BTreeSet::new();
    let mut unchecked = Vec::new();
    for (master, cluster) in every_api_server(context).await? {
        match async { Ok::<_, Error>(removed_apis_in_use(&cluster?.client, &version).await?) }.await {
            Ok(found) => in_use.extend(found),
            Err(error) => {
                unchecked.push(PlanFinding::RemovedApisUnchecked { master, cause: error.summary() });
            }
        }
    }
    let removed = in_use.into_iter().map(|usage| PlanFinding::RemovedApi { version: version.clone(), usage });
    Ok(removed.chain(unchecked).collect())
}
