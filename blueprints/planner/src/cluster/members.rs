//! Queries about the members of clustered components: which masters are members, and how healthy they are.

use std::collections::BTreeSet;
use std::sync::Arc;

use castrum_model::manifest::Manifest;
use castrum_model::membership::{Charter, Seat};
use castrum_model::names::{ComponentName, NodeName, ResourceKind, ResourcePath, Role, Timestamp};
use castrum_model::resource::MachineSeen;
use castrum_model::status::Phase;

use super::nodes::{Held, Standing, Standings, is_withheld, lacking};
use crate::desired::{Desired, DesiredNode};
use crate::draft::Draft;
use crate::observed::{Heard, NodeSeen, Observed};
use crate::plan::{StepId, UpgradeGate, WaitReason};

/// Whether it is written down who the members are, of everything that has members that can be changed.
pub(crate) fn are_pinned(desired: &Desired) -> bool {
    let names = desired.renderer.chartered();
    !names.is_empty() && names.iter().all(|name| charter(desired, name).is_some())
}

/// Who the members of `name` are, if that is written down.
pub(crate) fn charter<'a>(desired: &'a Desired, name: &ComponentName) -> Option<&'a Charter> {
    desired.state.members().get(name).filter(|charter| !charter.seats.is_empty())
}

/// The seat of a node in whatever it is a member of.
pub(crate) fn seat_of<'a>(desired: &'a Desired, node: &NodeName) -> Option<&'a Seat> {
    desired.state.members().values().find_map(|charter| charter.seats.get(node))
}

/// How many others are members beside a node; none where it is not written down who is.
pub(crate) fn others(desired: &Desired, node: &NodeName) -> usize {
    if !are_pinned(desired) {
        return 0;
    }
    let beside = |charter: &Charter| charter.seats.keys().filter(|name| *name != node).count();
    desired.state.members().values().map(beside).min().unwrap_or_default()
}

/// Whether a node is one of those that others look for: every one but masters that are not members of everything.
pub(crate) fn is_counted(desired: &Desired, name: &NodeName, node: &DesiredNode) -> bool {
    let seated = |component: &&ComponentName| {
        charter(desired, component).is_some_and(|charter| charter.seats.contains_key(name))
    };
    node.role != Role::Master || !are_pinned(desired) || desired.renderer.chartered().iter().all(seated)
}

/// Whether a master is a member of nothing, though members are written down: nothing depends on it yet.
pub(crate) fn is_outside(desired: &Desired, name: &NodeName) -> bool {
    are_pinned(desired) && seat_of(desired, name).is_none()
}

/// Whether members are being changed.
pub(crate) fn is_changing(desired: &Desired) -> bool {
    desired.state.members().values().any(|charter| charter.change.is_some())
}

/// What keeps a component from being started on a master that is no member yet.
pub(super) fn awaited(desired: &Desired, held: &Held<'_>, name: &ComponentName) -> Option<WaitReason> {
    let node = held.standing.node;
    if node.role != Role::Master {
        return None;
    }

    if desired.renderer.has_charter(name) {
        let Some(charter) = charter(desired, name) else {
            return Some(WaitReason::InitialMembers { component: name.clone() });
        };
        let seat = held.standing.address.and_then(|address| charter.seat_at(held.name, address));
        return seat.is_none().then(|| WaitReason::Admission { component: name.clone() });
    }
    let early = desired.renderer.needs_nodes(name) && !is_counted(desired, held.name, node);
    early.then_some(WaitReason::FullMembership)
}

/// Whether a component waits on a master for that to become a member.
pub(crate) fn is_kept_out(
    desired: &Desired,
    name: &NodeName,
    node: &DesiredNode,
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

/// Since when a member has been asked for the change that is under way.
pub(crate) fn asked_since(
    draft: &Draft<'_>,
    asked: Option<(&&NodeName, &Standing<'_>)>,
    name: &ComponentName,
    charter: &Charter,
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

pub(crate) fn charter_id(component: &ComponentName, serial: u64) -> StepId {
    StepId::Charter { component: component.clone(), serial }
}

/// The serial of the first members, who may come after others that are no more.
pub(crate) fn first_serial(desired: &Desired, name: &ComponentName) -> u64 {
    desired.state.members().get(name).map_or(0, |spent| spent.serial + 1)
}

/// Whether a node is to be a master, on the machine that it has.
pub(crate) fn stays(desired: &Desired, node: &NodeName) -> bool {
    let declared = desired.nodes.get(node).filter(|node| node.role == Role::Master);
    declared.is_some_and(|node| !desired.is_replaced(&node.machine))
}

/// How a member is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Health {
    /// It is heard, and healthy.
    Well,
    /// It is not, and may be again.
    Unwell(String),
    /// Its machine is gone, or has become another one.
    Dead,
}

/// How the member `node` of `component` is.
pub(crate) fn health(
    draft: &Draft<'_>,
    standings: &Standings<'_>,
    component: &ComponentName,
    node: &NodeName,
    seat: &Seat,
) -> Health {
    let heard = heard(draft, standings, node);
    let healthy = is_healthy(heard, component);
    match machine(draft.desired, draft.observed, node) {
        // A place may for a while not show what is there.
        None if heard.is_some() || is_hidden(draft.observed) => {
            Health::Unwell(format!("the machine of {node} is not seen"))
        }
        None => Health::Dead,
        Some(machine) if machine.address.is_some_and(|address| address != seat.address) && healthy => {
            Health::Unwell(format!("the machine of {node} has another address than {}", seat.address))
        }
        Some(machine) if machine.address.is_some_and(|address| address != seat.address) => Health::Dead,
        Some(_) if heard.is_none() => Health::Unwell(format!("{node} is not heard")),
        Some(_) if !healthy => Health::Unwell(format!("{component} is not healthy on {node}")),
        Some(_) => Health::Well,
    }
}

pub(crate) fn is_healthy(heard: Option<&Heard>, component: &ComponentName) -> bool {
    let status = heard.and_then(|heard| heard.status.components.get(component));
    status.is_some_and(|status| status.phase == Phase::Healthy)
}

/// The last word of a node, declared or not, if it is recent.
pub(crate) fn heard<'a>(draft: &Draft<'a>, standings: &Standings<'a>, node: &NodeName) -> Option<&'a Heard> {
    if let Some(standing) = standings.get(node) {
        return standing.heard;
    }
    let silence = u64::from(draft.desired.limits.silence_seconds) * 1000;
    let heard = draft.observed.nodes.get(node)?.heard.as_ref()?;
    Some(heard).filter(|heard| draft.now.since(heard.at) < silence)
}

fn machine<'a>(desired: &Desired, observed: &'a Observed, node: &NodeName) -> Option<&'a MachineSeen> {
    let path = path_of(desired, observed, node)?;
    observed.resources.get(&path)?.machine.as_ref()
}

fn path_of(desired: &Desired, observed: &Observed, node: &NodeName) -> Option<ResourcePath> {
    let named = |path: &&ResourcePath| path.kind == ResourceKind::Machine && path.name == node.as_str();
    let declared = desired.nodes.get(node).map(|node| node.machine.clone());
    declared.or_else(|| observed.resources.keys().find(named).cloned())
}

/// Whether the machine of a node that is seen nowhere may be there all the same: in whatever site cannot be seen, since nodes move.
fn is_hidden(observed: &Observed) -> bool {
    !observed.blind.is_empty()
}

/// How many members of anything have a machine that may be there, and how many members there are.
pub(crate) fn seats_there(desired: &Desired, observed: &Observed) -> (usize, usize) {
    let all = seated(desired).len();
    (all - members_missed(desired, observed).len(), all)
}

/// The members of anything whose machine no place shows, though all places were seen.
pub fn members_missed<'a>(desired: &'a Desired, observed: &Observed) -> BTreeSet<&'a NodeName> {
    let missed = |node: &&NodeName| machine(desired, observed, node).is_none() && !is_hidden(observed);
    seated(desired).into_iter().filter(missed).collect()
}

fn seated(desired: &Desired) -> BTreeSet<&NodeName> {
    desired.state.members().values().flat_map(|charter| charter.seats.keys()).collect()
}

/// Whether nothing depends any more on a machine, by the name of its node. Who is being let in may be a member already.
pub(crate) fn may_vanish(desired: &Desired, node: &NodeName) -> bool {
    let mut changes = desired.state.members().values().filter_map(|charter| charter.change.as_ref());
    seat_of(desired, node).is_none()
        && !changes.any(|pending| pending.node == *node)
        && !desired.state.bootstrap_nodes().values().any(|founder| founder == node)
}

/// What a member's checks for changes lack.
pub(crate) struct Unreplicated {
    pub(crate) since: Timestamp,
    pub(crate) gate: Box<UpgradeGate>,
    pub(crate) seen: String,
}

/// What the checks for changes of `name` lack on those with a vote, but for one that is about to change.
pub(crate) fn unreplicated(
    draft: &Draft<'_>,
    standings: &Standings<'_>,
    name: &ComponentName,
    but_for: Option<&NodeName>,
) -> Option<Unreplicated> {
    let charter = &draft.desired.state.members()[name];
    let voters = charter.voters().filter(|(node, _)| Some(*node) != but_for);
    for (node, standing) in voters.filter_map(|(node, _)| Some((node, standings.get(node)?))) {
        let Some(heard) = standing.heard else { continue };
        let after =
            standing.seen.and_then(|seen| seen.since.get(name)).map(|(_, at)| *at).unwrap_or_default();
        for (check, holds) in draft.desired.renderer.checks_for_changes(name) {
            let result = heard.status.components.get(name).and_then(|status| status.checks.get(check));
            let Some((since, seen)) = lacking(heard, result, after, draft.observed.listening_since()) else {
                continue;
            };
            let gate = Box::new(UpgradeGate {
                node: node.clone(),
                component: name.clone(),
                check: check.to_owned(),
                description: holds.to_owned(),
            });
            return Some(Unreplicated { since, gate, seen });
        }
    }
    None
}
