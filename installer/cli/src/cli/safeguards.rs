//! Checks that keep a command from changing the wrong site, deleting unlisted resources or ignoring a setting.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use castrum_engine::engine::{Sites, identity_mismatch};
use castrum_model::names::{ResourceKind, ResourcePath, SiteName};
use castrum_model::resource::{MachineSpec, ResourceSpec};
use castrum_planner::lock::Lock;
use castrum_planner::plan::{Action, Forecast};

use super::context::{Context, clock};
use super::fault::{Fault, code};
use super::run::Preview;

/// The site setting that selects the machine image.
const IMAGE: &str = "image";
/// The site setting for the address range of the network.
const CIDR: &str = "cidr";
/// Delays in milliseconds before each attempt to read a site's identity.
const IDENTITY_DELAYS_MS: [u64; 5] = [0, 500, 1_500, 4_000, 8_000];

/// Refuses a site whose identity differs from the pinned one, and makes every later observation check it too.
pub(super) async fn verify_identity(sites: &mut Sites, site: &SiteName, lock: &Lock) -> Result<(), Fault> {
    let Some(pinned) = lock.sites.get(site).and_then(|site| site.identity.as_deref()) else { return Ok(()) };
    if let Some(mismatch) = identity_mismatch(pinned, &sites.observe_site(site).await) {
        return Err(Fault::new(
            code::REFUSED,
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
pub(super) async fn pin_identities(sites: &Sites, lock: &mut Lock) -> Result<(), Fault> {
    let abilities = sites.abilities();
    for (name, site) in &mut lock.sites {
        if site.identity.is_none() && abilities.get(name).is_some_and(|abilities| abilities.identity) {
            site.identity = Some(read_identity(sites, name).await?);
        }
    }
    Ok(())
}

async fn read_identity(sites: &Sites, site: &SiteName) -> Result<String, Fault> {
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
    Err(Fault::new(code::INFRASTRUCTURE, format!("cannot read the identity of the site `{site}`: {reason}"))
        .hint("run the command again when the site is reachable"))
}

impl Context {
    /// Refuses changed site settings that a plan cannot apply.
    pub(super) fn refuse_fixed_settings(&self, lock: Option<&Lock>, preview: &Preview) -> Result<(), Fault> {
        let Some(lock) = lock else { return Ok(()) };
        for (name, site) in &self.blueprint.sites {
            let Some(pinned) = lock.sites.get(name) else { continue };
            let changed = |setting| pinned.settings.get(setting) != site.settings.get(setting);
            let mut resources = preview.observed.resources.keys();
            if changed(CIDR) && resources.any(|path| path.site == *name && path.kind == ResourceKind::Network)
            {
                let text = format!(
                    "`sites.{name}.settings.{CIDR}` has changed, but an existing network keeps its address range"
                );
                return Err(Fault::new(code::REFUSED, text)
                    .hint("revert the setting, or declare a second site with the new range and move the groups there"));
            }
            let pins_image = preview.sites.0.get(name).is_some_and(|provider| provider.images().is_some());
            if changed(IMAGE)
                && pins_image
                && let Some(image) = lock.images.get(name)
            {
                let text = format!(
                    "`sites.{name}.settings.{IMAGE}` has changed, but the lock file pins the image `{}`",
                    image.id
                );
                return Err(Fault::new(code::REFUSED, text)
                    .hint("run `castrum upgrade --images` to pin the new image and replace the machines, or revert the setting"));
            }
        }
        Ok(())
    }

    /// Records each site's `image` setting as applied. Only for commands that pin images.
    pub(super) fn accept_image_settings(&self, lock: &mut Lock) {
        for (name, site) in &self.blueprint.sites {
            let Some(pinned) = lock.sites.get_mut(name) else { continue };
            pinned.settings.remove(IMAGE);
            pinned.settings.extend(site.settings.get(IMAGE).map(|value| (IMAGE.to_owned(), value.clone())));
        }
    }
}

impl Preview {
    /// The existing resources that are no longer declared or will be replaced. A run deletes no others.
    pub(super) fn removals(&self) -> BTreeSet<ResourcePath> {
        let desired = self.desired.as_seen(&self.observed);
        let existing = self.observed.resources.keys();
        existing
            .filter(|path| !desired.resources.contains_key(*path) || desired.is_replaced(path))
            .cloned()
            .collect()
    }

    /// Lists the removals that are not steps of `forecast` because they are still blocked. Empty if there are none.
    pub(super) fn blocked_removals(&self, forecast: &Forecast) -> String {
        let mut removals = self.removals();
        for step in forecast.rounds.iter().flat_map(|round| &round.steps) {
            if let Action::Remove { path } = &step.action {
                removals.remove(path);
            }
        }
        removals.iter().fold(String::new(), |mut text, path| {
            let _ = writeln!(
                text,
                "note: `{path}` will also be deleted if its removal is unblocked during the run"
            );
            text
        })
    }

    /// The machines that a run will create in `site`, if it also deletes machines.
    pub(super) fn replacements(&self, site: &SiteName) -> Vec<MachineSpec> {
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
        let pinned = |image: &String| image != super::context::UNPINNED_IMAGE;
        machines
            .map(|machine| MachineSpec { image: machine.image.clone().filter(pinned), ..(**machine).clone() })
            .collect()
    }
}
