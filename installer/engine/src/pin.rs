//! Pinning: every component's packages and bundle, and the agent's program, resolved once and written to the lock file.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};

use castrum_artifacts::{
    Apt, ArtifactError, Cache, Lists, Order, Progress, bundle_all, digest_of, fetch, resolve,
};
use castrum_config::stack::{Source, Stack};
use castrum_model::manifest::Blob;
use castrum_model::names::{ComponentName, SiteName};
use castrum_model::os::RELEASE;
use castrum_model::package::LockedPackage;
use castrum_planner::event::What;
use castrum_planner::lock::{LockedComponent, LockedImage, LockedStack, Pins, upgraded};
use castrum_planner::plan::{StepId, StepReason};
use castrum_provider::Failure;

use crate::events::Events;
use crate::reconcile::Sites;

/// Why something cannot be pinned.
#[derive(Debug, thiserror::Error)]
pub enum PinError {
    /// An artifact cannot be had.
    #[error("cannot get the platform's packages")]
    Artifact(#[from] ArtifactError),
    /// The agent's program is missing.
    #[error("the node agent `castrum-agent` is not beside `castrum`, and `CASTRUM_AGENT` names none")]
    NoAgent,
    /// A place does not tell the image that machines start from.
    #[error("site `{site}`: the image of {RELEASE} cannot be found")]
    Image {
        /// The site.
        site: SiteName,
        /// Why.
        source: Failure,
    },
    /// The bundle that was made is not the one that is pinned.
    #[error("the bundle of {component} has the digest {made}, and the lock file pins {pinned}")]
    OtherBundle {
        /// The component.
        component: ComponentName,
        /// What was made.
        made: String,
        /// What is pinned.
        pinned: String,
    },
}

/// Pins what is not pinned, and brings what is pinned into the cache.
pub async fn pin(
    stack: &Stack,
    orders: &BTreeMap<ComponentName, Order>,
    pins: &mut Pins,
    cache: &Cache,
    events: &Events,
) -> Result<(), PinError> {
    pin_agent(pins, cache)?;
    pins.components.retain(|name, _| orders.contains_key(name));
    resolve_new(orders, pins, cache, events).await?;
    bundle_missing(orders, pins, cache, events).await?;
    let (name, version, digest) = (stack.name.clone(), stack.version.clone(), stack.digest.clone());
    pins.stack = Some(LockedStack { name, version, digest });
    Ok(())
}

/// Resolves components anew (`chosen`; all that are pinned, if that is empty), with the lists that the archives have now, and
/// pins what is found; what was pinned before is kept. Nothing is fetched.
pub async fn resolve_anew(
    mut orders: BTreeMap<ComponentName, Order>,
    pins: &mut Pins,
    chosen: &BTreeSet<ComponentName>,
    cache: &Cache,
    events: &Events,
) -> Result<BTreeSet<ComponentName>, PinError> {
    let wanted = |name: &ComponentName, order: &Order| {
        matches!(order.source, Source::Deb(_)) && (chosen.is_empty() || chosen.contains(name))
    };
    orders.retain(|name, order| wanted(name, order));
    let id = StepId::CheckPackages;
    events.say(What::StepStarted {
        id: id.clone(),
        reason: StepReason::PackagedComponents { count: orders.len() },
    });
    let resolved = resolve(&Apt::default(), cache, &orders, Lists::Fresh).await?;
    let count: usize = resolved.values().map(Vec::len).sum();
    events.say(What::StepDone { id, outcome: format!("{count} packages") });
    let pinned = orders.into_iter().map(|(name, order)| {
        let packages = resolved.get(&name).cloned().unwrap_or_default();
        let (source, release) = (Some(order.digest()), order.release);
        (name, LockedComponent { source, release, packages, bundle: None })
    });
    Ok(upgraded(pins, pinned.collect()))
}

/// Pins the image of every site whose place has images of its own: a newer one that appears later changes nothing.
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

/// Pins the newest image of every site whose place has images of its own, and keeps what was pinned before. The sites that
/// have another one by that.
pub async fn pin_newest_images(sites: &Sites, pins: &mut Pins) -> Result<BTreeSet<SiteName>, PinError> {
    let mut newer = pins.clone();
    newer.images.clear();
    pin_images(sites, &mut newer).await?;
    let mut moved = BTreeSet::new();
    for (site, image) in newer.images {
        if let Some(before) =
            pins.images.insert(site.clone(), image.clone()).filter(|before| *before != image)
        {
            pins.previous_images.insert(site.clone(), before);
            moved.insert(site);
        }
    }
    Ok(moved)
}

/// The node agent that is here, if there is one: what an apply would pin.
pub fn agent_here() -> Option<Blob> {
    let mut file = File::open(agent_program().ok()?).ok()?;
    let (digest, size) = digest_of(&mut file).ok()?;
    Some(Blob { digest, size })
}

/// Pins the node agent that is here.
pub fn pin_agent(pins: &mut Pins, cache: &Cache) -> Result<(), PinError> {
    pins.agent = Some(cache.adopt(&agent_program()?)?);
    Ok(())
}

/// What is not pinned, or comes from another source by now. Whatever release is named, packages that are pinned make place for such of
/// their own release: another one is for an upgrade to take.
fn unpinned(orders: &BTreeMap<ComponentName, Order>, pins: &Pins) -> BTreeMap<ComponentName, Order> {
    let new = orders.iter().filter_map(|(name, order)| {
        let pinned = pins.components.get(name);
        if pinned.is_some_and(|pinned| pinned.source.as_ref() == Some(&order.digest())) {
            return None;
        }
        let packages = pinned.filter(|pinned| !pinned.packages.is_empty());
        let packages = packages.filter(|_| matches!(order.source, Source::Deb(_)));
        let release = packages.map_or_else(|| order.release.clone(), |pinned| pinned.release.clone());
        Some((name.clone(), Order { release, ..order.clone() }))
    });
    new.collect()
}

async fn resolve_new(
    orders: &BTreeMap<ComponentName, Order>,
    pins: &mut Pins,
    cache: &Cache,
    events: &Events,
) -> Result<(), PinError> {
    let new = unpinned(orders, pins);
    if new.is_empty() {
        return Ok(());
    }
    let id = StepId::ResolvePackages;
    events.say(What::StepStarted {
        id: id.clone(),
        reason: StepReason::UnpinnedComponents { count: new.len() },
    });
    let resolved = resolve(&Apt::default(), cache, &new, Lists::Held).await?;
    let count: usize = resolved.values().map(Vec::len).sum();
    events.say(What::StepDone { id, outcome: format!("{count} packages") });
    for (name, order) in new {
        let packages = resolved.get(&name).cloned().unwrap_or_default();
        let (source, release) = (Some(order.digest()), order.release);
        pins.components.insert(name, LockedComponent { source, release, packages, bundle: None });
    }
    Ok(())
}

async fn bundle_missing(
    orders: &BTreeMap<ComponentName, Order>,
    pins: &mut Pins,
    cache: &Cache,
    events: &Events,
) -> Result<(), PinError> {
    let here = |name: &ComponentName| {
        let bundle = pins.components.get(name).and_then(|locked| locked.bundle.as_ref());
        bundle.is_some_and(|bundle| cache.blob(&bundle.digest).is_some())
    };
    let wanted: BTreeMap<ComponentName, Order> = orders
        .iter()
        .filter(|(name, _)| !here(name))
        .map(|(name, order)| (name.clone(), order.clone()))
        .collect();
    if wanted.is_empty() {
        return Ok(());
    }
    let packages =
        |name: &ComponentName| pins.components.get(name).map(|l| l.packages.clone()).unwrap_or_default();
    let locked: BTreeMap<ComponentName, Vec<LockedPackage>> =
        wanted.keys().map(|name| (name.clone(), packages(name))).collect();
    let id = StepId::BuildBundles;
    events.say(What::StepStarted {
        id: id.clone(),
        reason: StepReason::MissingBundles { count: wanted.len() },
    });
    let listener = |progress: Progress| {
        let label = format!("{:?} {}", progress.stage, progress.artifact).to_lowercase();
        events.say(What::StepProgress {
            id: StepId::Transfer { label },
            done: progress.done,
            total: progress.total,
        });
    };
    for (release, names) in by_release(&locked, pins) {
        let apt = Apt::default().of_release(cache, release, Lists::Held).await?;
        let of_release = |name: &&ComponentName| names.contains(name);
        let some = |name: &ComponentName| (name.clone(), locked[name].clone());
        let packages = locked.keys().filter(of_release).map(some).collect();
        let orders = wanted.iter().filter(|(name, _)| of_release(name));
        let orders = orders.map(|(name, order)| (name.clone(), order.clone())).collect();
        fetch(&apt, cache, &orders, &packages, &listener).await?;
    }
    let bundles = bundle_all(cache, &wanted, &locked, &listener).await?;
    let bytes: u64 = bundles.values().map(|bundle| bundle.size).sum();
    events.say(What::StepDone { id, outcome: format!("{} MiB", bytes >> 20) });
    for (name, bundle) in bundles {
        if let Some(locked) = pins.components.get_mut(&name) {
            take_bundle(&name, locked, bundle)?;
        }
    }
    Ok(())
}

/// The components whose packages were taken from each release.
fn by_release<'a>(
    locked: &'a BTreeMap<ComponentName, Vec<LockedPackage>>,
    pins: &'a Pins,
) -> BTreeMap<Option<&'a str>, BTreeSet<&'a ComponentName>> {
    let mut releases: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for name in locked.keys() {
        let release = pins.components.get(name).and_then(|locked| locked.release.as_deref());
        releases.entry(release).or_default().insert(name);
    }
    releases
}

fn take_bundle(name: &ComponentName, locked: &mut LockedComponent, made: Blob) -> Result<(), PinError> {
    match &locked.bundle {
        Some(pinned) if pinned.digest != made.digest => Err(PinError::OtherBundle {
            component: name.clone(),
            made: made.digest.to_string(),
            pinned: pinned.digest.to_string(),
        }),
        _ => {
            locked.bundle = Some(made);
            Ok(())
        }
    }
}

/// `CASTRUM_AGENT`, or `castrum-agent` beside this program.
fn agent_program() -> Result<PathBuf, PinError> {
    let named = std::env::var_os("CASTRUM_AGENT").map(PathBuf::from);
    let beside = || std::env::current_exe().ok().and_then(|exe| Some(exe.parent()?.join("castrum-agent")));
    named.or_else(beside).filter(|path: &PathBuf| Path::is_file(path)).ok_or(PinError::NoAgent)
}

#[cfg(test)]
mod tests {
    use castrum_artifacts::orders;
    use castrum_config::blueprint::StackChoice;
    use castrum_config::stacks;
    use castrum_model::names::Digest;

    use castrum_planner::lock::Lock;

    use super::*;

    #[test]
    fn what_is_pinned_stays_with_its_release_when_another_is_named_until_it_is_upgraded() {
        let files = |kept: &str| {
            let mut files = stacks::files("swarm").expect("it is brought along");
            let text = files.get_mut("stack.yaml").expect("the stack");
            *text = text.replace("usr/bin/etcd, usr/bin/etcdctl", kept);
            files
        };
        let choice = |release: Option<&str>| StackChoice {
            release: release.map(str::to_owned),
            ..StackChoice::default()
        };
        let orders_of = |kept: &str, release| {
            let files = files(kept);
            let stack = Stack::read(&files).expect("valid");
            orders(&stack, &files, &choice(release)).expect("orders")
        };
        let etcd: ComponentName = "etcd".parse().expect("a name");
        let mut pins =
            Lock::new("0123456789ab".parse().expect("an id"), "demo".parse().expect("a name")).pins;
        let released = |orders: &BTreeMap<ComponentName, Order>, pins: &Pins| {
            unpinned(orders, pins).remove(&etcd).map(|order| order.release)
        };
        let named = orders_of("usr/bin/etcd, usr/bin/etcdctl", Some("trixie"));
        assert_eq!(released(&named, &pins), Some(Some("trixie".to_owned())), "nothing is pinned yet");
        let (name, version) = ("etcd-server".to_owned(), "3.4".to_owned());
        let (architecture, sha256) = ("amd64".to_owned(), Digest::of(b"etcd"));
        let packages = vec![LockedPackage { name, version, architecture, sha256, size: 1 }];
        let source = Some(named[&etcd].digest());
        let pinned = LockedComponent { source, packages, ..LockedComponent::default() };
        pins.components.insert(etcd.clone(), pinned);
        assert_eq!(released(&named, &pins), None);
        let edited = orders_of("usr/bin", Some("trixie"));
        assert_eq!(released(&edited, &pins), Some(None), "the stack says otherwise, and nobody upgraded it");
    }
}
