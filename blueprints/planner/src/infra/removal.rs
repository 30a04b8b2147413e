//! Removes resources that are no longer declared: machines once nothing depends on them, then the resources they used.

use std::collections::BTreeMap;

use castrum_model::names::{NodeName, ResourceKind, ResourcePath, Role, SiteName};
use castrum_model::resource::ObservedResource;

use super::resources::{SITE_WIDE_KINDS, ensure_id, unobserved_reason};
use crate::cluster::members;
use crate::desired::Desired;
use crate::draft::{Draft, Wait};
use crate::observed::DecommissionStage;
use crate::plan::{Action, FailureArea, FailureReason, StepId, StepReason, Subject, WaitReason};

/// Deletes undeclared resources, and returns the machines whose nodes must be decommissioned first. A master
/// is never deleted as a side effect, because that would risk the quorum.
pub(crate) fn plan<'a>(draft: &mut Draft<'a>) -> Vec<&'a ResourcePath> {
    let (desired, observed) = (draft.desired, draft.observed);
    let users = users(draft);
    let mut to_decommission = Vec::new();
    for path in observed.resources.keys().filter(|path| !desired.resources.contains_key(*path)) {
        if let Some(name) = member(draft, path) {
            await_member_removal(draft, path, &name);
        } else if was_master(draft, path) && !members::has_all_member_lists(desired) {
            keep_master(draft, path);
        } else if SITE_WIDE_KINDS.contains(&path.kind) && machines_in_site(draft, path) {
            // The image and the network are deleted after the site's last machine.
        } else if path.kind != ResourceKind::Machine
            && let Some(reason) = unobserved_machines(draft, path)
        {
            draft.add_failure(
                StepId::Remove { path: path.clone() }.into(),
                reason,
                observed.taken_at,
                FailureArea::Infrastructure,
            );
        } else if let Some(user) = users.get(&path.site).filter(|user| user.kind > path.kind) {
            wait_for_user(draft, path, user);
        } else if needs_no_decommission(draft, path) {
            remove(draft, path, StepReason::Undeclared);
        } else {
            to_decommission.push(path);
        }
    }
    for (site, reason) in unobserved_former_sites(draft) {
        let reason = FailureReason::FormerSiteUnobserved { site: site.clone(), message: reason.to_owned() };
        draft.add_failure(
            Subject::Site { site: site.clone() },
            reason,
            observed.taken_at,
            FailureArea::Infrastructure,
        );
    }
    to_decommission
}

/// The sites that have no desired resources left and could not be observed.
fn unobserved_former_sites<'a>(draft: &Draft<'a>) -> BTreeMap<&'a SiteName, &'a str> {
    let desired = draft.desired;
    let is_former = |site: &SiteName| !desired.resources.keys().any(|path| path.site == *site);
    let unobserved = draft.observed.unobserved.iter().filter(|unobserved| is_former(&unobserved.site));
    unobserved.map(|unobserved| (&unobserved.site, unobserved.reason.as_str())).collect()
}

/// Deletes a resource that nothing depends on.
pub(crate) fn remove(draft: &mut Draft<'_>, path: &ResourcePath, reason: StepReason) {
    if draft.observed.resources[path].id.is_empty() {
        let subject = StepId::Remove { path: path.clone() }.into();
        draft.add_failure(
            subject,
            FailureReason::MissingId,
            draft.observed.taken_at,
            FailureArea::Infrastructure,
        );
    } else {
        draft.step(Action::Remove { path: path.clone() }, reason);
    }
}

/// The machine's node, if it is a member or a bootstrap node.
fn member(draft: &Draft<'_>, path: &ResourcePath) -> Option<NodeName> {
    let name = path.node().filter(|_| members::has_all_member_lists(draft.desired))?;
    // If another machine has the node's name, that machine is the member.
    let taken_over = draft.desired.nodes.get(&name).is_some_and(|node| node.machine != *path);
    let free = taken_over || members::is_safe_to_delete(draft.desired, &name);
    (!free).then_some(name)
}

pub(crate) fn await_member_removal(draft: &mut Draft<'_>, path: &ResourcePath, name: &NodeName) {
    // The membership pass records its own wait if the removal can progress.
    draft.stall(Wait {
        subject: StepId::Remove { path: path.clone() }.into(),
        waits_for: WaitReason::MemberRemoval { node: name.clone() },
        last_seen: "the node is still a member".to_owned(),
        since: draft.observed.taken_at,
        node: None,
    });
}

fn keep_master(draft: &mut Draft<'_>, path: &ResourcePath) {
    let since = draft.observed.taken_at;
    let reason = FailureReason::UndeclaredMaster;
    draft.add_failure(Subject::Resource { path: path.clone() }, reason.clone(), since, FailureArea::Safety);
    draft.stall(Wait {
        subject: StepId::Remove { path: path.clone() }.into(),
        waits_for: WaitReason::Declaration,
        last_seen: reason.to_string(),
        since,
        node: None,
    });
}

fn wait_for_user(draft: &mut Draft<'_>, path: &ResourcePath, user: &ResourcePath) {
    let has_failed = [ensure_id(user), StepId::Remove { path: user.clone() }]
        .iter()
        .any(|id| draft.has_failed_permanently(id));
    // The membership pass decides whether a member can be removed.
    let can_progress = !has_failed && member(draft, user).is_none();
    let wait = Wait {
        subject: StepId::Remove { path: path.clone() }.into(),
        waits_for: WaitReason::ResourceUser { path: user.clone() },
        last_seen: "that resource is not in its desired state yet".to_owned(),
        since: draft.observed.taken_at,
        node: None,
    };
    draft.wait_or_stall(wait, can_progress);
}

/// Infers from the node's components whether it was a master: some components run only on masters.
pub(crate) fn was_master(draft: &Draft<'_>, path: &ResourcePath) -> bool {
    let heartbeat = path
        .name
        .parse::<NodeName>()
        .ok()
        .and_then(|node| draft.observed.nodes.get(&node)?.heartbeat.as_ref());
    let renderer = &draft.desired.renderer;
    let only_masters = |name: &castrum_model::names::ComponentName| {
        renderer.names().any(|known| known == name)
            && renderer.roles(name).len() == 1
            && renderer.roles(name).contains(&Role::Master)
    };
    path.kind == ResourceKind::Machine
        && heartbeat.is_some_and(|heartbeat| heartbeat.status.components.keys().any(only_masters))
}

/// For each site, the resource of the last kind that may still use undeclared resources of earlier kinds. It
/// is either undeclared too, or not in its desired state yet.
fn users<'a>(draft: &Draft<'a>) -> BTreeMap<&'a SiteName, &'a ResourcePath> {
    let (desired, observed) = (draft.desired, draft.observed);
    let surplus = observed.resources.keys().filter(|path| !desired.resources.contains_key(*path));
    let mut users: BTreeMap<&SiteName, &ResourcePath> = surplus.map(|path| (&path.site, path)).collect();
    if users.is_empty() {
        return users;
    }
    for (path, spec) in desired.resources.iter() {
        let is_converged = |observation: &ObservedResource| {
            observation.ready && observation.spec.as_ref().is_none_or(|digest| *digest == spec.digest())
        };
        if desired.is_replaced(path)
            || observed.resources.get(path).is_none_or(|observation| !is_converged(observation))
        {
            let last = users.entry(&path.site).or_insert(path);
            *last = (*last).max(path);
        }
    }
    users
}

/// The failure if the site's machines could not be observed, since they may still use the resource.
fn unobserved_machines(draft: &Draft<'_>, path: &ResourcePath) -> Option<FailureReason> {
    let machine = ResourcePath { kind: ResourceKind::Machine, ..path.clone() };
    unobserved_reason(draft, &machine).map(|message| FailureReason::MachinesUnobserved { message })
}

fn machines_in_site(draft: &Draft<'_>, path: &ResourcePath) -> bool {
    let in_site = |other: &&ResourcePath| other.site == path.site && other.kind == ResourceKind::Machine;
    draft.observed.resources.keys().any(|other| in_site(&other))
}

/// Whether another machine now has the node's name, and so has replaced this one in the cluster.
fn has_replacement(desired: &Desired, path: &ResourcePath) -> bool {
    desired.nodes.get(path.name.as_str()).is_some_and(|node| node.machine != *path)
}

/// Whether an undeclared resource can be deleted without decommissioning a node first.
fn needs_no_decommission(draft: &Draft<'_>, path: &ResourcePath) -> bool {
    let machine = path.kind == ResourceKind::Machine && !has_replacement(draft.desired, path);
    let gone = draft.observed.decommissioning.get(path.name.as_str()) == Some(&DecommissionStage::Removed);
    !machine || gone || draft.desired.state.bootstrap_nodes().is_empty()
}
