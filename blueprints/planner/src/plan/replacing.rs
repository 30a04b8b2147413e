//! Replacing: machines that are to go before others are made under the names of their nodes.
//!
//! ```text
//! masters, one at a time:     expelled ─▶ seen off ─▶ removed ─▶ made anew ─▶ admitted, with a vote ─▶ the next
//! then agents, some at once:  cordoned ─▶ drained ─▶ removed ─▶ made anew ─▶ well ─▶ the next
//! ```
//!
//! Whoever is replaced is away until its next machine is well, so its turn is that of a node which is changed: the first of a
//! group alone, then bounded batches, and enough public agents beside it.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{GroupName, NodeName, Role, Timestamp};
use castrum_model::planted;

use super::changes::{Prospects, Refusal, replacements};
use super::draft::{Draft, Wait};
use super::hope::Hope;
use super::newcomers::Newcomers;
use super::nodes::{Standing, Standings};
use super::resources::{blind, replacement_blocker};
use super::surplus::{await_farewell, remove};
use super::{Area, Gate, charters, leaving};
use crate::desired::{Desired, DesiredNode};
use crate::observed::Observed;

/// Whose machine is to go.
pub(super) struct Replaced<'a> {
    /// All of them.
    pub(super) due: BTreeSet<&'a NodeName>,
    /// Those of them that have begun to leave.
    pub(super) begun: BTreeSet<&'a NodeName>,
    /// Others whose machine is newer than each of these in their group, or is not made yet.
    pub(super) newer: BTreeSet<&'a NodeName>,
}

impl<'a> Replaced<'a> {
    fn of(desired: &'a Desired, observed: &'a Observed, due: BTreeSet<&'a NodeName>) -> Self {
        let begun = due.iter().copied().filter(|name| observed.leaving.contains_key(*name)).collect();
        let made_at = |node: &DesiredNode| {
            let machine = observed.resources.get(&node.machine).and_then(|seen| seen.machine.as_ref());
            machine.map(|machine| machine.created_at)
        };
        let mut last: BTreeMap<&GroupName, Timestamp> = BTreeMap::new();
        for node in due.iter().map(|name| &desired.nodes[*name]) {
            let last = last.entry(&node.group).or_default();
            *last = made_at(node).unwrap_or_default().max(*last);
        }
        let is_newer = |node: &DesiredNode| {
            last.get(&node.group).is_some_and(|last| made_at(node).is_none_or(|made_at| made_at > *last))
        };
        let others = desired.nodes.iter().filter(|(name, _)| !due.contains(name));
        let newer = others.filter(|(_, node)| is_newer(node)).map(|(name, _)| name).collect();
        Self { due, begun, newer }
    }
}

/// Goes on with machines that are to go, and begins with those whose turn it is.
pub(super) fn plan<'n, 'a: 'n>(
    draft: &mut Draft<'a>,
    standings: &'n Standings<'a>,
    (hope, prospects): (&'n Hope<'a>, &'n Prospects<'a>),
) {
    let (desired, observed) = (draft.desired, draft.observed);
    let is_due = |name: &&NodeName| {
        let machine = desired.nodes.get(*name).map(|node| &node.machine);
        machine.is_some_and(|path| observed.resources.contains_key(path) && blind(draft, path).is_none())
    };
    let due: BTreeSet<&NodeName> = desired.replacing.iter().filter(is_due).collect();
    if due.is_empty() {
        return;
    }
    let replaced = Replaced::of(desired, observed, due);
    let refused = replacements(draft, (standings, hope), prospects, &replaced);
    let newcomers = Newcomers::of(draft, standings, hope);
    let blocked = replaced.begun.iter().any(|name| stays_for_good(draft, name));
    for name in &replaced.due {
        let node = &desired.nodes[*name];
        if node.role == Role::Master && is_held(draft, name, node) {
            continue;
        }
        let first = || if replaced.begun.contains(name) { None } else { newcomers.before(name) };
        if let Some(refusal) = refused.get(*name) {
            await_turn(draft, name, refusal, !blocked);
        } else if let Some((wait, hope)) = replacement_blocker(draft, name) {
            draft.wait_in_hope(wait, hope);
        } else if let Some(awaited) = first() {
            newcomers.wait(draft, (format!("replacement of {name}"), name), &awaited);
        } else if leaving::has_left(draft, name.as_str()) || planted!(ReplacedUndrained) {
            remove(draft, &node.machine, &why(node));
        } else {
            leaving::see_off(draft, (*name).clone(), &why(node));
        }
    }
}

fn why(node: &DesiredNode) -> String {
    if node.role == node.next_role {
        return "is replaced".to_owned();
    }
    format!("is replaced: its role was {}, and is {} by now", node.role, node.next_role)
}

/// Whether a master stays for now, with what it waits for.
fn is_held(draft: &mut Draft<'_>, name: &NodeName, node: &DesiredNode) -> bool {
    let desired = draft.desired;
    let pinned = charters::are_pinned(desired);
    if !pinned && desired.renderer.chartered().is_empty() {
        refuse(draft, name);
    } else if !pinned {
        await_members(draft, name);
    } else if !charters::may_vanish(desired, name) {
        await_farewell(draft, &node.machine, name);
    } else {
        return false;
    }
    true
}

/// Where there are no members that can be changed, nobody could let the next one in.
fn refuse(draft: &mut Draft<'_>, name: &NodeName) {
    let reason = "it is a master, whose place among the members no other machine could take".to_owned();
    let (subject, since) = (format!("replacement of {name}"), draft.observed.taken_at);
    draft.debt(subject.clone(), reason.clone(), since, Area::Safety);
    let waits_for = "it not to be replaced".to_owned();
    let gate = Gate::Blueprint;
    draft.blocked_by_debt(Wait { subject, waits_for, gate, last_seen: reason, since, node: None });
}

/// The members are written down first, by a step of its own or when a restore is over.
fn await_members(draft: &mut Draft<'_>, name: &NodeName) {
    draft.blocked_by_debt(Wait {
        subject: format!("replacement of {name}"),
        waits_for: "the members to be written down, of which it may be one".to_owned(),
        gate: Gate::Turn,
        last_seen: "its machine is to be replaced".to_owned(),
        since: draft.observed.taken_at,
        node: None,
    });
}

/// Whether a master whose machine is to go is a member of nothing any more: it is given nothing, and nothing is expected of it.
pub(super) fn is_outside(desired: &Desired, name: &NodeName, standing: &Standing<'_>) -> bool {
    standing.node.role == Role::Master
        && desired.is_replaced(&standing.node.machine)
        && charters::is_outside(desired, name)
}

/// Whether one that has begun to leave does not get any further in this run: whoever waits for its next machine waits in vain.
pub(super) fn stays_for_good(draft: &Draft<'_>, name: &NodeName) -> bool {
    let remove = format!("remove {}", draft.desired.nodes[name].machine);
    let seen_off = ["cordon", "drain", "forget"].map(|verb| format!("{verb} {name}"));
    draft.has_given_up(&remove) || seen_off.iter().any(|id| draft.has_given_up(id))
}

fn await_turn(draft: &mut Draft<'_>, name: &NodeName, refusal: &Refusal, goes_on: bool) {
    if let Some(at) = refusal.wake {
        draft.wake(at);
    }
    let wait = Wait {
        subject: format!("replacement of {name}"),
        waits_for: refusal.waits_for.clone(),
        gate: refusal.gate.clone(),
        last_seen: refusal.last_seen.clone().unwrap_or_else(|| "its machine is to be replaced".to_owned()),
        since: draft.observed.taken_at,
        node: Some(name.clone()),
    };
    draft.wait_in_hope(wait, refusal.hope && goes_on);
}
