//! Members: who comes, goes, or is given a vote next. One change at a time in the whole cluster, asked of one sitting member, and
//! the next only when that is done and everybody is well.
//!
//! ```text
//! somebody is dead ──▶ expel them ──▶ (a new machine is made, under the same name or not)
//! all are well     ──▶ promote who is learning ──▶ admit who is declared ──▶ expel who is not declared any more
//! ```
//!
//! The dead go first: whoever was admitted beside one would make the majority larger than it has to be. Those that are not
//! declared any more go last, so that there are never fewer than need be.

mod health;
mod instead;
mod next;
mod orders;

use std::sync::Arc;

use castrum_model::charter::{Charter, Pending, Seat, Since};
use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, NodeName, Role, Timestamp};
use castrum_model::planted;

use super::components::{Held, is_withheld};
use super::draft::{Draft, Wait};
use super::hope::Hope;
use super::nodes::{Standing, Standings};
use super::survey::Survey;
use super::{Action, Area, Gate};
use crate::desired::{Desired, DesiredNode};
use crate::observed::NodeSeen;

pub use health::members_missed;
pub(super) use health::{may_vanish, seats_there};
use next::{Members, Next};
pub(super) use orders::{about, beside};

/// Who waits for members to be well looks again after this time, whatever happens.
const LOOK_AGAIN_MS: u64 = 5_000;

/// Whether it is written down who the members are, of everything that has members that can be changed.
pub(super) fn are_pinned(desired: &Desired) -> bool {
    let names = desired.renderer.chartered();
    !names.is_empty() && names.iter().all(|name| charter(desired, name).is_some())
}

/// Who the members of `name` are, if that is written down.
pub(super) fn charter<'a>(desired: &'a Desired, name: &ComponentName) -> Option<&'a Charter> {
    desired.charters.get(name).filter(|charter| !charter.seats.is_empty())
}

/// The seat of a node in whatever it is a member of.
pub(super) fn seat_of<'a>(desired: &'a Desired, node: &NodeName) -> Option<&'a Seat> {
    desired.charters.values().find_map(|charter| charter.seats.get(node))
}

/// How many others are members beside a node; none where it is not written down who is.
pub(super) fn others(desired: &Desired, node: &NodeName) -> usize {
    if !are_pinned(desired) {
        return 0;
    }
    let beside = |charter: &Charter| charter.seats.keys().filter(|name| *name != node).count();
    desired.charters.values().map(beside).min().unwrap_or_default()
}

/// Whether a node is one of those that others look for: every one but masters that are not members of everything.
pub(super) fn is_counted(desired: &Desired, name: &NodeName, node: &DesiredNode) -> bool {
    let seated = |component: &&ComponentName| {
        charter(desired, component).is_some_and(|charter| charter.seats.contains_key(name))
    };
    node.role != Role::Master || !are_pinned(desired) || desired.renderer.chartered().iter().all(seated)
}

/// Whether a master is a member of nothing, though members are written down: nothing depends on it yet.
pub(super) fn is_outside(desired: &Desired, name: &NodeName) -> bool {
    are_pinned(desired) && seat_of(desired, name).is_none()
}

/// Whether members are being changed.
pub(super) fn is_changing(desired: &Desired) -> bool {
    desired.charters.values().any(|charter| charter.change.is_some())
}

/// What keeps a component from being started on a master that is no member yet.
pub(super) fn awaited(desired: &Desired, held: &Held<'_>, name: &ComponentName) -> Option<(Gate, String)> {
    let node = held.standing.node;
    if node.role != Role::Master {
        return None;
    }
    let gate = || Gate::Members { component: name.clone() };
    if desired.renderer.has_charter(name) {
        let Some(charter) = charter(desired, name) else {
            return Some((gate(), format!("the first members of {name} to be written down")));
        };
        let seat = held.standing.address.and_then(|address| charter.seat_at(held.name, address));
        return seat.is_none().then(|| (gate(), format!("its admission to the members of {name}")));
    }
    let early = desired.renderer.needs_nodes(name) && !is_counted(desired, held.name, node);
    early.then(|| (Gate::Turn, "it to be a member of all that masters are members of".to_owned()))
}

/// Whether nothing in this run changes the members any more: some of them will not settle, are gone with the majority, or did not
/// do in time what they were asked to, or are not fit for it for so long, or it could not be written down.
pub(super) fn are_stuck(
    draft: &Draft<'_>,
    standings: &Standings<'_>,
    mut stuck: impl Iterator<Item = NodeName>,
) -> bool {
    let desired = draft.desired;
    if !are_pinned(desired) {
        let given_up = |name: &ComponentName| draft.has_given_up(&step_id(name, first_serial(desired, name)));
        return desired.renderer.chartered().into_iter().any(given_up);
    }
    let (there, all) = seats_there(desired, draft.observed);
    let patience = u64::from(desired.limits.settle_seconds) * 1000;
    let in_vain = |name: &ComponentName, charter: &Charter| {
        let asked = charter.change.as_ref().and_then(|pending| standings.get_key_value(&pending.asked));
        let status = asked.and_then(|(_, asked)| asked.heard?.status.components.get(name));
        let since = asked_since(draft, asked, (name, charter));
        status.is_none_or(|status| status.seated != Some(charter.serial)) && since.plus(patience) <= draft.now
    };
    let unfit = |name| {
        let lacks = next::unreplicated((draft, standings), name, None);
        lacks.is_some_and(|lacks| lacks.since.plus(patience) <= draft.now)
    };
    let no_use = |(name, charter): (&ComponentName, &Charter)| {
        in_vain(name, charter) || draft.has_given_up(&step_id(name, charter.serial + 1))
    };
    there <= all / 2
        || stuck.any(|node| seat_of(desired, &node).is_some())
        || desired.renderer.chartered().into_iter().any(unfit)
        || desired.charters.iter().any(no_use)
}

/// Since when a member has been asked for the change that is under way.
fn asked_since(
    draft: &Draft<'_>,
    asked: Option<(&&NodeName, &Standing<'_>)>,
    (name, charter): (&ComponentName, &Charter),
) -> Timestamp {
    let Some((node, standing)) = asked else { return draft.now };
    let order = |manifest: &Arc<Manifest>| manifest.orders.get(name).map(|order| order.serial);
    let is_asked =
        |seen: &NodeSeen| seen.manifest.as_ref().is_none_or(|held| order(held) == Some(charter.serial));
    let seen = standing.seen;
    // It is about to be: what it was given before says nothing of this.
    if standing.heard.is_some() && !is_withheld(draft, node, standing) && !seen.is_some_and(is_asked) {
        return draft.now;
    }
    seen.and_then(|seen| seen.published_at).unwrap_or(draft.now)
}

/// Whether a component waits on a master for that to become a member.
pub(super) fn is_kept_out(
    desired: &Desired,
    (name, node): (&NodeName, &DesiredNode),
    component: &ComponentName,
) -> bool {
    let seated = |charter: &Charter| charter.seats.contains_key(name);
    let waits = if desired.renderer.has_charter(component) {
        !charter(desired, component).is_some_and(seated)
    } else {
        desired.renderer.needs_nodes(component) && !is_counted(desired, name, node)
    };
    node.role == Role::Master && waits
}

/// Goes on with the change that is under way, or begins the next. Whether the members are being changed from now on.
pub(super) fn plan(
    draft: &mut Draft<'_>,
    (standings, hope): (&Standings<'_>, &Hope<'_>),
    survey: &Survey<'_>,
) -> bool {
    let desired = draft.desired;
    let names = desired.renderer.chartered();
    let unpinned: Vec<_> = names.iter().filter(|name| charter(desired, name).is_none()).collect();
    if !unpinned.is_empty() {
        for name in unpinned {
            pin_first(draft, standings, name);
        }
        return false;
    }
    if names.is_empty() || !desired.restores.is_empty() {
        return is_changing(desired);
    }
    let under_way = names.iter().find_map(|name| {
        let charter = charter(desired, name)?;
        Some((*name, charter, charter.change.as_ref()?))
    });
    if let Some(under_way) = under_way {
        go_on(draft, standings, under_way);
        if !planted!(MembersAtOnce) {
            return true;
        }
    }
    begin(draft, (standings, hope), survey)
}

/// Begins the next change, of what is not being changed. Whether there is one.
fn begin(draft: &mut Draft<'_>, (standings, hope): (&Standings<'_>, &Hope<'_>), survey: &Survey<'_>) -> bool {
    let desired = draft.desired;
    let still = |name: &&ComponentName| charter(desired, name).is_some_and(|c| c.change.is_none());
    let names = desired.renderer.chartered().into_iter().filter(still).collect();
    match (Members { draft, standings, hope, survey, names }).next() {
        None => {}
        Some(Next::Begin { component, charter, reason }) => {
            let begins = !draft.has_given_up(&step_id(component, charter.serial));
            pin(draft, component, charter, reason);
            return begins;
        }
        Some(Next::Wait(wait, hope)) => {
            if hope {
                draft.wake(draft.now.plus(LOOK_AGAIN_MS));
            } else {
                draft.nobody_joins();
            }
            draft.wait_in_hope(wait, hope);
        }
        Some(Next::Never(wait)) => {
            let (subject, reason) = (wait.subject.clone(), wait.last_seen.clone());
            draft.debt(subject, reason, wait.since, Area::Safety);
            draft.blocked_by_debt(wait);
        }
    }
    false
}

fn step_id(component: &ComponentName, serial: u64) -> String {
    format!("members of {component}@{serial}")
}

fn pin(draft: &mut Draft<'_>, component: &ComponentName, charter: Charter, reason: String) {
    let id = step_id(component, charter.serial);
    draft.step(id, Action::Charter { component: component.clone(), charter }, reason);
}

/// The serial of the first members, who may come after others that are no more.
fn first_serial(desired: &Desired, name: &ComponentName) -> u64 {
    desired.charters.get(name).map_or(0, |spent| spent.serial + 1)
}

/// The first members are all masters that are declared.
fn pin_first(draft: &mut Draft<'_>, standings: &Standings<'_>, name: &ComponentName) {
    let seat = |address| Seat { address, since: Since::Founding, learning: false };
    let masters = standings.iter().filter(|(_, s)| s.node.role == Role::Master);
    let seats = masters.filter_map(|(node, s)| Some(((*node).clone(), seat(s.address?)))).collect();
    let serial = first_serial(draft.desired, name);
    let charter = Charter { serial, seats, change: None };
    pin(draft, name, charter, "all masters found it together".to_owned());
}

fn go_on(
    draft: &mut Draft<'_>,
    standings: &Standings<'_>,
    (name, charter, pending): (&ComponentName, &Charter, &Pending),
) {
    let Pending { asked, what, node, .. } = pending;
    let standing = standings.get(asked);
    let heard = standing.and_then(|standing| standing.heard);
    let status = heard.and_then(|heard| heard.status.components.get(name));
    if status.is_some_and(|status| status.seated == Some(charter.serial)) {
        return pin(draft, name, charter.done(), format!("{asked} has done it"));
    }
    if let Some(next) = instead::instead((draft, standings), (name, charter, pending)) {
        let reason =
            format!("nobody can {} {node} now, and {asked} is to expel {}", what.as_str(), next.node);
        return pin(draft, name, charter.asking(next), reason);
    }
    let dead = |seat| health::of((draft, standings), (name, asked, seat)) == health::Health::Dead;
    let lost = standing.is_none_or(|standing| standing.set_aside || standing.address.is_none())
        || charter.seats.get(asked).is_some_and(dead);
    // What it was asked for is not in what it went back to.
    if (lost || heard.is_some_and(|heard| heard.status.fell_back.is_some()))
        && let Some(other) = stand_in(standings, (name, charter, pending))
    {
        let reason = format!("{asked} cannot be asked any more, and {other} is");
        return pin(draft, name, charter.asking(Pending { asked: other, ..pending.clone() }), reason);
    }
    let note = status.and_then(|status| status.note.clone());
    let since = asked_since(draft, standings.get_key_value(asked), (name, charter));
    let wait = Wait {
        subject: format!("members of {name}"),
        waits_for: format!("{asked} to {} {node}", what.as_str()),
        gate: Gate::Members { component: name.clone() },
        last_seen: note.unwrap_or_else(|| "it was asked for it".to_owned()),
        since,
        node: Some(asked.clone()),
    };
    if draft.overdue(since, draft.desired.limits.settle_seconds) {
        let mut reason = format!("{} was waited for in vain: {}", wait.waits_for, wait.last_seen);
        let unwell = charter.voters().find_map(|(node, seat)| {
            match health::of((draft, standings), (name, node, seat)) {
                health::Health::Unwell(why) => Some(why),
                health::Health::Well | health::Health::Dead => None,
            }
        });
        if let Some(why) = unwell {
            reason = format!("{reason}; {why}, and without it there may be no majority");
        }
        draft.debt(wait.subject.clone(), reason, since, Area::Platform);
        return draft.blocked_by_debt(wait);
    }
    draft.wait(wait);
}

/// Another member that can be asked.
fn stand_in(
    standings: &Standings<'_>,
    (name, charter, pending): (&ComponentName, &Charter, &Pending),
) -> Option<NodeName> {
    let able = |node: &NodeName| {
        let there = |standing: &&Standing<'_>| !standing.set_aside && standing.address.is_some();
        let standing = standings.get(node).filter(there).filter(|standing| orders::can_be_asked(standing));
        standing.is_some_and(|standing| health::is_healthy(standing.heard, name))
    };
    let others = charter.voters().map(|(node, _)| node);
    others.filter(|node| **node != pending.asked && **node != pending.node).find(|node| able(node)).cloned()
}

/// A founder in the place of one that is a member no more, or whose machine is gone, for each membership that has such a one:
/// whoever comes later joins through it. Whether there is any to be chosen.
pub(super) fn replace_founders(draft: &mut Draft<'_>, standings: &Standings<'_>) -> bool {
    let desired = draft.desired;
    if planted!(FounderStays) || !are_pinned(desired) || is_changing(desired) || !desired.restores.is_empty()
    {
        return false;
    }
    // Whoever waits to join through one whose machine is gone may be needed for the majority that expels it.
    let (there, all) = seats_there(desired, draft.observed);
    let is_dead = |member: (&ComponentName, &NodeName, &Seat)| {
        there > all / 2 && health::of((draft, standings), member) == health::Health::Dead
    };
    let is_away = |(name, founder): &(&ComponentName, &NodeName)| {
        seat_of(desired, founder).is_none_or(|seat| is_dead((*name, *founder, seat)))
    };
    let mut chosen = false;
    let founders: Vec<_> = desired.founders.iter().filter(is_away).collect();
    for (name, founder) in founders {
        let counted = standings.iter().filter(|(_, s)| s.node.role == Role::Master && s.address.is_some());
        let mut able = counted.filter(|(node, s)| is_counted(desired, node, s.node) && !s.set_aside);
        let Some((other, _)) = able.find(|(_, s)| health::is_healthy(s.heard, name)) else { continue };
        let reason =
            format!("nobody joins through {founder} any more, and {other} is the first member that is well");
        let (component, node) = (name.clone(), (*other).clone());
        let action = Action::Found { component, node, instead_of: Some(founder.clone()) };
        draft.step(format!("found {name}"), action, reason);
        chosen = true;
    }
    chosen
}
