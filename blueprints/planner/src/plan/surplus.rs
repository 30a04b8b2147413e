//! What exists and shall not: machines go once nothing depends on them, and what they use after them.

use std::collections::BTreeMap;

use castrum_model::names::{NodeName, ResourceKind, ResourcePath, Role, SiteName};
use castrum_model::planted;
use castrum_model::resource::ResourceSeen;

use super::destroy::NAMELESS;
use super::draft::{Draft, Wait};
use super::leaving::is_unknown;
use super::resources::{FOUNDATIONS, blind, ensure_id};
use super::{Action, Area, Gate, charters};

/// Removes what is not declared any more, and returns the machines whose nodes are to be seen off first. Masters are never removed
/// as a side effect: quorum is not risked.
pub(super) fn plan<'a>(draft: &mut Draft<'a>) -> Vec<&'a ResourcePath> {
    let (desired, observed) = (draft.desired, draft.observed);
    let users = users(draft);
    let mut leave = Vec::new();
    for path in observed.resources.keys().filter(|path| !desired.resources.contains_key(*path)) {
        if let Some(name) = member(draft, path) {
            await_farewell(draft, path, &name);
        } else if was_master(draft, path) && !charters::are_pinned(desired) {
            keep_master(draft, path);
        } else if FOUNDATIONS.contains(&path.kind) && machines_in_site(draft, path) {
            // They go with the last machine.
        } else if path.kind != ResourceKind::Machine
            && let Some(reason) = machines_hidden(draft, path)
        {
            draft.debt(format!("remove {path}"), reason, observed.taken_at, Area::Infrastructure);
        } else if let Some(user) = users.get(&path.site).filter(|user| user.kind > path.kind) {
            wait_for_user(draft, path, user);
        } else if is_unknown(draft, path) {
            remove(draft, path, NOT_DECLARED);
        } else {
            leave.push(path);
        }
    }
    for (site, reason) in hidden(draft) {
        let reason = format!(
            "it is declared no more, may hold something still, and could not be looked at: {reason}; if it is gone for good: `castrum \
             forget {site}`"
        );
        draft.debt(format!("site {site}"), reason, observed.taken_at, Area::Infrastructure);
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

/// Why something goes for good.
pub(super) const NOT_DECLARED: &str = "is not declared any more";

/// Removes what nothing depends on any more.
pub(super) fn remove(draft: &mut Draft<'_>, path: &ResourcePath, why: &str) {
    let id = format!("remove {path}");
    if draft.observed.resources[path].id.is_empty() {
        draft.debt(id, NAMELESS.to_owned(), draft.observed.taken_at, Area::Infrastructure);
    } else {
        draft.step(id, Action::Remove { path: path.clone() }, why);
    }
}

/// The node on a machine, if it is a member of something, or others come to the cluster through it.
fn member(draft: &Draft<'_>, path: &ResourcePath) -> Option<NodeName> {
    let machine = path.kind == ResourceKind::Machine && charters::are_pinned(draft.desired);
    let name = machine.then(|| path.name.parse::<NodeName>().ok()).flatten()?;
    // Where another machine has the name, that one is the member.
    let taken_over = draft.desired.nodes.get(&name).is_some_and(|node| node.machine != *path);
    let free = taken_over || charters::may_vanish(draft.desired, &name) || planted!(MemberRemoved);
    (!free).then_some(name)
}

pub(super) fn await_farewell(draft: &mut Draft<'_>, path: &ResourcePath, name: &NodeName) {
    // Whether that may come is said by what its members wait for.
    draft.blocked_by_debt(Wait {
        subject: format!("remove {path}"),
        waits_for: format!("{name} to be expelled from all that it is a member of"),
        gate: Gate::Turn,
        last_seen: "it is a member still".to_owned(),
        since: draft.observed.taken_at,
        node: None,
    });
}

fn keep_master(draft: &mut Draft<'_>, path: &ResourcePath) {
    let since = draft.observed.taken_at;
    let reason =
        "it is a master that the blueprint no longer declares; removing masters is refused".to_owned();
    draft.debt(path.to_string(), reason.clone(), since, Area::Safety);
    draft.blocked_by_debt(Wait {
        subject: format!("remove {path}"),
        waits_for: "the blueprint to declare it again".to_owned(),
        gate: Gate::Blueprint,
        last_seen: reason,
        since,
        node: None,
    });
}

fn wait_for_user(draft: &mut Draft<'_>, path: &ResourcePath, user: &ResourcePath) {
    let given_up = [ensure_id(user), format!("remove {user}")].iter().any(|id| draft.has_given_up(id));
    // Whether a member goes is said by what its members wait for.
    let hope = !given_up && member(draft, user).is_none();
    let wait = Wait {
        subject: format!("remove {path}"),
        waits_for: format!("`{user}`, which may still use it"),
        gate: Gate::Resource { path: user.clone() },
        last_seen: "it is not as wanted yet".to_owned(),
        since: draft.observed.taken_at,
        node: None,
    };
    draft.wait_in_hope(wait, hope);
}

/// A node carries its role in its components: only masters hold a quorum component.
pub(super) fn was_master(draft: &Draft<'_>, path: &ResourcePath) -> bool {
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
fn machines_hidden(draft: &Draft<'_>, path: &ResourcePath) -> Option<String> {
    let machine = ResourcePath { kind: ResourceKind::Machine, ..path.clone() };
    let reason = blind(draft, &machine)?;
    Some(format!("a machine may still use it, and those could not be looked at: {reason}"))
}

fn machines_in_site(draft: &Draft<'_>, path: &ResourcePath) -> bool {
    let in_site = |other: &&ResourcePath| other.site == path.site && other.kind == ResourceKind::Machine;
    draft.observed.resources.keys().any(|other| in_site(&other))
}
