//! Resolves each component's packages and bundle, and the node agent binary, and pins them in the lock file.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::PathBuf;

use castrum_artifacts::{
    Apt, ArtifactError, ArtifactSpec, Cache, ListFreshness, Progress, bundle_all, digest_of, fetch, resolve,
};
use castrum_model::manifest::Blob;
use castrum_model::names::{ComponentName, Digest, SiteName};
use castrum_model::os::RELEASE;
use castrum_planner::event::EventKind;
use castrum_planner::lock::{LockedComponent, LockedImage, Pins};
use castrum_planner::plan::{StepId, StepReason};
use castrum_provider::Failure;

use crate::events::Events;
use crate::reconcile::Sites;

#[derive(Debug, thiserror::Error)]
pub enum PinError {
    /// An artifact could not be resolved, downloaded or bundled.
    #[error("failed to fetch the stack's packages")]
    Artifact(#[from] ArtifactError),
    #[error("the node agent `castrum-agent` was not found next to `castrum` or at `CASTRUM_AGENT`")]
    NoAgent,
    #[error("site `{site}`: failed to find an image for {RELEASE}")]
    Image { site: SiteName, source: Failure },
    #[error("the cluster runs version {pinned}, which the stack no longer has")]
    UnknownVersion { pinned: String, available: String },
    #[error("the bundle of {component} has the digest {built}, but the lock file pins {pinned}")]
    BundleMismatch { component: ComponentName, built: Digest, pinned: Digest },
}

/// Pins the local agent binary and each new or changed component, and caches all pinned bundles.
pub async fn pin(
    sources: &BTreeMap<ComponentName, ArtifactSpec>,
    pins: &mut Pins,
    cache: &Cache,
    events: &Events,
) -> Result<(), PinError> {
    pin_agent(pins, cache)?;
    pins.components.retain(|name, _| sources.contains_key(name));
    let new = unpinned(sources, pins);
    if !new.is_empty() {
        let (id, reason) = (StepId::ResolvePackages, StepReason::UnpinnedComponents { count: new.len() });
        pins.components.extend(resolve_step(id, reason, new, ListFreshness::Cached, cache, events).await?);
    }
    bundle_missing(sources, pins, cache, events).await
}

/// Re-resolves the Debian packages of the `chosen` components (all if empty) against fresh package lists.
/// Downloads no packages.
pub async fn resolve_newest(
    mut sources: BTreeMap<ComponentName, ArtifactSpec>,
    chosen: &BTreeSet<ComponentName>,
    cache: &Cache,
    events: &Events,
) -> Result<BTreeMap<ComponentName, LockedComponent>, PinError> {
    sources.retain(|name, spec| spec.is_deb() && (chosen.is_empty() || chosen.contains(name)));
    let (id, reason) = (StepId::CheckPackages, StepReason::PackagedComponents { count: sources.len() });
    Ok(resolve_step(id, reason, sources, ListFreshness::Fresh, cache, events).await?)
}

/// New pins for the archives that have a version and differ from `pins`. Needs no download. Only an archive from
/// before the last upgrade has a known bundle, which tells whether nodes still run it.
pub fn changed_archives(
    sources: &BTreeMap<ComponentName, ArtifactSpec>,
    pins: &Pins,
) -> BTreeMap<ComponentName, LockedComponent> {
    let changed = unpinned(sources, pins).into_iter().filter_map(|(name, spec)| {
        let (source, packages) = (Some(spec.digest()), vec![spec.archive_package()?]);
        let previous =
            pins.previous_components.get(&name).filter(|previous| previous.source == source).cloned();
        Some((
            name,
            previous.unwrap_or(LockedComponent { source, release: spec.release, packages, bundle: None }),
        ))
    });
    changed.collect()
}

/// Resolves the packages of `sources`, and reports that work as the step `id`.
pub(crate) async fn resolve_step(
    id: StepId,
    reason: StepReason,
    sources: BTreeMap<ComponentName, ArtifactSpec>,
    freshness: ListFreshness,
    cache: &Cache,
    events: &Events,
) -> Result<BTreeMap<ComponentName, LockedComponent>, ArtifactError> {
    events.emit(EventKind::StepStarted { id: id.clone(), reason });
    let mut resolved = resolve(&Apt::default(), cache, &sources, freshness).await?;
    let count: usize = resolved.values().map(Vec::len).sum();
    events.emit(EventKind::StepDone { id, outcome: format!("{count} packages") });
    let components = sources.into_iter().map(|(name, spec)| {
        let packages = resolved.remove(&name).unwrap_or_default();
        (name, LockedComponent { source: Some(spec.digest()), release: spec.release, packages, bundle: None })
    });
    Ok(components.collect())
}

/// Pins an image for each site whose provider offers images. Keeps a pin unless it is for another OS release.
pub async fn pin_images(sites: &Sites, pins: &mut Pins) -> Result<(), PinError> {
    let has_images = |site: &SiteName| sites.0.get(site).is_some_and(|provider| provider.images().is_some());
    pins.images.retain(|site, image| has_images(site) && image.release == RELEASE);
    for (site, provider) in &sites.0 {
        let Some(images) = provider.images().filter(|_| !pins.images.contains_key(site)) else { continue };
        let found = images.find(RELEASE).await;
        let id = found.map_err(|source| PinError::Image { site: site.clone(), source })?;
        pins.images.insert(site.clone(), LockedImage { release: RELEASE.to_owned(), id });
    }
    Ok(())
}

/// Pins the newest image of every site whose provider offers images, and keeps the previous pins for
/// rollback. Returns the sites whose image changed.
pub async fn pin_newest_images(sites: &Sites, pins: &mut Pins) -> Result<BTreeSet<SiteName>, PinError> {
    let mut newer = pins.clone();
    newer.images.clear();
    pin_images(sites, &mut newer).await?;
    let mut changed = BTreeSet::new();
    for (site, image) in newer.images {
        let previous = pins.images.insert(site.clone(), image.clone());
        if let Some(previous) = previous.filter(|previous| *previous != image) {
            pins.previous_images.insert(site.clone(), previous);
            changed.insert(site);
        }
    }
    Ok(changed)
}

/// The digest and size of the local node agent binary, which `apply` would pin; `None` if unreadable.
pub fn local_agent() -> Option<Blob> {
    let mut file = File::open(agent_binary().ok()?).ok()?;
    let (digest, size) = digest_of(&mut file).ok()?;
    Some(Blob { digest, size })
}

/// Pins and caches the node agent binary from `CASTRUM_AGENT`, or from next to this executable.
pub fn pin_agent(pins: &mut Pins, cache: &Cache) -> Result<(), PinError> {
    pins.agent = Some(cache.import_file(&agent_binary()?)?);
    Ok(())
}

/// Selects the components that are unpinned or whose source has changed. A component with pinned packages
/// stays on its pinned release; only an upgrade switches releases.
fn unpinned(
    sources: &BTreeMap<ComponentName, ArtifactSpec>,
    pins: &Pins,
) -> BTreeMap<ComponentName, ArtifactSpec> {
    let new = sources.iter().filter_map(|(name, spec)| {
        let pinned = pins.components.get(name);
        if pinned.is_some_and(|pinned| pinned.source.as_ref() == Some(&spec.digest())) {
            return None;
        }
        let packages = pinned.filter(|pinned| !pinned.packages.is_empty());
        let packages = packages.filter(|_| spec.is_deb());
        let release = packages.map_or_else(|| spec.release.clone(), |pinned| pinned.release.clone());
        Some((name.clone(), ArtifactSpec { release, ..spec.clone() }))
    });
    new.collect()
}

/// Downloads, builds and pins every uncached bundle. Fails if a rebuilt bundle differs from its pin.
async fn bundle_missing(
    sources: &BTreeMap<ComponentName, ArtifactSpec>,
    pins: &mut Pins,
    cache: &Cache,
    events: &Events,
) -> Result<(), PinError> {
    let is_cached = |name: &ComponentName| {
        let bundle = pins.components.get(name).and_then(|locked| locked.bundle.as_ref());
        bundle.is_some_and(|bundle| cache.blob(&bundle.digest).is_some())
    };
    let mut missing = sources.clone();
    missing.retain(|name, _| !is_cached(name));
    if missing.is_empty() {
        return Ok(());
    }
    let (id, reason) = (StepId::BuildBundles, StepReason::MissingBundles { count: missing.len() });
    events.emit(EventKind::StepStarted { id: id.clone(), reason });
    let bundles = build_bundles(&missing, &pins.components, cache, events).await?;
    let bytes: u64 = bundles.values().map(|bundle| bundle.size).sum();
    events.emit(EventKind::StepDone { id, outcome: format!("{} MiB", bytes >> 20) });
    for (component, bundle) in bundles {
        let Some(locked) = pins.components.get_mut(&component) else { continue };
        if let Some(pinned) = locked.bundle.as_ref().filter(|pinned| pinned.digest != bundle.digest) {
            let (built, pinned) = (bundle.digest, pinned.digest.clone());
            return Err(PinError::BundleMismatch { component, built, pinned });
        }
        pin_bundle(locked, bundle, cache);
    }
    Ok(())
}

/// Downloads the packages that `locked` pins for each of `specs`, and builds their bundles. Reports the progress.
pub(crate) async fn build_bundles(
    specs: &BTreeMap<ComponentName, ArtifactSpec>,
    locked: &BTreeMap<ComponentName, LockedComponent>,
    cache: &Cache,
    events: &Events,
) -> Result<BTreeMap<ComponentName, Blob>, ArtifactError> {
    let packages_of = |specs: &BTreeMap<ComponentName, ArtifactSpec>| {
        specs.keys().map(|name| (name.clone(), locked[name].packages.clone())).collect()
    };
    let listener = |progress: Progress| {
        let label = format!("{:?} {}", progress.stage, progress.artifact).to_lowercase();
        let id = StepId::Transfer { label };
        events.emit(EventKind::StepProgress { id, done: progress.done, total: progress.total });
    };
    let mut by_release: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
    for (name, spec) in specs {
        let release = locked[name].release.as_deref().filter(|_| spec.is_deb());
        by_release.entry(release).or_default().insert(name.clone(), spec.clone());
    }
    for (release, specs) in by_release {
        let apt = Apt::default().for_release(cache, release, ListFreshness::Cached).await?;
        fetch(&apt, cache, &specs, &packages_of(&specs), &listener).await?;
    }
    bundle_all(cache, specs, &packages_of(specs), &listener).await
}

/// Pins a bundle, and the sizes of its packages, some of which are only known after the download.
pub(crate) fn pin_bundle(locked: &mut LockedComponent, bundle: Blob, cache: &Cache) {
    locked.bundle = Some(bundle);
    for package in &mut locked.packages {
        package.size = cache.blob(&package.sha256).map_or(package.size, |blob| blob.size);
    }
}

/// The path in `CASTRUM_AGENT`, or else `castrum-agent` next to this executable.
fn agent_binary() -> Result<PathBuf, PinError> {
    let named = std::env::var_os("CASTRUM_AGENT").map(PathBuf::from);
    let beside = || std::env::current_exe().ok().and_then(|exe| Some(exe.parent()?.join("castrum-agent")));
    named.or_else(beside).filter(|path| path.is_file()).ok_or(PinError::NoAgent)
}

#[cfg(test)]
mod tests {
    use castrum_artifacts::artifact_specs;
    use castrum_config::blueprint::StackConfig;
    use castrum_config::stack::Stack;
    use castrum_config::stacks;
    use castrum_model::package::LockedPackage;
    use castrum_planner::lock::Lock;

    use super::*;

    #[test]
    fn pinned_component_keeps_its_release_when_its_source_is_edited() {
        let files = |paths: &str| {
            let mut files = stacks::files("swarm").expect("the stack is built in");
            let text = files.get_mut("stack.yaml").expect("the stack");
            *text = text.replace("usr/bin/etcd, usr/bin/etcdctl", paths);
            files
        };
        let choice = |release: Option<&str>| StackConfig {
            release: release.map(str::to_owned),
            ..StackConfig::default()
        };
        let specs_of = |paths: &str, release| {
            let files = files(paths);
            let stack = Stack::read(&files).expect("valid");
            artifact_specs(&stack, &files, &choice(release), &stack.version).expect("artifact specs")
        };
        let etcd: ComponentName = "etcd".parse().expect("a name");
        let mut pins =
            Lock::new("0123456789ab".parse().expect("an id"), "demo".parse().expect("a name")).pins;
        let released = |sources: &BTreeMap<ComponentName, ArtifactSpec>, pins: &Pins| {
            unpinned(sources, pins).remove(&etcd).map(|spec| spec.release)
        };
        let named = specs_of("usr/bin/etcd, usr/bin/etcdctl", Some("trixie"));
        assert_eq!(released(&named, &pins), Some(Some("trixie".to_owned())), "nothing is pinned yet");
        let (name, version) = ("etcd-server".to_owned(), "3.4".to_owned());
        let (architecture, sha256) = ("amd64".to_owned(), Digest::of(b"etcd"));
        let packages = vec![LockedPackage { name, version, architecture, sha256, size: 1 }];
        let source = Some(named[&etcd].digest());
        let pinned = LockedComponent { source, packages, ..LockedComponent::default() };
        pins.components.insert(etcd.clone(), pinned);
        assert_eq!(released(&named, &pins), None);
        let edited = specs_of("usr/bin", Some("trixie"));
        assert_eq!(released(&edited, &pins), Some(None), "an edited component stays on its pinned release");
    }
}
