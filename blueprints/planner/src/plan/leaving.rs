//! Leaving: a node that is not declared any more gives its workload to others, and is a member of nothing, before its machine
//! goes.
//!
//! Nobody that serves begins to leave before all have come that are to serve in its role. All that leave then are cordoned before
//! one is drained: what goes elsewhere does not come to one that leaves as well.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::availability::Leave;
use castrum_model::names::{ComponentName, NodeName, ResourceKind, ResourcePath, Role, Timestamp};
use castrum_model::planted;
use castrum_model::resource::{PowerState, ResourceSpec};
use castrum_model::status::Phase;

use super::draft::{Draft, Wait};
use super::hope::Hope;
use super::newcomers::Newcomers;
use super::nodes::Standings;
use super::proof::role_of;
use super::surplus::{NOT_DECLARED, remove, was_master};
use super::{Action, Gate};
use crate::desired::{Desired, DesiredNode};
use crate::observed::{Observed, Parting};

/// Somebody who leaves for good.
struct Leaver<'a> {
    path: &'a ResourcePath,
    node: NodeName,
    made_at: Timestamp,
    /// Whether it takes nothing more.
    cordoned: bool,
    /// The role that it serves in; `None`: it does not.
    serves: Option<Role>,
    /// Who is to have its machine, where that is lent.
    heir: Option<&'a NodeName>,
}

/// The next step of seeing off each node that leaves for good, by its machine.
pub(super) fn plan<'a>(
    draft: &mut Draft<'a>,
    (standings, hope): (&Standings<'a>, &Hope<'a>),
    machines: &[&'a ResourcePath],
) {
    if machines.is_empty() {
        return;
    }
    let newcomers = Newcomers::of(draft, standings, hope);
    let leavers = leavers(draft, machines);
    let mut awaited = awaited(&newcomers, &leavers);
    let mut free = Vec::new();
    for leaver in &leavers {
        let mut those = leaver.serves.and_then(|role| awaited.get_mut(&role));
        if let Some(those) = those.as_deref().filter(|those| !those.is_empty() && !leaver.cordoned) {
            let subject = format!("remove {}", leaver.path);
            if !newcomers.wait(draft, (subject, &leaver.node), those) {
                draft.stays(leaver.path);
            }
            continue;
        }
        if let Some(those) = &mut those {
            those.extend(leaver.heir);
        }
        free.push(leaver);
    }
    see_all_off(draft, &free);
}

fn leavers<'a>(draft: &mut Draft<'a>, machines: &[&'a ResourcePath]) -> Vec<Leaver<'a>> {
    let (desired, observed) = (draft.desired, draft.observed);
    let heir = |(name, node): (&'a NodeName, &'a DesiredNode)| {
        Some((occupant((desired, observed), &node.machine)?, name))
    };
    let heirs: BTreeMap<&ResourcePath, &NodeName> = desired.nodes.iter().filter_map(heir).collect();
    let leaver = |&path: &&'a ResourcePath| {
        let node: NodeName = path.name.parse().ok()?;
        let machine = observed.resources.get(path).and_then(|seen| seen.machine.as_ref());
        let heard = observed.nodes.get(&node).and_then(|seen| seen.heard.as_ref());
        let heard = heard.filter(|heard| !draft.overdue(heard.at, desired.limits.silence_seconds));
        let is_on = machine.is_some_and(|machine| machine.power == PowerState::On);
        Some(Leaver {
            path,
            made_at: machine.map(|machine| machine.created_at).unwrap_or_default(),
            cordoned: observed.leaving.contains_key(&node),
            serves: heard.filter(|_| is_on).map(|heard| role_of(desired, heard)),
            heir: heirs.get(path).copied(),
            node,
        })
    };
    machines.iter().filter_map(leaver).collect()
}

/// By role, who is to come before others that serve in it begin to leave. Who is to have the machine of one of these comes after it.
fn awaited<'a>(
    newcomers: &Newcomers<'_, 'a>,
    leavers: &[Leaver<'a>],
) -> BTreeMap<Role, BTreeSet<&'a NodeName>> {
    let mut last: BTreeMap<Role, Timestamp> = BTreeMap::new();
    for (role, leaver) in leavers.iter().filter_map(|leaver| Some((leaver.serves?, leaver))) {
        let last = last.entry(role).or_default();
        *last = leaver.made_at.max(*last);
    }
    let later: BTreeSet<&NodeName> =
        leavers.iter().filter(|leaver| !leaver.cordoned).filter_map(|leaver| leaver.heir).collect();
    let first = |(role, since)| (role, newcomers.in_role(role, since).difference(&later).copied().collect());
    last.into_iter().map(first).collect()
}

/// The machine of a node that is not declared any more, where a declared one is to have that: it is lent.
pub(super) fn occupant<'a>(
    (desired, observed): (&Desired, &'a Observed),
    path: &ResourcePath,
) -> Option<&'a ResourcePath> {
    let Some(ResourceSpec::Machine(spec)) = desired.resources.get(path) else { return None };
    let lent = spec.existing.as_ref().filter(|_| !observed.resources.contains_key(path))?;
    let mut on_it = observed.resources.values().filter(|seen| seen.id == lent.address).map(|seen| &seen.path);
    on_it.find(|other| !desired.resources.contains_key(*other))
}

fn see_all_off(draft: &mut Draft<'_>, leavers: &[&Leaver<'_>]) {
    let mut agents = leavers.iter().filter(|leaver| !was_master(draft, leaver.path));
    let cordoned = agents.all(|leaver| leaver.cordoned);
    let mut turns = draft.desired.limits.agents_at_once;
    for leaver in leavers {
        if leaver.cordoned && (!cordoned || turns == 0) {
            await_turn(draft, leaver);
            continue;
        }
        turns -= u32::from(leaver.cordoned);
        if has_left(draft, leaver.node.as_str()) {
            remove(draft, leaver.path, NOT_DECLARED);
        } else {
            see_off(draft, leaver.node.clone(), NOT_DECLARED);
        }
    }
}

/// Whether another machine has the node's name by now: whoever joined under it took the place of the former.
fn has_successor(desired: &Desired, path: &ResourcePath) -> bool {
    desired.nodes.get(path.name.as_str()).is_some_and(|node| node.machine != *path)
}

/// Whether nobody misses a resource that is not declared any more.
pub(super) fn is_unknown(draft: &Draft<'_>, path: &ResourcePath) -> bool {
    let machine = path.kind == ResourceKind::Machine && !has_successor(draft.desired, path);
    let gone = draft.observed.leaving.get(path.name.as_str()) == Some(&Parting::Gone);
    !machine || gone || draft.desired.founders.is_empty()
}

/// Whether nothing is left of a node in the platform, or that knows no nodes.
pub(super) fn has_left(draft: &Draft<'_>, node: &str) -> bool {
    let desired = draft.desired;
    let members = desired.renderer.names().any(|component| desired.renderer.has_availability(component));
    let known = members && !desired.founders.is_empty() && !planted!(LeftUnseen);
    !known || draft.observed.leaving.get(node) == Some(&Parting::Gone)
}

/// The next step of seeing a node off whose turn it is.
pub(super) fn see_off(draft: &mut Draft<'_>, node: NodeName, why: &str) {
    let (verb, leave, reason) = match draft.observed.leaving.get(&node) {
        None => ("cordon", Leave::Cordon, why.to_owned()),
        Some(Parting::Lingers(left)) => {
            ("forget", Leave::Force, format!("of its workload {left} did not end in time"))
        }
        Some(_) => ("drain", Leave::Drain, why.to_owned()),
    };
    draft.step(format!("{verb} {node}"), Action::Leave { node, leave }, reason);
}

/// Whoever had begun to leave and is declared again takes workload again, unless somebody wants it otherwise. What another machine of
/// its name had begun is over.
pub(super) fn take_back(draft: &mut Draft<'_>, standings: &Standings<'_>) {
    let (desired, observed) = (draft.desired, draft.observed);
    for (node, since) in desired.leaving.iter().filter(|(node, _)| !desired.availability.contains_key(*node))
    {
        let Some((standing, heard)) = standings.get(node).and_then(|s| Some((s, s.heard?))) else { continue };
        // Whoever has not joined yet does so as if nothing had been.
        let joined = |name: &ComponentName| {
            let component = heard.status.components.get(name);
            component.is_some_and(|it| matches!(it.phase, Phase::Healthy | Phase::Failing))
        };
        let seen = observed.resources.get(&standing.node.machine).and_then(|seen| seen.machine.as_ref());
        let same = seen.is_some_and(|machine| machine.created_at <= *since);
        let moves = desired.is_replaced(&standing.node.machine) || standing.node.role == Role::Master;
        if same && !moves && desired.availability_of(standing.node.role).any(joined) {
            let action = Action::Leave { node: node.clone(), leave: Leave::Stay };
            draft.step(format!("keep {node}"), action, "had begun to leave, and is declared again");
        }
    }
}

fn await_turn(draft: &mut Draft<'_>, leaver: &Leaver<'_>) {
    draft.wait(Wait {
        subject: format!("remove {}", leaver.path),
        waits_for: "its turn to be drained".to_owned(),
        gate: Gate::Turn,
        last_seen: "others that leave are not done yet".to_owned(),
        since: draft.observed.taken_at,
        node: Some(leaver.node.clone()),
    });
}
