//! Safety checks that refuse an operation before it changes anything.

use std::collections::BTreeSet;

use castrum_config::stack::{Class, Undo};
use castrum_model::names::{NodeName, ResourceKind, SiteName};
use castrum_planner::backup::all_are_lost;
use castrum_planner::change::{Change, Difference, ShrunkVolume, shrunk_volume};
use castrum_planner::lock::Lock;
use castrum_planner::membership::masters_to_pin;
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Action, EnsureStep};
use castrum_planner::safety::Proof;

use super::context::Context;
use super::environment::clock;
use super::error::{Error, ErrorClass};
use super::frontend::Frontend;
use super::preview::Preview;
use crate::keyring::storage_of;
use crate::reconcile::{Sites, identity_mismatch};
use crate::text::{breach_sentence, difference_sentence};

/// The site setting that selects the machine image.
const IMAGE: &str = "image";
/// The site setting for the address range of the network.
const CIDR: &str = "cidr";
/// Delays in milliseconds before each attempt to read a site's identity.
const IDENTITY_DELAYS_MS: [u64; 5] = [0, 500, 1_500, 4_000, 8_000];

/// Refuses a site whose identity differs from the pinned one, and makes every later observation check it too.
pub(super) async fn verify_identity(sites: &mut Sites, site: &SiteName, lock: &Lock) -> Result<(), Error> {
    let Some(pinned) = lock.pins.sites.get(site).and_then(|site| site.identity.as_deref()) else {
        return Ok(());
    };
    if let Some(mismatch) = identity_mismatch(pinned, &sites.observe_site(site).await) {
        return Err(Error::new(
            ErrorClass::Refused,
            format!("the identity of the site `{site}` has changed: {mismatch}"),
        )
        .hint("use the credentials, region or host that the cluster was created with")
        .hint("to move the cluster, declare a second site and move the groups there")
        .hint(format!("if the pinned site is gone for good, remove it from the blueprint and run `castrum forget {site}`")));
    }
    sites.require_identity(site, pinned);
    Ok(())
}

/// Pins the identity of each site that reports one and has none in the lock file yet.
pub(super) async fn pin_identities(sites: &Sites, lock: &mut Lock) -> Result<(), Error> {
    let abilities = sites.abilities();
    for (name, site) in &mut lock.pins.sites {
        if site.identity.is_none() && abilities.get(name).is_some_and(|abilities| abilities.identity) {
            site.identity = Some(read_identity(sites, name).await?);
        }
    }
    Ok(())
}

async fn read_identity(sites: &Sites, site: &SiteName) -> Result<String, Error> {
    let (clock, mut reason) = (clock(sites), None);
    for delay in IDENTITY_DELAYS_MS {
        clock.sleep_until(clock.now().plus(delay)).await;
        let mut observation = sites.observe_site(site).await;
        if let Some(identity) = observation.identity {
            return Ok(identity);
        }
        reason = observation.blind.pop().map(|blind| blind.reason);
    }
    let reason = reason.unwrap_or_else(|| "the provider reported none".to_owned());
    Err(Error::new(
        ErrorClass::Infrastructure,
        format!("cannot read the identity of the site `{site}`: {reason}"),
    )
    .hint("run the command again when the site is reachable"))
}

impl Context {
    /// Refuses changed site settings and disk sizes that a plan cannot apply.
    pub(super) fn refuse_fixed_settings(&self, lock: Option<&Lock>, preview: &Preview) -> Result<(), Error> {
        let Some(lock) = lock else { return Ok(()) };
        if let Some(ShrunkVolume { path, from_gib, to_gib }) =
            shrunk_volume(lock.state.applied_machines(), &preview.desired, &preview.observed)
        {
            let text = format!("the volume `{path}` has {from_gib} GiB and cannot shrink to {to_gib} GiB");
            return Err(Error::new(ErrorClass::Refused, text)
                .hint("restore the size in `disks`, or declare a new group with the smaller disk and move the data there"));
        }
        for (name, site) in &self.blueprint.sites {
            let Some(pinned) = lock.pins.sites.get(name) else { continue };
            let changed = |setting| pinned.settings.get(setting) != site.settings.get(setting);
            let mut resources = preview.observed.resources.keys();
            if changed(CIDR) && resources.any(|path| path.site == *name && path.kind == ResourceKind::Network)
            {
                let text = format!(
                    "`sites.{name}.settings.{CIDR}` has changed, but an existing network keeps its address range"
                );
                return Err(Error::new(ErrorClass::Refused, text)
                    .hint("revert the setting, or declare a second site with the new range and move the groups there"));
            }
            let pins_image = preview.sites.0.get(name).is_some_and(|provider| provider.images().is_some());
            if changed(IMAGE)
                && pins_image
                && let Some(image) = lock.pins.images.get(name)
            {
                let text = format!(
                    "`sites.{name}.settings.{IMAGE}` has changed, but the lock file pins the image `{}`",
                    image.id
                );
                return Err(Error::new(ErrorClass::Refused, text)
                    .hint("run `castrum upgrade --images` to pin the new image and replace the machines, or revert the setting"));
            }
        }
        Ok(())
    }

    /// Records each site's `image` setting as applied. Only for commands that pin images.
    pub(super) fn accept_image_settings(&self, lock: &mut Lock) {
        for (name, site) in &self.blueprint.sites {
            let Some(pinned) = lock.pins.sites.get_mut(name) else { continue };
            pinned.settings.remove(IMAGE);
            pinned.settings.extend(site.settings.get(IMAGE).map(|value| (IMAGE.to_owned(), value.clone())));
        }
    }
}

impl Preview {
    /// The masters to pin in the lock file; refused where the cluster has others, which cannot become these.
    pub(super) fn masters(&self, lock: Option<&Lock>) -> Result<BTreeSet<NodeName>, Error> {
        let pinned = lock.map(|lock| lock.state.masters().clone()).unwrap_or_default();
        masters_to_pin(&pinned, &self.desired, &self.observed).map_err(|error| {
            let remedy = error.remedy();
            Error::of(ErrorClass::Refused, &error).hint(remedy)
        })
    }

    /// Beside what is left of a platform whose masters are all lost, new ones would begin with nothing.
    pub(super) fn refuse_without_masters(&self, lock: Option<&Lock>) -> Result<(), Error> {
        let founded = lock.is_some_and(|lock| !lock.state.bootstrap_nodes().is_empty());
        let desired = self.desired.as_seen(&self.observed);
        if !founded || all_are_lost(&desired, &self.observed) != Ok(true) {
            return Ok(());
        }
        let text = "all masters are gone, and with them what the quorum store held";
        Err(Error::new(ErrorClass::Refused, text)
            .hint("`castrum restore` makes new ones with what a backup holds; `castrum backup list` shows those that there are")
            .hint("a cluster without it begins with `castrum destroy`"))
    }

    /// Refuses to replace machines beside something else that somebody said yes to.
    pub(super) fn refuse_other_machines(&self, verb: &str) -> Result<(), Error> {
        let Some(change) = self.machines.iter().find(|change| change.class == Class::Recreate) else {
            return Ok(());
        };
        let text =
            format!("the blueprint declares machines of {} that would have to be made anew", change.group);
        Err(Error::new(ErrorClass::Refused, text).hint(format!(
            "`castrum apply` that first, or take it back: `castrum {verb}` replaces no machines beside"
        )))
    }

    /// Refuses to make or remove machines beside something else that somebody said yes to.
    pub(super) fn refuse_more_or_fewer(&self, verb: &str) -> Result<(), Error> {
        let forecast = self.forecast()?;
        let steps = forecast.rounds.iter().flat_map(|round| &round.steps);
        let mut machines = steps.filter_map(|step| match &step.action {
            Action::Ensure(EnsureStep { path, create: true, .. }) => Some(("made", path)),
            Action::Remove { path } => Some(("removed", path)),
            _ => None,
        });
        let Some((what, path)) = machines.find(|(_, path)| path.kind == ResourceKind::Machine) else {
            return Ok(());
        };
        let text = format!("the machine of {} is to be {what} first, by what the blueprint says", path.name);
        Err(Error::new(ErrorClass::Refused, text).hint(format!(
            "`castrum apply` that, or take it back: `castrum {verb}` makes and removes none beside"
        )))
    }
}

/// Refuses what must not be done, before anything is.
pub(super) fn refuse_forbidden(changes: &[Change]) -> Result<(), Error> {
    let mut refusal: Option<Error> = None;
    for change in changes {
        for difference in change.forbidden() {
            let line = format!("`{}`: {}", change.component, difference_sentence(difference));
            let refusal =
                refusal.get_or_insert_with(|| Error::new(ErrorClass::Refused, "a change is refused"));
            refusal.causes.push(line);
            refusal.hints.extend(difference.remedy.clone());
        }
    }
    refusal.map_or(Ok(()), Err)
}

/// Refuses a plan in some moment of which something would not hold that could be kept.
pub(super) fn refuse_breaches(proof: &Proof) -> Result<(), Error> {
    if proof.holds() {
        return Ok(());
    }
    let text = "the plan is refused: while it is carried out, something would not hold that could be kept";
    let mut refusal = Error::new(ErrorClass::Refused, text);
    for breach in &proof.breaches {
        refusal.causes.push(breach_sentence(breach));
        refusal.hints.push(breach.remedy.clone());
    }
    Err(refusal)
}

/// Refuses what came to light after somebody said yes, and has no way back. `told` is what they were told.
pub(super) fn refuse_untold(told: &[Change], changes: &[Change]) -> Result<(), Error> {
    let is_told = |change: &Change, difference: &Difference| {
        let known = told.iter().find(|known| known.component == change.component);
        known.is_some_and(|known| known.differences.contains(difference))
    };
    let mut refusal: Option<Error> = None;
    for change in changes {
        let name = &change.component;
        let for_good = change.differences.iter().filter(|one| one.undo == Undo::Irreversible);
        for difference in for_good.filter(|difference| !is_told(change, difference)) {
            let text =
                "nothing was changed: there would be no way back, which was not known when it was asked for";
            let refusal = refusal.get_or_insert_with(|| Error::new(ErrorClass::Refused, text));
            refusal.causes.push(format!("`{name}`: {}", difference_sentence(difference)));
            refusal.hints.push(format!("`castrum upgrade {name}` shows it first, and backs up what can be"));
        }
    }
    refusal.map_or(Ok(()), Err)
}

/// A new keyring would open none of the machines that are there already.
pub(super) fn refuse_without_keyring(context: &Context, observed: &Observed) -> Result<(), Error> {
    match without_keyring(context, observed)? {
        Some((text, hint)) => Err(Error::new(ErrorClass::Refused, text).hint(hint)),
        None => Ok(()),
    }
}

/// Warns if the cluster has machines but its keyring is missing.
pub fn warn_without_keyring(
    context: &Context,
    frontend: &dyn Frontend,
    observed: &Observed,
) -> Result<(), Error> {
    if let Some((text, hint)) = without_keyring(context, observed)? {
        frontend.note(&format!("warning: {text}\nhint: {hint}\n"));
    }
    Ok(())
}

fn without_keyring(context: &Context, observed: &Observed) -> Result<Option<(String, String)>, Error> {
    if context.has_keyring()? || !observed.resources.values().any(|seen| seen.machine.is_some()) {
        return Ok(None);
    }
    let keyring = storage_of(&context.project)?;
    let path = keyring.path();
    let text = format!("the cluster has machines, and its keyring `{}` is not there", path.display());
    let blueprint = context.project.blueprint_path().display();
    Ok(Some((text, format!("put the keyring back, or make a new one with `castrum recover {blueprint}`"))))
}

/// Refuses to continue if a provider's preflight check fails.
pub(super) async fn preflight(preview: &Preview) -> Result<(), Error> {
    let failures = preview.site_preflight().await;
    let mut lines = failures.iter().map(|failure| format!("site `{}`: {}", failure.site, failure.said));
    let Some(first) = lines.next() else { return Ok(()) };
    let error = Error { causes: lines.collect(), ..Error::new(ErrorClass::Preflight, first) };
    Err(error.with_hints(failures.into_iter().filter_map(|failure| failure.remedy)))
}
