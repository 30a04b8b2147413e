//! Founders that are away while what they found from a backup is not joined by everybody yet.
//!
//! ```text
//! founder away ──┬─ a majority of those that are masters of it is there ──▶ one of them takes its place: others join through that
//!                └─ it is not ──▶ another founding, from the same backup, by whoever can
//! ```
//!
//! A founder may be away and go on by itself, or come back later: it is told by the number of the founding then that there is
//! another, and leaves its own.

use castrum_model::names::{ComponentName, Role};

use super::{has_part, is_healthy};
use crate::desired::Desired;
use crate::observed::Heard;
use crate::plan::draft::Draft;
use crate::plan::nodes::{Standing, Standings};
use crate::plan::{Action, charters};

/// Goes on without the founders that are away.
pub(in crate::plan) fn follow_founders(draft: &mut Draft<'_>, standings: &Standings<'_>) {
    let desired = draft.desired;
    for (name, restore) in &desired.restores {
        let Some((founder, standing)) = desired.founders.get(name).and_then(|f| standings.get_key_value(f))
        else {
            continue;
        };
        if !is_away(draft, standing, name) {
            continue;
        }
        let others = || standings.iter().filter(|(node, s)| s.node.role == Role::Master && *node != founder);
        let masters = || others().filter(|(_, s)| has_part(desired, last_word(s), name));
        let there = masters().filter(|(_, s)| !is_away(draft, s, name));
        let component = name.clone();
        if there.clone().count() * 2 > masters().count() + 1 {
            // They may have to agree on a leader first.
            if let Some((other, _)) = there.clone().find(|(_, s)| is_healthy(s, name)) {
                let (node, instead_of) = ((*other).clone(), Some((*founder).clone()));
                let reason = format!("{founder} is away, and {other} has joined what it has founded");
                draft.step(format!("found {name}"), Action::Found { component, node, instead_of }, reason);
            }
        } else if others().any(|(_, s)| s.heard.is_some() && !s.set_aside) {
            let action = Action::RestoreAgain { component, id: restore.id.clone() };
            let reason = format!("{founder} is away, and too few have joined what it was to found");
            draft.step(again_id(name), action, reason);
        }
    }
}

/// The same for what is founded within something that is restored, as a network is: a backup may not have it, and its founder brings
/// it back.
pub(in crate::plan) fn follow_founders_within(draft: &mut Draft<'_>, standings: &Standings<'_>) {
    let desired = draft.desired;
    for (name, founder) in &desired.founders {
        let Some(below) = restored_below(desired, name) else { continue };
        if standings.get(founder).is_some_and(|standing| !is_away(draft, standing, below)) {
            continue;
        }
        let able = |s: &Standing<'_>| {
            let there = s.node.role == Role::Master && !is_away(draft, s, below);
            there && has_part(desired, s.heard, below) && is_healthy(s, below)
        };
        if let Some((other, _)) = standings.iter().find(|(_, s)| able(s)) {
            let reason = format!("{founder} is away, and {other} has its part in {below}");
            let (component, node, instead_of) = (name.clone(), (*other).clone(), Some(founder.clone()));
            draft.step(format!("found {name}"), Action::Found { component, node, instead_of }, reason);
        }
    }
}

/// What is founded from a backup, and has `name` founded within it.
pub(super) fn restored_below<'a>(desired: &'a Desired, name: &ComponentName) -> Option<&'a ComponentName> {
    let renderer = &desired.renderer;
    let restored = |of: &&ComponentName| renderer.has_membership(of) && desired.restores.contains_key(*of);
    renderer.requires(name).iter().find(restored).filter(|_| renderer.has_membership(name))
}

/// What a node has said last, however long ago.
fn last_word<'a>(standing: &Standing<'a>) -> Option<&'a Heard> {
    standing.seen?.heard.as_ref()
}

/// The step that begins a restore anew.
pub(in crate::plan) fn again_id(name: &ComponentName) -> String {
    format!("restore {name} again")
}

/// Whether nobody waits for a node to take part in a component: it holds up nobody any more, or its machine is another one now.
pub(in crate::plan) fn is_away(draft: &Draft<'_>, standing: &Standing<'_>, name: &ComponentName) -> bool {
    let seat = charters::charter(draft.desired, name)
        .and_then(|charter| charter.seats.get(standing.node.machine.name.as_str()));
    let another = seat.zip(standing.address).is_some_and(|(seat, address)| seat.address != address);
    standing.set_aside || another || is_gone(draft, standing)
}

/// Whether a node has no machine.
pub(super) fn is_gone(draft: &Draft<'_>, standing: &Standing<'_>) -> bool {
    let observed = draft.observed;
    let seen = observed.resources.contains_key(&standing.node.machine) || !observed.blind.is_empty();
    standing.heard.is_none() && !seen
}
