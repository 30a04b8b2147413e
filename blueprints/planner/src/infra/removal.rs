//! Removes resources that are no longer declared: machines once nothing depends on them, then the resources they used.

use std::collections::BTreeMap;

use castrum_model::names::{NodeName, ResourceKind, ResourcePath, Role, SiteName};
use castrum_model::planted;
use castrum_model::resource::ResourceSeen;

use super::resources::{FOUNDATIONS, blind, ensure_id};
use crate::cluster::members;
use crate::desired::Desired;
use crate::draft::{Draft, Wait};
use crate::observed::Parting;
use crate::plan::{Action, Area, FailureReason, StepId, StepReason, Subject, WaitReason};

/// Removes what is not declared any more, and returns the machines whose nodes are to be seen off first. Masters are never removed
/// as a side effect: quorum is not risked.
pub(crate) fn plan<'a>(draft: &mut Draft<'a>) -> Vec<&'a ResourcePath> {
    let (desired, observed) = (draft.desired, draft.observed);
    let users = users(draft);
    let mut leave = Vec::new();
    for path in observed.resources.keys().filter(|path| !desired.resources.contains_key(*path)) {
        if let Some(name) = member(draft, path) {
            await_farewell(draft, path, &name);
        } else if was_master(draft, path) && !members::are_pinned(desired) {
            keep_master(draft, path);
        } else if FOUNDATIONS.contains(&path.kind) && machines_in_site(draft, path) {
            // They go with the last machine.
        } else if path.kind != ResourceKind::Machine
            && let Some(reason) = machines_hidden(draft, path)
        {
            draft.debt(
                StepId::Remove { path: path.clone() }.into(),
                reason,
                observed.taken_at,
                Area::Infrastructure,
            );
        } else if let Some(user) = users.get(&path.site).filter(|user| user.kind > path.kind) {
            wait_for_user(draft, path, user);
        } else if is_unknown(draft, path) {
            remove(draft, path, StepReason::Undeclared);
        } else {
            leave.push(path);
        }
    }
    for (site, reason) in hidden(draft) {
        let reason = FailureReason::FormerSiteUnobserved { site: site.clone(), message: reason.to_owned() };
        draft.debt(Subject::Site { site: site.clone() }, reason, observed.taken_at, Area::Infrastructure);
    }
    leave
}

/// The sites in which nothing is wanted any more, and that cannot be seen.
fn hidden<'a>(draft: &Draft<'a>) -> BTreeMap<&'a SiteName, &'a str> {
    let desired = draft.desired;
    let is_former = |site: &SiteName| !desired.resources.keys().any(|path| path.site == *site);
    let blind = draft.observed.blind.iter().filter(|blind| is_former(&blind.site));
    blind.map(|blind| (&blind.site, blind.reason.as_str())).collect()
}

/// Removes what nothing depends on any more.
pub(crate) fn remove(draft: &mut Draft<'_>, path: &ResourcePath, why: StepReason) {
    if draft.observed.resources[path].id.is_empty() {
        let subject = StepId::Remove { path: path.clone() }.into();
        draft.debt(subject, FailureReason::MissingId, draft.observed.taken_at, Area::Infrastructure);
    } else {
        draft.step(Action::Remove { path: path.clone() }, why);
    }
}

/// The node on a machine, if it is a member of something, or others come to the cluster through it.
fn member(draft: &Draft<'_>, path: &ResourcePath) -> Option<NodeName> {
    let name = path.node().filter(|_| members::are_pinned(draft.desired))?;
    // Where another machine has the name, that one is the member.
    let taken_over = draft.desired.nodes.get(&name).is_some_and(|node| node.machine != *path);
    let free = taken_over || members::may_vanish(draft.desired, &name) || planted!(MemberRemoved);
    (!free).then_some(name)
}

pub(crate) fn await_farewell(draft: &mut Draft<'_>, path: &ResourcePath, name: &NodeName) {
    // Whether that may come is said by what its members wait for.
    draft.blocked_by_debt(Wait {
        subject: StepId::Remove { path: path.clone() }.into(),
        waits_for: WaitReason::MemberRemoval { node: name.clone() },
        last_seen: "it is a member still".to_owned(),
        since: draft.observed.taken_at,
        node: None,
    });
}

fn keep_master(draft: &mut Draft<'_>, path: &ResourcePath) {
    let since = draft.observed.taken_at;
    let reason = FailureReason::UndeclaredMaster;
    draft.debt(Subject::Resource { path: path.clone() }, reason.clone(), since, Area::Safety);
    draft.blocked_by_debt(Wait {
        subject: StepId::Remove { path: path.clone() }.into(),
        waits_for: WaitReason::Declaration,
        last_seen: reason.to_string(),
        since,
        node: None,
    });
}

fn wait_for_user(draft: &mut Draft<'_>, path: &ResourcePath, user: &ResourcePath) {
    let given_up =
        [ensure_id(user), StepId::Remove { path: user.clone() }].iter().any(|id| draft.has_given_up(id));
    // Whether a member goes is said by what its members wait for.
    let hope = !given_up && member(draft, user).is_none();
    let wait = Wait {
        subject: StepId::Remove { path: path.clone() }.into(),
        waits_for: WaitReason::ResourceUser { path: user.clone() },
        last_seen: "it is not as wanted yet".to_owned(),
        since: draft.observed.taken_at,
        node: None,
    };
    draft.wait_in_hope(wait, hope);
}

/// A node carries its role in its components: only masters hold a quorum component.
pub(crate) fn was_master(draft: &Draft<'_>, path: &ResourcePath) -> bool {
    let heard =
        path.name.parse::<NodeName>().ok().and_then(|node| draft.observed.nodes.get(&node)?.heard.as_ref());
    let renderer = &draft.desired.renderer;
    let only_masters = |name: &castrum_model::names::ComponentName| {
        renderer.names().any(|known| known == name)
            && renderer.roles(name).len() == 1
            && renderer.roles(name).contains(&Role::Master)
    };
    path.kind == ResourceKind::Machine
        && heard.is_some_and(|heard| heard.status.components.keys().any(only_masters))
}

/// By site, what may still use things of earlier kinds that are not declared any more: what is to be removed before them,
/// and what is not as wanted yet. Of several, one of the last kind.
fn users<'a>(draft: &Draft<'a>) -> BTreeMap<&'a SiteName, &'a ResourcePath> {
    let (desired, observed) = (draft.desired, draft.observed);
    let surplus = observed.resources.keys().filter(|path| !desired.resources.contains_key(*path));
    let mut users: BTreeMap<&SiteName, &ResourcePath> = surplus.map(|path| (&path.site, path)).collect();
    if users.is_empty() {
        return users;
    }
    for (path, spec) in desired.resources.iter() {
        let alike =
            |seen: &ResourceSeen| seen.ready && seen.spec.as_ref().is_none_or(|made| *made == spec.digest());
        if desired.is_replaced(path) || observed.resources.get(path).is_none_or(|seen| !alike(seen)) {
            let last = users.entry(&path.site).or_insert(path);
            *last = (*last).max(path);
        }
    }
    users
}

/// Why it is not known which machines a site has, that may still use what else is there.
fn machines_hidden(draft: &Draft<'_>, path: &ResourcePath) -> Option<FailureReason> {
    let machine = ResourcePath { kind: ResourceKind::Machine, ..path.clone() };
    blind(draft, &machine).map(|message| FailureReason::MachinesUnobserved { message })
}

fn machines_in_site(draft: &Draft<'_>, path: &ResourcePath) -> bool {
    let in_site = |other: &&ResourcePath| other.site == path.site && other.kind == ResourceKind::Machine;
    draft.observed.resources.keys().any(|other| in_site(&other))
}

/// Whether another machine has the node's name by now: whoever joined under it took the place of the former.
fn has_successor(desired: &Desired, path: &ResourcePath) -> bool {
    desired.nodes.get(path.name.as_str()).is_some_and(|node| node.machine != *path)
}

/// Whether nobody misses a resource that is not declared any more.
fn is_unknown(draft: &Draft<'_>, path: &ResourcePath) -> bool {
    let machine = path.kind == ResourceKind::Machine && !has_successor(draft.desired, path);
    let gone = draft.observed.leaving.get(path.name.as_str()) == Some(&Parting::Gone);
    !machine || gone || draft.desired.state.bootstrap_nodes().is_empty()
}
