//! Safety checks that refuse an operation before it changes anything.

use std::collections::BTreeSet;

use castrum_config::blueprint::{CommonSettings, Site};
use castrum_config::stack::{ChangeClass, Reversibility};
use castrum_model::names::{ComponentName, NodeName, ResourceKind, SiteName};
use castrum_model::resource::Capabilities;
use castrum_model::settings::Settings;
use castrum_planner::backup::all_masters_lost;
use castrum_planner::change::{Change, Difference, ShrunkVolume, shrunk_volume};
use castrum_planner::lock::{Lock, LockedSite};
use castrum_planner::membership::masters_to_pin;
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Action, EnsureStep};
use castrum_planner::safety::DisruptionReport;
use serde_json::Value;

use super::context::Context;
use super::environment::clock;
use super::error::{Error, ErrorClass};
use super::frontend::Frontend;
use super::preview::Preview;
use crate::keyring::storage_of;
use crate::reconcile::{Sites, identity_mismatch};
use crate::text::{difference_sentence, violation_sentence};

const IMAGE: &str = "image";
/// Delays in milliseconds before each attempt to read a site's identity.
const IDENTITY_DELAYS_MS: [u64; 5] = [0, 500, 1_500, 4_000, 8_000];

/// Refuses a site whose identity, such as its cloud account and region, differs from the one in the lock file. Every later
/// observation repeats this check.
pub(super) async fn verify_identity(sites: &mut Sites, site: &SiteName, lock: &Lock) -> Result<(), Error> {
    let Some(pinned) = lock.pins.sites.get(site).and_then(|site| site.identity.as_deref()) else {
        return Ok(());
    };
    if let Some(mismatch) = identity_mismatch(pinned, &sites.observe_site(site).await) {
        return Err(Error::refused(format!("the identity of the site `{site}` has changed: {mismatch}"))
        .hint("use the credentials, region or host that the cluster was created with")
        .hint("to move the cluster, declare a second site and move the groups there")
        .hint(format!("if the pinned site no longer exists, remove it from the blueprint and run `castrum forget {site}`")));
    }
    sites.require_identity(site, pinned);
    Ok(())
}

/// Refuses a change of a cloud site's `private` or `network` setting, except for added subnets.
pub(super) fn refuse_changed_network(
    name: &SiteName,
    site: &Site,
    provider: &Capabilities,
    lock: &Lock,
) -> Result<(), Error> {
    // Nothing is created in a site before its identity is pinned.
    let is_in_use = |pinned: &&LockedSite| pinned.provider == site.provider && pinned.identity.is_some();
    let is_cloud = provider.kinds.contains(&ResourceKind::Firewall);
    let Some(pinned) = lock.pins.sites.get(name).filter(|pinned| is_cloud && is_in_use(pinned)) else {
        return Ok(());
    };
    for (setting, default) in [("network", Value::Null), ("private", Value::Bool(false))] {
        let value = |settings: &Settings| settings.get(setting).unwrap_or(&default).clone();
        let (declared, applied) = (value(&site.settings), value(&pinned.settings));
        if !extends(&declared, &applied) {
            let text =
                format!("`sites.{name}.settings.{setting}` cannot change after the site has been created");
            let revert = if applied == default {
                format!("remove `{setting}` again")
            } else {
                format!("restore `{setting}: {applied}`")
            };
            return Err(Error::refused(text).hint(revert).hint(
                "to move the cluster, declare a second site with the new setting and move the groups there",
            ));
        }
    }
    Ok(())
}

/// Whether `declared` equals `applied`, apart from additional keys and list items.
fn extends(declared: &Value, applied: &Value) -> bool {
    match (declared, applied) {
        (Value::Object(declared), Value::Object(applied)) => {
            applied.iter().all(|(key, old)| declared.get(key).is_some_and(|new| extends(new, old)))
        }
        (Value::Array(declared), Value::Array(applied)) => applied.iter().all(|item| declared.contains(item)),
        _ => declared == applied,
    }
}

/// Pins the identity of each site that reports one and has none in the lock file yet, and the parts that the
/// identity of a site with zones has gained.
pub(super) async fn pin_identities(sites: &Sites, lock: &mut Lock) -> Result<(), Error> {
    let capabilities = sites.capabilities();
    for (name, site) in &mut lock.pins.sites {
        let Some(provider) = capabilities.get(name).filter(|provider| provider.identity) else { continue };
        match &mut site.identity {
            None => site.identity = Some(read_identity(sites, name).await?),
            Some(pinned) if !provider.zones.is_empty() => {
                let observation = sites.observe_site(name).await;
                if identity_mismatch(pinned, &observation).is_none()
                    && let Some(identity) = observation.identity
                {
                    *pinned = identity;
                }
            }
            Some(_) => {}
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
        reason = observation.unobserved.pop().map(|unobserved| unobserved.reason);
    }
    let reason = reason.unwrap_or_else(|| "the provider reported none".to_owned());
    Err(Error::unreachable_site(format!("cannot read the identity of the site `{site}`: {reason}")))
}

impl Context {
    /// Refuses a shrunk volume, a changed `cidr` of an existing network, and a changed pinned `image`.
    pub(super) fn refuse_fixed_settings(&self, lock: Option<&Lock>, preview: &Preview) -> Result<(), Error> {
        let Some(lock) = lock else { return Ok(()) };
        if let Some(ShrunkVolume { path, from_gib, to_gib }) =
            shrunk_volume(lock.state.applied_machines(), &preview.desired, &preview.observed)
        {
            let text = format!("the volume `{path}` has {from_gib} GiB and cannot shrink to {to_gib} GiB");
            return Err(Error::refused(text)
                .hint("restore the size in `disks`, or declare a new group with the smaller disk and move the data there"));
        }
        for (name, site) in &self.blueprint.sites {
            let Some(pinned) = lock.pins.sites.get(name) else { continue };
            let cidr_changed = CommonSettings::read(&pinned.settings).cidr != site.common_settings().cidr;
            let mut resources = preview.observed.resources.keys();
            if cidr_changed && resources.any(|path| path.site == *name && path.kind == ResourceKind::Network)
            {
                let text = format!(
                    "`sites.{name}.settings.cidr` has changed, but an existing network keeps its address range"
                );
                return Err(Error::refused(text)
                    .hint("revert the setting, or declare a second site with the new range and move the groups there"));
            }
            let pins_image = preview.sites.0.get(name).is_some_and(|provider| provider.images().is_some());
            if pinned.settings.get(IMAGE) != site.settings.get(IMAGE)
                && pins_image
                && let Some((_, image)) = lock.pins.images.iter().find(|(key, _)| key.site == *name)
            {
                let text = format!(
                    "`sites.{name}.settings.{IMAGE}` has changed, but the lock file pins the image `{}`",
                    image.id
                );
                return Err(Error::refused(text)
                    .hint("run `castrum upgrade --images` to pin the new image and replace the machines, or revert the setting"));
            }
        }
        Ok(())
    }

    /// Copies each site's `image` setting to the lock file, so that `refuse_fixed_settings` accepts it. Only for commands that
    /// pin images.
    pub(super) fn accept_image_settings(&self, lock: &mut Lock) {
        for (name, site) in &self.blueprint.sites {
            let Some(pinned) = lock.pins.sites.get_mut(name) else { continue };
            pinned.settings.remove(IMAGE);
            pinned.settings.extend(site.settings.get(IMAGE).map(|value| (IMAGE.to_owned(), value.clone())));
        }
    }
}

impl Preview {
    /// Returns the masters to pin in the lock file. Fails if the existing masters cannot be changed into the
    /// declared ones.
    pub(super) fn masters(&self, lock: Option<&Lock>) -> Result<BTreeSet<NodeName>, Error> {
        let pinned = lock.map(|lock| lock.state.masters().clone()).unwrap_or_default();
        masters_to_pin(&pinned, &self.desired, &self.observed)
            .map_err(|error| Error::from_error(ErrorClass::Refused, &error).hint(error.hint()))
    }

    /// Refuses if all masters of a bootstrapped cluster are lost, because new masters would start with no
    /// data.
    pub(super) fn refuse_without_masters(&self, lock: Option<&Lock>) -> Result<(), Error> {
        let bootstrapped = lock.is_some() && self.desired.is_bootstrapped();
        let desired = self.desired.adjusted_to(&self.observed);
        if !bootstrapped || all_masters_lost(&desired, &self.observed) != Ok(true) {
            return Ok(());
        }
        let text = "all masters are lost, and with them the data of the quorum store";
        Err(Error::refused(text)
            .hint(
                "run `castrum restore` to create new masters from a backup; `castrum backup list` shows \
                 the available backups",
            )
            .hint("to start over without the data, run `castrum destroy` first"))
    }

    /// Refuses the command `verb` while a blueprint change that re-creates machines is pending.
    pub(super) fn refuse_machine_replacements(&self, verb: &str) -> Result<(), Error> {
        let Some(change) = self.machines.iter().find(|change| change.class == ChangeClass::Recreate) else {
            return Ok(());
        };
        let text =
            format!("a pending blueprint change would re-create the machines of group {}", change.group);
        Err(Error::refused(text).hint(format!(
            "run `castrum apply` first, or revert the change; `castrum {verb}` does not replace machines"
        )))
    }

    /// Refuses the command `verb` if its run would also create or delete a machine, which the user's approval
    /// does not cover.
    pub(super) fn refuse_scaling(&self, verb: &str) -> Result<(), Error> {
        let forecast = self.forecast()?;
        let steps = forecast.rounds.iter().flat_map(|round| &round.steps);
        let mut machines = steps.filter_map(|step| match &step.action {
            Action::Ensure(EnsureStep { path, create: true, .. }) => Some(("create", path)),
            Action::Remove { path } => Some(("delete", path)),
            _ => None,
        });
        let Some((action, path)) = machines.find(|(_, path)| path.kind == ResourceKind::Machine) else {
            return Ok(());
        };
        let text = format!("a pending change would {action} the machine of {}", path.name);
        Err(Error::refused(text).hint(format!(
            "run `castrum apply` first, or revert the change; `castrum {verb}` does not create or delete machines"
        )))
    }
}

/// Fails if any component change is classified as `Forbidden`, and lists each such difference.
pub(super) fn refuse_forbidden(changes: &[Change]) -> Result<(), Error> {
    let mut refusal = Error::refused("the plan contains a forbidden change");
    for change in changes {
        for difference in change.forbidden() {
            refusal.causes.push(format!("`{}`: {}", change.component, difference_sentence(difference)));
            refusal.hints.extend(difference.hint.clone());
        }
    }
    if refusal.causes.is_empty() { Ok(()) } else { Err(refusal) }
}

/// Refuses a plan that breaks an availability rule, such as keeping a quorum, in any of its rounds.
pub(super) fn refuse_violations(report: &DisruptionReport) -> Result<(), Error> {
    if report.is_safe() {
        return Ok(());
    }
    let mut refusal = Error::refused("the plan is refused because it would cause an avoidable disruption");
    for violation in &report.violations {
        refusal.causes.push(violation_sentence(violation));
        refusal.hints.push(violation.hint.clone());
    }
    Err(refusal)
}

/// Refuses irreversible changes that were discovered only after the user approved the plan. `approved` holds
/// the changes that the user saw.
pub(super) fn refuse_unapproved_irreversible(approved: &[Change], changes: &[Change]) -> Result<(), Error> {
    let approved: Vec<_> = irreversible_differences(approved).collect();
    let mut refusal =
        Error::refused("found an irreversible change that was not in the approved plan; nothing was changed");
    for (name, difference) in irreversible_differences(changes).filter(|found| !approved.contains(found)) {
        refusal.causes.push(format!("`{name}`: {}", difference_sentence(difference)));
        refusal.hints.push(format!(
            "run `castrum upgrade {name}`, which shows the change first and creates a backup where possible"
        ));
    }
    if refusal.causes.is_empty() { Ok(()) } else { Err(refusal) }
}

/// The differences in `changes` that cannot be undone, each with its component.
pub(super) fn irreversible_differences(
    changes: &[Change],
) -> impl Iterator<Item = (&ComponentName, &Difference)> {
    changes
        .iter()
        .flat_map(|change| change.differences.iter().map(|difference| (&change.component, difference)))
        .filter(|(_, difference)| difference.reversibility == Reversibility::Irreversible)
}

/// Refuses if machines exist but the keyring is missing, because they would not trust a new keyring.
pub(super) fn refuse_without_keyring(context: &Context, observed: &Observed) -> Result<(), Error> {
    match without_keyring(context, observed)? {
        Some((text, hint)) => Err(Error::refused(text).hint(hint)),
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

/// Returns a message and a hint if the cluster has machines but no keyring.
fn without_keyring(context: &Context, observed: &Observed) -> Result<Option<(String, String)>, Error> {
    if context.has_keyring()? || !observed.resources.values().any(|resource| resource.machine.is_some()) {
        return Ok(None);
    }
    let keyring = storage_of(&context.project)?;
    let text = format!("the cluster has machines, but its keyring `{}` is missing", keyring.path().display());
    let blueprint = context.project.blueprint_path().display();
    Ok(Some((text, format!("restore the keyring, or create a new one with `castrum recover {blueprint}`"))))
}

/// Refuses a plan with a release that cannot be deployed safely.
pub(super) fn refuse_conflicts(plan: &castrum_planner::software::SoftwarePlan) -> Result<(), Error> {
    plan.conflicts
        .first()
        .map_or(Ok(()), |conflict| Err(Error::refused(conflict.to_string()).hint(conflict.hint())))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn existing_network_may_only_gain_subnets() {
        let applied = json!({ "id": "net", "subnets": ["a"] });
        for (declared, is_allowed) in [
            (json!({ "id": "net", "subnets": ["b", "a"], "publicSubnets": ["c"] }), true),
            (json!({ "id": "net", "subnets": ["b"] }), false),
            (json!({ "id": "other", "subnets": ["a"] }), false),
            (Value::Null, false),
        ] {
            assert_eq!(extends(&declared, &applied), is_allowed, "{declared}");
        }
        assert!(!extends(&applied, &Value::Null));
    }
}
