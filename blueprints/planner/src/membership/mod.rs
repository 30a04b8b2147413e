//! Adds, promotes and removes the members of clustered components.
//!
//! Only one change runs at a time in the whole cluster, and one existing member executes it. Dead members are removed first,
//! because adding a member next to a dead one raises the quorum. Then learners are promoted and new masters are added. Members
//! that are no longer declared are removed last.

pub(crate) mod bootstrap;
mod masters;
mod selection;

use castrum_model::membership::{Charter, MemberChange, Pending, Seat, Since};
use castrum_model::names::{ComponentName, NodeName, Role};
use castrum_model::planted;

use crate::cluster::members::{self, Health};
use crate::cluster::nodes::{Standing, Standings};
use crate::cluster::readiness::Survey;
use crate::draft::{Draft, Wait};
use crate::observed::NodeSeen;
use crate::plan::{Action, Area, FailureReason, StepReason, Subject, WaitReason};
use crate::safety::progress::Hope;
use selection::{Members, Next};

pub use masters::{OtherMasters, masters_to_pin};

/// Who waits for members to be well looks again after this time, whatever happens.
const LOOK_AGAIN_MS: u64 = 5_000;

/// Goes on with the change that is under way, or begins the next. Whether the members are being changed from now on.
pub(crate) fn plan(
    draft: &mut Draft<'_>,
    standings: &Standings<'_>,
    hope: &Hope<'_>,
    survey: &Survey<'_>,
) -> bool {
    let desired = draft.desired;
    let names = desired.renderer.chartered();
    let unpinned: Vec<_> = names.iter().filter(|name| members::charter(desired, name).is_none()).collect();
    if !unpinned.is_empty() {
        for name in unpinned {
            pin_first(draft, standings, name);
        }
        return false;
    }
    if names.is_empty() || !desired.state.restores().is_empty() {
        return members::is_changing(desired);
    }
    let under_way = names.iter().find_map(|name| {
        let charter = members::charter(desired, name)?;
        Some((*name, charter, charter.change.as_ref()?))
    });
    if let Some((name, charter, pending)) = under_way {
        go_on(draft, standings, name, charter, pending);
        if !planted!(MembersAtOnce) {
            return true;
        }
    }
    begin(draft, standings, hope, survey)
}

/// Begins the next change, of what is not being changed. Whether there is one.
fn begin(draft: &mut Draft<'_>, standings: &Standings<'_>, hope: &Hope<'_>, survey: &Survey<'_>) -> bool {
    let desired = draft.desired;
    let still = |name: &&ComponentName| members::charter(desired, name).is_some_and(|c| c.change.is_none());
    let names = desired.renderer.chartered().into_iter().filter(still).collect();
    match (Members { draft, standings, hope, survey, names }).next() {
        None => {}
        Some(Next::Begin { component, charter, reason }) => {
            let begins = !draft.has_given_up(&members::charter_id(component, charter.serial));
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
        Some(Next::Never(wait, reason)) => draft.fail(wait, reason, Area::Safety),
    }
    false
}

fn pin(draft: &mut Draft<'_>, component: &ComponentName, charter: Charter, reason: StepReason) {
    draft.step(Action::Charter { component: component.clone(), charter }, reason);
}

/// The first members are all masters that are declared.
fn pin_first(draft: &mut Draft<'_>, standings: &Standings<'_>, name: &ComponentName) {
    let seat = |address| Seat { address, since: Since::Founding, learning: false };
    let masters = standings.iter().filter(|(_, s)| s.node.role == Role::Master);
    let seats = masters.filter_map(|(node, s)| Some(((*node).clone(), seat(s.address?)))).collect();
    let serial = members::first_serial(draft.desired, name);
    let charter = Charter { serial, seats, change: None };
    pin(draft, name, charter, StepReason::InitialMembers);
}

fn go_on(
    draft: &mut Draft<'_>,
    standings: &Standings<'_>,
    name: &ComponentName,
    charter: &Charter,
    pending: &Pending,
) {
    let Pending { asked, what, node, .. } = pending;
    let standing = standings.get(asked);
    let heard = standing.and_then(|standing| standing.heard);
    let status = heard.and_then(|heard| heard.status.components.get(name));
    if status.is_some_and(|status| status.seated == Some(charter.serial)) {
        return pin(draft, name, charter.done(), StepReason::MemberChangeDone { executor: asked.clone() });
    }
    if let Some(next) = substitute(draft, standings, name, charter, pending) {
        let reason = StepReason::MemberChangeSubstituted {
            executor: asked.clone(),
            change: *what,
            node: node.clone(),
            removed: next.node.clone(),
        };
        return pin(draft, name, charter.asking(next), reason);
    }
    let dead = |seat| members::health(draft, standings, name, asked, seat) == Health::Dead;
    let lost = standing.is_none_or(|standing| standing.set_aside || standing.address.is_none())
        || charter.seats.get(asked).is_some_and(dead);
    // What it was asked for is not in what it went back to.
    if (lost || heard.is_some_and(|heard| heard.status.fell_back.is_some()))
        && let Some(other) = stand_in(standings, name, charter, pending)
    {
        let reason = StepReason::ExecutorReplaced { former: asked.clone(), executor: other.clone() };
        return pin(draft, name, charter.asking(Pending { asked: other, ..pending.clone() }), reason);
    }
    let note = status.and_then(|status| status.note.clone());
    let since = members::asked_since(draft, standings.get_key_value(asked), name, charter);
    let wait = Wait {
        subject: Subject::Members { component: name.clone() },
        waits_for: WaitReason::MemberChange {
            component: name.clone(),
            executor: asked.clone(),
            change: *what,
            node: node.clone(),
        },
        last_seen: note.unwrap_or_else(|| "it was asked for it".to_owned()),
        since,
        node: Some(asked.clone()),
    };
    if draft.overdue(since, draft.desired.limits.settle_seconds) {
        let unhealthy = charter.voters().find_map(|(node, seat)| {
            match members::health(draft, standings, name, node, seat) {
                Health::Unwell(why) => Some(why),
                Health::Well | Health::Dead => None,
            }
        });
        let reason = FailureReason::MemberChangeTimeout {
            waits_for: wait.waits_for.clone(),
            last_seen: wait.last_seen.clone(),
            unhealthy,
        };
        return draft.fail(wait, reason, Area::Platform);
    }
    draft.wait(wait);
}

/// Another member that can be asked.
fn stand_in(
    standings: &Standings<'_>,
    name: &ComponentName,
    charter: &Charter,
    pending: &Pending,
) -> Option<NodeName> {
    let able = |node: &NodeName| {
        let there = |standing: &&Standing<'_>| !standing.set_aside && standing.address.is_some();
        let standing = standings.get(node).filter(there).filter(|standing| can_be_asked(standing));
        standing.is_some_and(|standing| members::is_healthy(standing.heard, name))
    };
    let others = charter.voters().map(|(node, _)| node);
    others.filter(|node| **node != pending.asked && **node != pending.node).find(|node| able(node)).cloned()
}

/// The member removal that replaces `pending` when missing members make that change impossible.
///
/// A quorum store adds no member while another one is disconnected, and removes no member that its majority depends on. So an
/// addition or promotion becomes the removal of the same node, and a removal becomes the removal of a missing member. The same
/// member executes it, and only when no other member may still act on an earlier order, so two orders never run at once.
fn substitute(
    draft: &Draft<'_>,
    standings: &Standings<'_>,
    name: &ComponentName,
    charter: &Charter,
    pending: &Pending,
) -> Option<Pending> {
    let health = |(node, seat): (&NodeName, &Seat)| members::health(draft, standings, name, node, seat);
    let others: Vec<_> = charter.voters().filter(|(node, _)| **node != pending.node).collect();
    // Of one that is to go as well and is silent, nothing may ever be heard again.
    let silent = |node: &NodeName| {
        !members::stays(draft.desired, node) && members::heard(draft, standings, node).is_none()
    };
    let missed = others.iter().filter(|other| health(**other) == Health::Dead || silent(other.0));
    let missed: Vec<_> = missed.collect();
    if missed.iter().any(|(node, _)| **node == pending.asked) {
        // Another one is asked for the same first.
        return None;
    }
    let own = charter.seats.get_key_value(&pending.node).map(|seat| (seat.1.learning, health(seat)));
    let itself = (pending.node.clone(), pending.address);
    let (node, address) = match (pending.what, own) {
        (MemberChange::Admit, _) if !missed.is_empty() => itself,
        (MemberChange::Promote, Some((_, Health::Dead))) => itself,
        (MemberChange::Promote, Some((_, Health::Unwell(_))))
            if !members::stays(draft.desired, &pending.node) =>
        {
            itself
        }
        // Without it there is no majority that could expel another one.
        (MemberChange::Expel, _) if silent(&pending.node) => return None,
        (MemberChange::Expel, Some((false, Health::Well | Health::Unwell(_)))) => {
            let there = others.len() - missed.len();
            let (allowed, able) = (there > others.len() / 2, (there + 1) * 2 > others.len() + 1);
            let (node, seat) = missed.first().filter(|_| !allowed && able)?;
            ((*node).clone(), seat.address)
        }
        _ => return None,
    };
    let may_still = |member: &(&NodeName, &Seat)| {
        let seen = draft.observed.nodes.get(member.0);
        *member.0 != pending.asked
            && health(*member) != Health::Dead
            && !seen.is_some_and(|s| is_idle(s, name))
    };
    let only_asked = !charter.voters().any(|member| may_still(&member));
    only_asked.then(|| Pending { asked: pending.asked.clone(), what: MemberChange::Expel, node, address })
}

/// Whether a node runs its newest manifest, and that asks it for nothing about the members of `name` that it has not done. What
/// it was asked for is not in what it went back to.
fn is_idle(seen: &NodeSeen, name: &ComponentName) -> bool {
    let (Some(heard), Some(manifest)) = (&seen.heard, &seen.manifest) else { return false };
    if heard.status.fell_back.as_ref().is_some_and(|fall| fall.generation >= manifest.generation) {
        return true;
    }
    let done = heard.status.components.get(name).and_then(|status| status.seated);
    let order = manifest.orders.get(name);
    heard.status.content.as_ref() == Some(&manifest.content)
        && seen.awaited().is_none()
        && order.is_none_or(|order| done == Some(order.serial))
}

/// Whether a master would do what it is asked for beside what it runs: it has not just gone back from a change, and it is known
/// what it runs.
fn can_be_asked(standing: &Standing<'_>) -> bool {
    let unknown =
        standing.seen.and_then(|seen| seen.manifest.as_ref()).is_some_and(|m| m.is_for_no_machine());
    standing.heard.is_some_and(|heard| heard.status.fell_back.is_none()) && !unknown
}
