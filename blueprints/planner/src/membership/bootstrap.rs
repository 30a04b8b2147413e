//! Chooses the bootstrap node of each clustered component, and replaces it when it is gone.

use castrum_model::membership::Seat;
use castrum_model::names::{ComponentName, NodeName, Role};
use castrum_model::planted;

use crate::cluster::members::{self, Health};
use crate::cluster::nodes::{Held, Standings};
use crate::cluster::readiness::{Survey, waits};
use crate::cluster::restores;
use crate::draft::Draft;
use crate::plan::{Action, StepReason};

/// Chooses, once and for all, the node that founds each membership. It is pinned before it is asked to.
pub(crate) fn found(draft: &mut Draft<'_>, standings: &Standings<'_>, survey: &Survey<'_>) {
    let desired = draft.desired;
    for name in desired.renderer.names() {
        if !desired.renderer.has_membership(name) || desired.state.bootstrap_nodes().contains_key(name) {
            continue;
        }
        let ready = |held: &Held<'_>| {
            desired.carried[&held.standing.node.role].contains(name)
                && restores::requirements_restored(desired, held.standing, name)
                && waits(draft, survey, held, name).is_none()
        };
        let candidates = standings.iter().filter(|(_, s)| s.node.role == Role::Master && !s.set_aside);
        let held =
            candidates.filter_map(|(name, standing)| Some(Held { name, standing, heard: standing.heard? }));
        if let Some(founder) = held.into_iter().find(ready).map(|held| held.name.clone()) {
            let action = Action::Found { component: name.clone(), node: founder.clone(), instead_of: None };
            draft.step(action, StepReason::FirstCandidate { node: founder });
        }
    }
}

/// A founder in the place of one that is a member no more, or whose machine is gone, for each membership that has such a one:
/// whoever comes later joins through it. Whether there is any to be chosen.
pub(crate) fn replace_founders(draft: &mut Draft<'_>, standings: &Standings<'_>) -> bool {
    let desired = draft.desired;
    if planted!(FounderStays)
        || !members::are_pinned(desired)
        || members::is_changing(desired)
        || !desired.state.restores().is_empty()
    {
        return false;
    }
    // Whoever waits to join through one whose machine is gone may be needed for the majority that expels it.
    let (there, all) = members::seats_there(desired, draft.observed);
    let is_dead = |name: &ComponentName, node: &NodeName, seat: &Seat| {
        there > all / 2 && members::health(draft, standings, name, node, seat) == Health::Dead
    };
    let is_away = |(name, founder): &(&ComponentName, &NodeName)| {
        members::seat_of(desired, founder).is_none_or(|seat| is_dead(name, founder, seat))
    };
    let mut chosen = false;
    let founders: Vec<_> = desired.state.bootstrap_nodes().iter().filter(is_away).collect();
    for (name, founder) in founders {
        let counted = standings.iter().filter(|(_, s)| s.node.role == Role::Master && s.address.is_some());
        let mut able = counted.filter(|(node, s)| members::is_counted(desired, node, s.node) && !s.set_aside);
        let Some((other, _)) = able.find(|(_, s)| members::is_healthy(s.heard, name)) else { continue };
        let reason = StepReason::BootstrapNodeRemoved { former: founder.clone(), node: (*other).clone() };
        let (component, node) = (name.clone(), (*other).clone());
        let action = Action::Found { component, node, instead_of: Some(founder.clone()) };
        draft.step(action, reason);
        chosen = true;
    }
    chosen
}
