//! Instead: what a member is asked for in the place of a change that cannot be carried out any more, so that the dead can go.
//!
//! ```text
//! let in another, and a member is missed     ──▶ expel that other: whether it was let in or not, it is out then
//! give a vote to one that is dead            ──▶ expel that
//! expel one without whom others are missed   ──▶ expel one of those first
//! ```
//! Missed is who is dead, or silent and to go as well. A store lets nobody in while a member is not connected, and lets nobody go
//! without whom those that are connected would be no majority. The same member is asked, which does one thing after the other;
//! and nobody is while another one may still do what it was asked for before. So no two orders are ever at work, and whatever
//! came of the first, the second leaves what is written.

use castrum_model::charter::{Charter, MemberChange, Pending, Seat};
use castrum_model::names::{ComponentName, NodeName};

use super::health::{self, Health};
use super::next::stays;
use crate::observed::NodeSeen;
use crate::plan::draft::Draft;
use crate::plan::nodes::Standings;

/// What the member that is asked for `pending` is to do in its place, if that cannot be done any more.
pub(super) fn instead(
    (draft, standings): (&Draft<'_>, &Standings<'_>),
    (name, charter, pending): (&ComponentName, &Charter, &Pending),
) -> Option<Pending> {
    let health = |(node, seat): (&NodeName, &Seat)| health::of((draft, standings), (name, node, seat));
    let others: Vec<_> = charter.voters().filter(|(node, _)| **node != pending.node).collect();
    // Of one that is to go as well and is silent, nothing may ever be heard again.
    let silent =
        |node: &NodeName| !stays(draft.desired, node) && health::heard(draft, standings, node).is_none();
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
        (MemberChange::Promote, Some((_, Health::Unwell(_)))) if !stays(draft.desired, &pending.node) => {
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
