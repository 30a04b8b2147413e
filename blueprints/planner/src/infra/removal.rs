//! Removes resources that are no longer declared: machines once nothing depends on them, then the resources they used.

use std::collections::BTreeMap;

use castrum_model::names::{ComponentName, NodeName, ResourceKind, ResourcePath, Role, SiteName};
use castrum_model::resource::ObservedResource;

use super::removal_wait;
use super::resources::{SITE_WIDE_KINDS, ensure_id, unobserved_reason};
use crate::cluster::members;
use crate::desired::Desired;
use crate::draft::Draft;
use crate::observed::DecommissionStage;
use crate::plan::{Action, FailureArea, FailureReason, StepId, StepReason, Subject, WaitReason};

/// Deletes undeclared resources, and returns the machines whose nodes must be decommissioned first. A
/// master's machine is kept until the master has been removed as a member.
pub(crate) fn plan<'a>(draft: &mut Draft<'a>) -> Vec<&'a ResourcePath> {
    let desired = draft.desired;
    let observed = draft.observed;
    let users = users(draft);

    let mut to_decommission = Vec::new();
    for path in observed.resources.keys().filter(|path| !desired.resources.contains_key(*path)) {
        if let Some(name) = member(draft, path) {
            await_member_removal(draft, path, &name);
        } else if was_master(draft, path) && !members::has_all_member_lists(desired) {
            let reason = FailureReason::UndeclaredMaster;
            draft.stall(removal_wait(draft, path, WaitReason::Declaration, &reason.to_string()));
            let subject = Subject::Resource { path: path.clone() };
            draft.add_failure(subject, reason, observed.taken_at, FailureArea::Safety);
        } else if SITE_WIDE_KINDS.contains(&path.kind)
            && !is_superseded_image(desired, path)
            && observed.machine_paths().any(|machine| machine.site == path.site)
        {
            // Do nothing yet: the image and the network are deleted after the site's last machine.
        } else if path.kind != ResourceKind::Machine
            && let Some(message) =
                unobserved_reason(draft, &ResourcePath { kind: ResourceKind::Machine, ..path.clone() })
        {
            // Refuse to delete the resource: machines that could not be listed may still use it.
            fail_removal(draft, path, FailureReason::MachinesUnobserved { message });
        } else if path.kind == ResourceKind::Leftover {
            remove(draft, path, StepReason::MachineGone);
        } else if let Some(user) = users.get(&path.site).filter(|user| user.kind > path.kind) {
            wait_for_user(draft, path, user);
        } else if needs_no_decommission(draft, path) {
            remove(draft, path, StepReason::Undeclared);
        } else {
            to_decommission.push(path);
        }
    }

    let is_former = |site: &SiteName| !desired.resources.keys().any(|path| path.site == *site);
    let unobserved: BTreeMap<_, _> =
        observed.unobserved.iter().map(|entry| (&entry.site, &entry.reason)).collect();
    for (site, reason) in unobserved.into_iter().filter(|(site, _)| is_former(site)) {
        let reason = FailureReason::FormerSiteUnobserved { site: site.clone(), message: reason.clone() };
        let subject = Subject::Site { site: site.clone() };
        draft.add_failure(subject, reason, observed.taken_at, FailureArea::Infrastructure);
    }
    to_decommission
}

/// Plans the deletion of `path` without checking for dependents. Records a failure if it has no ID.
pub(crate) fn remove(draft: &mut Draft<'_>, path: &ResourcePath, reason: StepReason) {
    if draft.observed.resources[path].id.is_empty() {
        fail_removal(draft, path, FailureReason::MissingId);
    } else {
        draft.step(Action::Remove { path: path.clone() }, reason);
    }
}

fn fail_removal(draft: &mut Draft<'_>, path: &ResourcePath, reason: FailureReason) {
    let subject = StepId::Remove { path: path.clone() }.into();
    draft.add_failure(subject, reason, draft.observed.taken_at, FailureArea::Infrastructure);
}

/// The machine's node, if it is a member or is being added as one.
fn member(draft: &Draft<'_>, path: &ResourcePath) -> Option<NodeName> {
    if !members::has_all_member_lists(draft.desired) {
        return None;
    }

    let name = path.node()?;
    // If another machine has taken the node's name, that one is the member and this one may be deleted.
    let taken_over = has_replacement(draft.desired, path);
    let free = taken_over || members::is_safe_to_delete(draft.desired, &name);
    (!free).then_some(name)
}

pub(crate) fn await_member_removal(draft: &mut Draft<'_>, path: &ResourcePath, name: &NodeName) {
    let waits_for = WaitReason::MemberRemoval { node: name.clone() };
    // This wait never keeps the run going by itself: the membership pass adds one that does, if it can.
    draft.stall(removal_wait(draft, path, waits_for, "the node is still a member"));
}

fn wait_for_user(draft: &mut Draft<'_>, path: &ResourcePath, user: &ResourcePath) {
    let has_failed = [ensure_id(user), StepId::Remove { path: user.clone() }]
        .iter()
        .any(|id| draft.has_failed_permanently(id));
    // If `user` is a member's machine, only the membership pass's own wait may keep the run going.
    let can_progress = !has_failed && member(draft, user).is_none();
    let waits_for = WaitReason::ResourceUser { path: user.clone() };
    let wait = removal_wait(draft, path, waits_for, "that resource is not in its desired state yet");
    draft.wait_or_stall(wait, can_progress);
}

/// Infers from the node's components whether it was a master: some components run only on masters.
pub(crate) fn was_master(draft: &Draft<'_>, path: &ResourcePath) -> bool {
    let heartbeat = path.node().and_then(|node| draft.observed.heartbeat(&node));
    let renderer = &draft.desired.renderer;
    let only_masters = |name: &ComponentName| {
        renderer.names().any(|known| known == name) && renderer.roles(name).iter().eq([&Role::Master])
    };
    heartbeat.is_some_and(|heartbeat| heartbeat.status.components.keys().any(only_masters))
}

/// For each site, the last resource in creation order that is undeclared or not in its desired state yet. That
/// resource may still use undeclared resources of earlier kinds, so their deletion waits for it.
fn users<'a>(draft: &Draft<'a>) -> BTreeMap<&'a SiteName, &'a ResourcePath> {
    let desired = draft.desired;
    let observed = draft.observed;
    let surplus = observed.resources.keys().filter(|path| !desired.resources.contains_key(*path));
    let mut users: BTreeMap<&SiteName, &ResourcePath> = surplus.map(|path| (&path.site, path)).collect();
    if users.is_empty() {
        return users;
    }
    for (path, spec) in desired.resources.iter() {
        let is_converged = |observation: &ObservedResource| {
            observation.ready && observation.spec.as_ref().is_none_or(|digest| *digest == spec.digest())
        };
        if desired.is_replaced(path) || !observed.resources.get(path).is_some_and(is_converged) {
            let last = users.entry(&path.site).or_insert(path);
            *last = (*last).max(path);
        }
    }
    users
}

/// Whether `path` is an image and its site declares another one. Such an image waits only until no machine is outdated.
fn is_superseded_image(desired: &Desired, path: &ResourcePath) -> bool {
    let is_image = |other: &ResourcePath| other.site == path.site && other.kind == ResourceKind::Image;
    is_image(path) && desired.resources.keys().any(is_image)
}

/// Whether the node with this machine's name now has a different machine, in another site.
fn has_replacement(desired: &Desired, path: &ResourcePath) -> bool {
    desired.nodes.get(path.name.as_str()).is_some_and(|node| node.machine != *path)
}

/// Whether an undeclared resource can be deleted without decommissioning a node first.
fn needs_no_decommission(draft: &Draft<'_>, path: &ResourcePath) -> bool {
    let machine = path.kind == ResourceKind::Machine && !has_replacement(draft.desired, path);
    let gone = draft.observed.decommissioning.get(path.name.as_str()) == Some(&DecommissionStage::Removed);
    !machine || gone || !is_registering_nodes(draft)
}

/// Whether nodes may be registered in a component that can drain them. Such a component
/// counts unless every master reports that it is not installed yet.
pub(crate) fn is_registering_nodes(draft: &Draft<'_>) -> bool {
    let renderer = &draft.desired.renderer;
    renderer.names().filter(|name| renderer.has_availability(name)).any(|name| {
        let mut heartbeats = draft.masters().map(|(master, _)| draft.observed.heartbeat(master));
        heartbeats
            .any(|heartbeat| heartbeat.is_none_or(|heartbeat| heartbeat.status.components.contains_key(name)))
    })
}
