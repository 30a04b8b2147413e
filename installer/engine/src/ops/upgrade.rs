//! Upgrade and rollback: changes the pinned versions, then applies them like any other change.
//!
//! Everything is resolved, downloaded and bundled before the user is asked. The plan therefore shows exactly what will happen, and a
//! missing package is reported before the cluster is touched.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_model::names::{ComponentName, NodeName, SiteName};
use castrum_planner::change::replace_others;
use castrum_planner::lock::{BackError, Lock, Makeup, taken_back};

use super::apply::{ApplyResult, Request, converge};
use super::context::{Context, assumed_lock};
use super::environment::{pin_artifacts, pin_newest_packages};
use super::error::{Error, ErrorClass};
use super::frontend::{Activity, Frontend};
use super::operation::Operation;
use super::preview::{PlanReport, Preview, preview};
use crate::clock::SystemClock;
use crate::events::Events;
use crate::pin::pin_newest_images;

/// What an upgrade or a rollback changes.
#[derive(Debug, Clone, Copy)]
pub enum UpgradeTarget<'a> {
    /// The packages of these components, or of all if the list is empty.
    Packages(&'a [String]),
    /// The machine images. Machines that were created from another image are replaced.
    Images,
}

/// What an upgrade pins otherwise.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PinChanges {
    /// Packages, by component: name, version before and after. New ones have none before, and what is no longer needed has
    /// none after.
    pub packages: BTreeMap<ComponentName, BTreeMap<String, Versions>>,
    /// Images, by site: before and after.
    pub images: BTreeMap<SiteName, (String, String)>,
    /// The nodes whose machines are replaced for that.
    pub replaced: BTreeSet<NodeName>,
}

/// Before and after.
type Versions = (Option<String>, Option<String>);

impl PinChanges {
    /// What is pinned otherwise in `after` than in `before`.
    fn between(before: &Lock, after: &Lock) -> Self {
        let versions = |lock: &Lock, name: &ComponentName| -> BTreeMap<String, String> {
            let packages = lock.pins.components.get(name).into_iter().flat_map(|locked| &locked.packages);
            packages.map(|package| (package.name.clone(), package.version.clone())).collect()
        };
        let moved = after.pins.components.keys().filter_map(|component| {
            let (old, new) = (versions(before, component), versions(after, component));
            let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
            let differing = names.into_iter().filter(|name| old.get(*name) != new.get(*name));
            let moved: BTreeMap<_, _> = differing
                .map(|name| (name.clone(), (old.get(name).cloned(), new.get(name).cloned())))
                .collect();
            (!moved.is_empty()).then(|| (component.clone(), moved))
        });
        let images = after.pins.images.iter().filter_map(|(site, image)| {
            let known = before.pins.images.get(site).filter(|known| known.id != image.id)?;
            Some((site.clone(), (known.id.clone(), image.id.clone())))
        });
        let replaced = after
            .state
            .replaced_nodes()
            .into_iter()
            .filter(|node| !before.state.is_replaced(node))
            .cloned()
            .collect();
        Self { packages: moved.collect(), images: images.collect(), replaced }
    }

    /// Whether nothing is pinned otherwise.
    pub fn is_empty(&self) -> bool {
        self.packages.is_empty() && self.images.is_empty()
    }

    /// Whether a component is pinned otherwise.
    fn of(&self, component: &ComponentName) -> bool {
        self.packages.contains_key(component)
    }
}

/// Computes what [`upgrade`] would do. Nothing is downloaded or changed.
pub async fn check_upgrade(
    context: &Context,
    frontend: &dyn Frontend,
    target: UpgradeTarget<'_>,
) -> Result<(PinChanges, PlanReport), Error> {
    let lock = context.existing_lock()?;
    let next = pin_newest(context, frontend, &lock, target, &fetch_events(frontend)).await?;
    let pins = PinChanges::between(&lock, &next);
    let preview = preview(context, frontend, Some(next)).await?;
    let mut plan = preview.plan(context, Some(&lock))?;
    plan.changes.retain(|change| pins.of(&change.component));
    plan.machines.clear();
    Ok((pins, plan))
}

/// Pins the newest versions and rolls them out. Returns `None` if every node is already up to date.
pub async fn upgrade(
    context: &Context,
    frontend: &dyn Frontend,
    target: UpgradeTarget<'_>,
) -> Result<Option<ApplyResult>, Error> {
    let operation = Operation::begin(context, frontend, "upgrade")?;
    let (lock, events) = (context.existing_lock()?, fetch_events(frontend));
    let mut next = pin_newest(context, frontend, &lock, target, &events).await?;
    if PinChanges::between(&lock, &next).is_empty() && next.pins.sites == lock.pins.sites {
        frontend.note("Nothing is newer than what is pinned.\n");
        if is_everywhere(context, &lock) {
            return Ok(None);
        }
        frontend.note("Not every node has that yet:\n");
        return converge(&operation, Request::default()).await.map(Some);
    }
    pin_artifacts(context, &mut next, &events).await?;
    converge(&operation, Request { next: Some(next), ..Request::default() }).await.map(Some)
}

/// Returns a copy of `lock` that pins the newest versions of `target`.
async fn pin_newest(
    context: &Context,
    frontend: &dyn Frontend,
    lock: &Lock,
    target: UpgradeTarget<'_>,
    events: &Events,
) -> Result<Lock, Error> {
    let mut next = lock.clone();
    match target {
        UpgradeTarget::Packages(names) => {
            pin_newest_packages(context, &mut next, &chosen(context, names)?, events).await?
        }
        UpgradeTarget::Images => {
            let changed = pin_newest_images(&context.sites(lock).await?, &mut next.pins).await?;
            context.accept_image_settings(&mut next);
            replace_machines(context, frontend, &mut next, &changed).await?;
        }
    }
    Ok(next)
}

/// The events of resolving and downloading. They precede the run, so they are not journaled.
fn fetch_events(frontend: &dyn Frontend) -> Events {
    Events::new("fetch", Arc::new(SystemClock), frontend.listener(Activity::Fetch).into_iter().collect())
}

/// Whether an upgrade that was interrupted has nothing left to bring to nodes.
fn is_everywhere(context: &Context, lock: &Lock) -> bool {
    let wanted = context.makeups(&assumed_lock(context, Some(lock.clone())));
    let same =
        |one: &Makeup, wanted: &Makeup| (&one.bundle, &one.versions) == (&wanted.bundle, &wanted.versions);
    let mut applied = lock
        .state
        .applied_components()
        .iter()
        .filter_map(|(name, applied)| Some((applied, wanted.get(name)?)));
    lock.state.replaced_nodes().is_empty()
        && applied.all(|(applied, wanted)| applied.iter().all(|one| same(one, wanted)))
}

/// Returns to the versions that were pinned before the last upgrade.
pub async fn rollback(
    context: &Context,
    frontend: &dyn Frontend,
    target: UpgradeTarget<'_>,
) -> Result<ApplyResult, Error> {
    let operation = Operation::begin(context, frontend, "rollback")?;
    let mut next = context.existing_lock()?;
    match target {
        UpgradeTarget::Packages(names) => {
            let chosen = chosen(context, names)?;
            let sources = context.orders()?.into_iter().map(|(name, order)| (name, order.digest())).collect();
            taken_back(&mut next.pins, &chosen, &sources).map_err(|error| unable(&error))?;
        }
        UpgradeTarget::Images => {
            let back = next.pins.roll_back_images();
            if back.is_empty() {
                return Err(unable(&BackError::Nothing));
            }
            context.accept_image_settings(&mut next);
            replace_machines(context, frontend, &mut next, &back).await?;
        }
    }
    pin_artifacts(context, &mut next, &fetch_events(frontend)).await?;
    converge(&operation, Request { next: Some(next), ..Request::default() }).await
}

/// Writes down which machines of `sites` are to be replaced: all that were made otherwise than is pinned by now.
async fn replace_machines(
    context: &Context,
    frontend: &dyn Frontend,
    next: &mut Lock,
    sites: &BTreeSet<SiteName>,
) -> Result<(), Error> {
    if sites.is_empty() {
        return Ok(());
    }
    let Preview { desired, observed, .. } = preview(context, frontend, Some(next.clone())).await?;
    if let Some(blind) = observed.blind.iter().find(|blind| sites.contains(&blind.site)) {
        let text = format!("the machines of the site `{}` cannot be seen: {}", blind.site, blind.reason);
        return Err(Error::new(ErrorClass::Infrastructure, text).hint("run it again once it answers"));
    }
    let nodes = desired.nodes.iter().filter(|(_, node)| sites.contains(&node.machine.site));
    replace_others(&mut next.state, &desired, &observed, nodes.map(|(name, _)| name));
    Ok(())
}

fn unable(error: &BackError) -> Error {
    match error {
        BackError::Nothing => Error::of(ErrorClass::Other, error)
            .hint("a change of the blueprint is taken back in version control, and applied")
            .hint("a rollback that was interrupted goes on with `castrum apply`"),
        BackError::NotUpgraded { .. } => {
            Error::of(ErrorClass::Usage, error).hint("name those that it changed, or none for all of them")
        }
        BackError::OtherSource { .. } => Error::of(ErrorClass::Refused, error).hint(
            "take the stack back in version control as well; or name the components that are as they were",
        ),
    }
}

/// The components that are named; none: all.
fn chosen(context: &Context, named: &[String]) -> Result<BTreeSet<ComponentName>, Error> {
    let known = |name: &String| {
        let found = context.stack.components.keys().find(|component| component.as_str() == name);
        found.cloned().ok_or_else(|| {
            let all: Vec<&str> = context.stack.components.keys().map(ComponentName::as_str).collect();
            Error::new(ErrorClass::Usage, format!("the stack has no component `{name}`"))
                .hint(format!("it has {}", all.join(", ")))
        })
    };
    named.iter().map(known).collect()
}
