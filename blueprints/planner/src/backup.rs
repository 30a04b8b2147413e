//! The choice of the master that snapshots a component, and the checks before such a snapshot is restored.

mod members;
mod survivors;

use castrum_config::render::{ClusterContext, NodeContext, RenderError};
use castrum_config::stack::ScriptKind;
use castrum_model::backup::ComponentSnapshot;
use castrum_model::names::{ComponentName, NodeName, SiteName};

use crate::cluster::members::is_healthy;
use crate::desired::Desired;
use crate::observed::Observed;
use crate::record::{LockedComponent, Pins};

pub use members::{abandoned_restores, all_masters_lost, lost_members};
pub use survivors::{QuorumLoss, RecoveryRefusal, quorum_loss};

/// The masters on which `component` is healthy, in order of name.
pub fn healthy_masters<'a>(
    desired: &'a Desired,
    observed: &'a Observed,
    component: &ComponentName,
) -> impl Iterator<Item = &'a NodeName> + use<'a> {
    let component = component.clone();
    let masters = desired.masters().map(|(name, _)| name);
    masters.filter(move |name| is_healthy(observed.heartbeat(name), &component))
}

/// Renders a script of `component` for `node`. Returns `None` if there is no such script or the node's
/// address is unknown.
pub fn script(
    desired: &Desired,
    observed: &Observed,
    node: &NodeName,
    component: &ComponentName,
    kind: ScriptKind,
) -> Result<Option<String>, RenderError> {
    let known = desired.nodes.iter().filter_map(|(name, node)| {
        let machine = observed.machine(&node.machine)?;
        Some(node.context(name, machine.address?, machine.instance.as_ref()))
    });
    let known: Vec<NodeContext<'_>> = known.collect();
    let Some(own) = known.iter().find(|context| context.name == node) else { return Ok(None) };
    desired.renderer.script(component, kind, own, &ClusterContext::new(&known))
}

/// The pinned version of the package that determines the component's data format (its "engine"). Falls
/// back to the stack's version.
pub fn engine_version(desired: &Desired, pins: &Pins, component: &ComponentName) -> String {
    let engine = desired.renderer.backup(component).and_then(|scripts| scripts.engine.as_deref());
    let mut packages = pins.components.get(component).into_iter().flat_map(|locked| &locked.packages);
    let package = packages.find(|package| Some(package.name.as_str()) == engine);
    let stack = || pins.stack.as_ref().map(|stack| stack.version.clone());
    package.map(|package| package.version.clone()).or_else(stack).unwrap_or_default()
}

/// The version of the data-format package (such as `etcd-server`) that `node` runs: the previous pin until
/// the node has applied the upgrade, else the current pin.
pub fn running_version(
    desired: &Desired,
    observed: &Observed,
    pins: &Pins,
    component: &ComponentName,
    node: &NodeName,
) -> String {
    let pinned = engine_version(desired, pins, component);
    let mut before = pins.clone();
    before.components.extend(pins.previous_components.clone());
    let former = engine_version(desired, &before, component);

    let status = observed.heartbeat(node).map(|heartbeat| &heartbeat.status);
    let manifest = observed.nodes.get(node).and_then(|observation| observation.manifest.as_ref());
    let Some((status, manifest)) = status.zip(manifest) else { return pinned };

    let engine = desired.renderer.backup(component).and_then(|scripts| scripts.engine.as_deref());
    let installs_engine = |(_, locked): &(&ComponentName, &LockedComponent)| {
        locked.packages.iter().any(|package| Some(package.name.as_str()) == engine)
    };
    // The upgrade is complete once the node has applied a manifest with the pinned bundle.
    let is_upgraded = |(name, _): (&ComponentName, &LockedComponent)| {
        let published = manifest.component(name);
        let current = status.components.get(name).map(|current| &current.applied);
        let bundle = pins.components.get(name).and_then(|locked| locked.bundle.as_ref());
        published
            .is_none_or(|published| current == Some(&published.digest) && published.bundle.as_ref() == bundle)
    };

    if pins.previous_components.iter().filter(installs_engine).all(is_upgraded) { pinned } else { former }
}

/// Why a backup cannot be restored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RestoreRefusal {
    #[error("the stack does not define how to restore {component}")]
    Unsupported { component: ComponentName },
    #[error(
        "the backup was written by {component} {backup}, but the cluster runs the older version {running}"
    )]
    Newer { component: ComponentName, backup: String, running: String },
    #[error(
        "only {remaining} of the {total} masters that run {component} have a machine, which is not a majority"
    )]
    NoQuorum { component: ComponentName, remaining: usize, total: usize },
    #[error(
        "master {node} has no machine, and a replacement cannot be added because the cluster state records \
         no member list"
    )]
    NoMemberList { node: NodeName },
    #[error("{node} is still a member of {component}, but the blueprint no longer declares it as a master")]
    UndeclaredMember { component: ComponentName, node: NodeName },
    #[error("site `{site}` could not be observed and may contain masters")]
    UnobservedSite { site: SiteName },
}

/// Refuses the snapshot of a newer engine version, or of a component that the stack cannot restore.
pub fn check_restorable(
    snapshot: &ComponentSnapshot,
    desired: &Desired,
    pins: &Pins,
) -> Result<(), RestoreRefusal> {
    let component = snapshot.component.clone();
    if desired.renderer.backup(&component).is_none() {
        return Err(RestoreRefusal::Unsupported { component });
    }
    let running = engine_version(desired, pins, &component);
    if is_newer(&snapshot.version, &running) {
        return Err(RestoreRefusal::Newer { component, backup: snapshot.version.clone(), running });
    }
    Ok(())
}

/// Whether engine version `version` is newer than `other`. Only the upstream version counts, not the Debian epoch
/// or revision.
pub fn is_newer(version: &str, other: &str) -> bool {
    let numbers = |text: &str| -> Vec<u64> {
        let upstream = text.split_once(':').map_or(text, |(_, upstream)| upstream);
        let end = upstream.find(|c: char| !(c.is_ascii_digit() || c == '.')).unwrap_or(upstream.len());
        upstream[..end].split('.').filter_map(|part| part.parse().ok()).collect()
    };
    numbers(version) > numbers(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_comparison_ignores_debian_epoch_and_revision() {
        for (one, other, newer) in [
            ("3.5.16-4", "3.4.23-4+b4", true),
            ("3.4.23-4+b4", "3.4.23-9", false),
            ("3.4.9-1", "3.4.23-1", false),
            ("1:3.4.30+dfsg-1", "3.4.23-4", true),
            ("3.4.23", "3.4.23", false),
        ] {
            assert_eq!(is_newer(one, other), newer, "{one} {other}");
        }
    }
}
