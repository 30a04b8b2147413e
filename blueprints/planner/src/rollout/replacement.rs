//! Replaces the machines of nodes that keep their names.
//!
//! ```text
//! masters, one at a time:  remove member ─▶ drain ─▶ delete ─▶ create ─▶ add member
//! agents, in batches:      cordon ─▶ drain ─▶ delete ─▶ create ─▶ healthy
//! ```
//!
//! A node is unavailable until its new machine is healthy, so replacements follow the same schedule as other changes.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::availability::Leave;
use castrum_model::names::{GroupName, NodeName, Role, Timestamp};
use castrum_model::planted;

use super::decommission::{self, Newcomers};
use super::schedule::{Refusal, replacements};
use crate::cluster::members;
use crate::cluster::nodes::{Prospects, Standing, Standings};
use crate::desired::{Desired, DesiredNode};
use crate::draft::{Draft, Wait};
use crate::infra::removal::{await_farewell, remove};
use crate::infra::resources::{blind, replacement_blocker};
use crate::observed::Observed;
use crate::plan::{Area, FailureReason, StepId, StepReason, Subject, WaitReason};
use crate::safety::progress::Hope;

/// Whose machine is to go.
pub(crate) struct Replaced<'a> {
    /// All of them.
    pub(crate) due: BTreeSet<&'a NodeName>,
    /// Those of them that have begun to leave.
    pub(crate) begun: BTreeSet<&'a NodeName>,
    /// Others whose machine is newer than each of these in their group, or is not made yet.
    pub(crate) newer: BTreeSet<&'a NodeName>,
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
    hope: &'n Hope<'a>,
    prospects: &'n Prospects<'a>,
) {
    let (desired, observed) = (draft.desired, draft.observed);
    let is_due = |name: &&NodeName| {
        let machine = desired.nodes.get(*name).map(|node| &node.machine);
        machine.is_some_and(|path| observed.resources.contains_key(path) && blind(draft, path).is_none())
    };
    let due: BTreeSet<&NodeName> = desired.state.replaced_nodes().into_iter().filter(is_due).collect();
    if due.is_empty() {
        return;
    }
    let replaced = Replaced::of(desired, observed, due);
    let refused = replacements(draft, standings, hope, prospects, &replaced);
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
            newcomers.wait(draft, Subject::Replacement { node: (*name).clone() }, name, &awaited);
        } else if decommission::has_left(draft, name.as_str()) || planted!(ReplacedUndrained) {
            remove(draft, &node.machine, why(node));
        } else {
            decommission::see_off(draft, (*name).clone(), why(node));
        }
    }
}

fn why(node: &DesiredNode) -> StepReason {
    if node.role == node.next_role {
        return StepReason::Replaced;
    }
    StepReason::RoleChanged { from: node.role, to: node.next_role }
}

/// Whether a master stays for now, with what it waits for.
fn is_held(draft: &mut Draft<'_>, name: &NodeName, node: &DesiredNode) -> bool {
    let desired = draft.desired;
    let pinned = members::are_pinned(desired);
    if !pinned && desired.renderer.chartered().is_empty() {
        refuse(draft, name);
    } else if !pinned {
        await_members(draft, name);
    } else if !members::may_vanish(desired, name) {
        await_farewell(draft, &node.machine, name);
    } else {
        return false;
    }
    true
}

/// Where there are no members that can be changed, nobody could let the next one in.
fn refuse(draft: &mut Draft<'_>, name: &NodeName) {
    let reason = FailureReason::IrreplaceableMaster;
    let wait = Wait {
        subject: Subject::Replacement { node: name.clone() },
        waits_for: WaitReason::NoReplacement,
        last_seen: reason.to_string(),
        since: draft.observed.taken_at,
        node: None,
    };
    draft.fail(wait, reason, Area::Safety);
}

/// The members are written down first, by a step of its own or when a restore is over.
fn await_members(draft: &mut Draft<'_>, name: &NodeName) {
    draft.blocked_by_debt(Wait {
        subject: Subject::Replacement { node: name.clone() },
        waits_for: WaitReason::MemberList,
        last_seen: "its machine is to be replaced".to_owned(),
        since: draft.observed.taken_at,
        node: None,
    });
}

/// Whether a master whose machine is to go is a member of nothing any more: it is given nothing, and nothing is expected of it.
pub(super) fn is_outside(desired: &Desired, name: &NodeName, standing: &Standing<'_>) -> bool {
    standing.node.role == Role::Master
        && desired.is_replaced(&standing.node.machine)
        && members::is_outside(desired, name)
}

/// Whether one that has begun to leave does not get any further in this run: whoever waits for its next machine waits in vain.
pub(super) fn stays_for_good(draft: &Draft<'_>, name: &NodeName) -> bool {
    let remove = StepId::Remove { path: draft.desired.nodes[name].machine.clone() };
    let seen_off =
        [Leave::Cordon, Leave::Drain, Leave::Force].map(|leave| StepId::Leave { node: name.clone(), leave });
    draft.has_given_up(&remove) || seen_off.iter().any(|id| draft.has_given_up(id))
}

fn await_turn(draft: &mut Draft<'_>, name: &NodeName, refusal: &Refusal, goes_on: bool) {
    if let Some(at) = refusal.wake {
        draft.wake(at);
    }
    let wait = Wait {
        subject: Subject::Replacement { node: name.clone() },
        waits_for: refusal.waits_for.clone(),
        last_seen: refusal.last_seen.clone().unwrap_or_else(|| "its machine is to be replaced".to_owned()),
        since: draft.observed.taken_at,
        node: Some(name.clone()),
    };
    draft.wait_in_hope(wait, refusal.hope && goes_on);
}
