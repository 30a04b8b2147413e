//! Safety checks that refuse an operation before it changes anything.

use std::collections::BTreeSet;
use std::net::IpAddr;

use castrum_config::blueprint::{Blueprint, CommonSettings};
use castrum_config::document::Document;
use castrum_config::overlaps::{address_conflict, virtual_addresses};
use castrum_config::stack::{ChangeClass, Reversibility};
use castrum_model::names::{ComponentName, NodeName, ResourceKind};
use castrum_model::resource::ListedHost;
use castrum_planner::backup::{all_masters_lost, quorum_loss};
use castrum_planner::change::{Change, Difference, ShrunkVolume, shrunk_volume};
use castrum_planner::membership::masters_to_pin;
use castrum_planner::observed::Observed;
use castrum_planner::record::{ClusterRecord, declared_hosts};
use castrum_planner::safety::DisruptionReport;
use castrum_project::error::{Error, ErrorClass};
use castrum_project::platform::PlatformSpec;
use castrum_project::problems::refuse_problems;
use castrum_state::keyring::storage_of;
use castrum_state::store::{Project, ProjectError};

use crate::access::preview::Preview;
use crate::access::state_copy::{stale_state, state_of_running_cluster};
use crate::finding::PlanFinding;
use crate::notifier::Notifier;
use crate::text::{difference_sentence, violation_sentence};

const IMAGE: &str = "image";

/// Refuses a renamed Node, a shrunk volume, a changed `cidr` of an existing network, and a changed pinned `image`.
pub(crate) fn refuse_fixed_settings(
    blueprint: &Blueprint,
    record: Option<&ClusterRecord>,
    preview: &Preview,
) -> Result<(), Error> {
    let Some(record) = record else { return Ok(()) };
    refuse_renamed_nodes(blueprint, record, &preview.observed)?;
    if let Some(ShrunkVolume { path, from_gib, to_gib }) =
        shrunk_volume(record.state.applied_machines(), &preview.desired, &preview.observed)
    {
        let text = format!("the volume `{path}` has {from_gib} GiB and cannot shrink to {to_gib} GiB");
        return Err(Error::refused(text)
                .hint("restore the size in `disks`, or declare a new group with the smaller disk and move the data there"));
    }

    for (name, site) in &blueprint.sites {
        let Some(pinned) = record.pins.sites.get(name) else { continue };
        let cidr_changed = CommonSettings::read(&pinned.settings).cidr != site.common_settings().cidr;
        let mut resources = preview.observed.resources.keys();
        if cidr_changed && resources.any(|path| path.site == *name && path.kind == ResourceKind::Network) {
            let text = format!(
                "`sites.{name}.settings.cidr` has changed, but an existing network keeps its address range"
            );
            return Err(Error::refused(text).hint(
                "revert the setting, or declare a second site with the new range and move the groups there",
            ));
        }

        let pins_image = preview.sites.0.get(name).is_some_and(|provider| provider.images().is_some());
        if pinned.settings.get(IMAGE) != site.settings.get(IMAGE)
            && pins_image
            && let Some((_, image)) = record.pins.images.iter().find(|(key, _)| key.site == *name)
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

/// Refuses another `nodeName` for an installed host, and one that another host's Node still has.
fn refuse_renamed_nodes(
    blueprint: &Blueprint,
    record: &ClusterRecord,
    observed: &Observed,
) -> Result<(), Error> {
    let installed: Vec<_> = observed
        .machine_paths()
        .map(|path| (path, path.node().and_then(|node| record.pins.host(&node))))
        .collect();

    for (path, host) in
        blueprint.sites.keys().flat_map(|site| declared_hosts(blueprint, &record.pins.sites, site))
    {
        let wanted = host.node_name().unwrap_or(&path.name);
        for &(other, pinned) in &installed {
            let node = &other.name;
            let current = pinned.and_then(ListedHost::node_name).unwrap_or(node);
            let is_same_node = *node == path.name;

            if is_same_node && pinned.is_some() && current != wanted {
                return Err(Error::refused(format!("the Node of {node} cannot be renamed from `{current}` to `{wanted}`"))
                    .hint("revert `nodeName`; or remove the host and run `castrum apply`, which moves its volumes, and then add it again"));
            }
            // A host that moves to another group is released before it is installed again.
            if !is_same_node && current == wanted && !pinned.is_some_and(|pinned| pinned.is_same_host(&host))
            {
                return Err(Error::refused(format!("`{wanted}` is still the name of the Node of {node}"))
                    .hint("choose another `nodeName`, or remove that node in an `apply` of its own first"));
            }
        }
    }
    Ok(())
}

/// Copies each site's `image` setting to the lock file, so that `refuse_fixed_settings` accepts it. Only for commands that
/// pin images.
pub(crate) fn accept_image_settings(blueprint: &Blueprint, record: &mut ClusterRecord) {
    for (name, site) in &blueprint.sites {
        let Some(pinned) = record.pins.sites.get_mut(name) else { continue };
        pinned.settings.remove(IMAGE);
        pinned.settings.extend(site.settings.get(IMAGE).map(|value| (IMAGE.to_owned(), value.clone())));
    }
}

impl Preview {
    /// Refuses to plan with missing or stale state, which would forget members, cordons and operations in progress.
    pub(crate) fn refuse_outdated_state(&self, project: &Project) -> Result<(), Error> {
        let path = project.state_path();
        if state_of_running_cluster(project)?.is_none() {
            if self.observed.resources.values().any(|resource| resource.machine.is_some()) {
                return Err(ProjectError::MissingState { path }.into());
            }
            if let Some(unobserved) = self.observed.unobserved.first()
                && project.read_state()?.is_none()
            {
                return Err(Error::unreachable_site(format!(
                    "`{}` is missing, and the cluster may exist in the site `{}`: {}",
                    path.display(),
                    unobserved.site,
                    unobserved.reason
                )));
            }
        }
        if self.newer_state.is_some() {
            return Err(stale_state(project));
        }
        Ok(())
    }

    /// Whether the cluster has formed, but no master answered, so that the state could not be compared with their copy.
    pub(crate) fn has_unverified_state(&self) -> bool {
        !self.desired.state.members().is_empty()
            && self.desired.masters().all(|(name, _)| self.observed.heartbeat(name).is_none())
    }

    /// Returns the masters to pin in the lock file. Fails if the existing masters cannot be changed into the
    /// declared ones.
    pub(crate) fn masters(&self, record: Option<&ClusterRecord>) -> Result<BTreeSet<NodeName>, Error> {
        let pinned = record.map_or_default(|record| record.state.masters().clone());
        masters_to_pin(&pinned, &self.desired, &self.observed)
            .map_err(|error| Error::from_error(ErrorClass::Refused, &error).hint(error.hint()))
    }

    /// Refuses if all masters of a bootstrapped cluster are lost, because new masters would start with no
    /// data.
    pub(crate) fn refuse_without_masters(&self, record: Option<&ClusterRecord>) -> Result<(), Error> {
        let bootstrapped = record.is_some() && self.desired.is_bootstrapped();
        let desired = self.desired.adjusted_to(&self.observed);
        if !bootstrapped || all_masters_lost(&desired, &self.observed) != Ok(true) {
            return Ok(());
        }
        let text = "all masters are lost, and with them the data of the quorum store";
        Err(Error::refused(text)
            .hint(
                "run `castrum backup restore --all` to rebuild the cluster; `castrum backup list` shows \
                 the available backups",
            )
            .hint("to start over without the data, run `castrum destroy` first"))
    }

    /// Refuses if `store` has lost its quorum to new addresses. No rollout repairs that, and one would keep the cluster
    /// from returning by itself with the old addresses.
    pub(crate) fn refuse_moved_masters(&self, store: &ComponentName) -> Result<(), Error> {
        let loss = quorum_loss(store, &BTreeSet::new(), &self.desired, &self.observed, self.clock.now());
        if !loss.is_ok_and(|loss| loss.is_due_to_new_addresses()) {
            return Ok(());
        }

        Err(Error::refused(format!("{store} has no quorum, because the addresses of its masters have changed"))
            .hint("give them the old addresses, which `castrum status` shows, or run `castrum etcd recover` to keep the new ones"))
    }

    /// Refuses the command `verb` while a blueprint change that re-creates machines is pending.
    pub(crate) fn refuse_machine_replacements(&self, verb: &str) -> Result<(), Error> {
        let Some(change) = self.machines.iter().find(|change| change.class == ChangeClass::Recreate) else {
            return Ok(());
        };
        let text =
            format!("a pending blueprint change would re-create the machines of group {}", change.group);
        Err(Error::refused(text).hint(format!(
            "run `castrum apply` first, or revert the change; `castrum {verb}` does not replace machines"
        )))
    }
}

/// Fails if any component change is classified as `Forbidden`, and lists each such difference.
pub(crate) fn refuse_forbidden(changes: &[Change]) -> Result<(), Error> {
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
pub(crate) fn refuse_violations(report: &DisruptionReport) -> Result<(), Error> {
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
pub(crate) fn refuse_unapproved_irreversible(approved: &[Change], changes: &[Change]) -> Result<(), Error> {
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
pub(crate) fn irreversible_differences(
    changes: &[Change],
) -> impl Iterator<Item = (&ComponentName, &Difference)> {
    changes
        .iter()
        .flat_map(|change| change.differences.iter().map(|difference| (&change.component, difference)))
        .filter(|(_, difference)| difference.reversibility == Reversibility::Irreversible)
}

/// Refuses if machines exist but the keyring is missing, because they would not trust a new keyring.
pub(crate) fn refuse_without_keyring(project: &Project, observed: &Observed) -> Result<(), Error> {
    if project.has_keyring()? || !observed.resources.values().any(|resource| resource.machine.is_some()) {
        return Ok(());
    }

    let keyring = storage_of(project)?;
    let text = format!("the cluster has machines, but its keyring `{}` is missing", keyring.path().display());
    let blueprint = project.blueprint_path().display();
    Err(Error::refused(text).hint(format!(
        "run `castrum state recover -f {blueprint}`, which fetches it from the backup store or creates a new one"
    )))
}

/// Warns if the cluster's keyring is missing, or if its state is missing or stale.
pub fn warn_about_state(project: &Project, notifier: &dyn Notifier, preview: &Preview) -> Result<(), Error> {
    let warn = |Error { message, hints, .. }| notifier.show(&[PlanFinding::UnusableState { message, hints }]);
    match refuse_without_keyring(project, &preview.observed) {
        Err(error) if error.class == ErrorClass::Refused => warn(error),
        // The same command restores the state too, so a missing keyring needs no second warning.
        Ok(()) => preview.refuse_outdated_state(project).unwrap_or_else(warn),
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Refuses a plan with a release that cannot be deployed safely.
pub(crate) fn refuse_conflicts(plan: &castrum_planner::software::SoftwarePlan) -> Result<(), Error> {
    plan.conflicts
        .first()
        .map_or(Ok(()), |conflict| Err(Error::refused(conflict.to_string()).hint(conflict.hint())))
}

/// Rejects container ranges and virtual addresses that cover the observed address of a node, unless its machine is being
/// replaced.
pub(crate) fn refuse_overlaps(
    platform: PlatformSpec<'_>,
    document: &Document,
    preview: &Preview,
) -> Result<(), Error> {
    let Preview { desired, observed, .. } = preview;
    let retained = desired.nodes.iter().filter(|(name, _)| !desired.state.is_replaced(name));
    let addresses: Vec<(&NodeName, IpAddr)> =
        retained.filter_map(|(name, node)| Some((name, observed.machine(&node.machine)?.address?))).collect();

    let mut conflicts = Vec::new();
    for range in desired.container_ranges.iter() {
        let inside = addresses.iter().find(|(_, address)| range.contains(*address));
        conflicts.extend(inside.map(|(name, address)| address_conflict(range, name.as_str(), *address)));
    }
    for shared in virtual_addresses(platform.blueprint, platform.stack) {
        let owner = addresses.iter().find(|(_, address)| *address == shared.address);
        conflicts.extend(owner.map(|(name, _)| shared.conflict(&format!("belongs to the node {name}"))));
    }
    refuse_problems(document, &conflicts)
}
