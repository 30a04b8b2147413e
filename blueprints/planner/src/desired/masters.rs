//! Finds the masters whose membership disagrees with the blueprint in a way that changes the desired nodes.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::membership::Charter;
use castrum_model::names::{ComponentName, GroupName, NodeName, ResourceKind, ResourcePath, Role};

use super::{Desired, DesiredNode};
use crate::observed::Observed;

/// The undeclared masters that must stay masters for now, because the declared ones do not have enough votes yet. They admit
/// the new masters, and the other nodes reach the cluster through them until then.
pub(super) fn still_needed(desired: &Desired, observed: &Observed) -> Vec<(NodeName, DesiredNode)> {
    let charters = || desired.state.members().values().filter(|charter| !charter.seats.is_empty());
    if charters().flat_map(|charter| charter.seats.keys()).all(|name| desired.nodes.contains_key(name)) {
        return Vec::new();
    }
    let machines = observed.resources.keys().filter(|path| path.kind == ResourceKind::Machine);
    let machines: BTreeMap<&str, &ResourcePath> = machines.map(|path| (path.name.as_str(), path)).collect();
    let has_vote = |name: &&NodeName| {
        machines.contains_key(name.as_str())
            && charters().all(|charter| charter.seats.get(*name).is_some_and(|seat| !seat.learning))
    };
    let voters: BTreeSet<&NodeName> =
        charters().flat_map(|charter| charter.seats.keys()).filter(has_vote).collect();
    let masters = || desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
    let able = masters().filter(|(name, _)| voters.contains(name)).count();
    if able * 2 >= voters.len() || able == masters().count() {
        return Vec::new();
    }
    // Where nothing but the name of a group is another one, its labels are those that its nodes have.
    let labels = masters().next().map(|(_, node)| node.labels.clone()).unwrap_or_default();
    let former = voters.into_iter().filter(|name| !desired.nodes.contains_key(*name)).filter_map(|name| {
        let (machine, labels) = (machines[name.as_str()].clone(), labels.clone());
        let (group, role) = (group_of(name)?, Role::Master);
        let next_site = machine.site.clone();
        let node = DesiredNode { role, next_role: role, group, machine, next_site, boot_data: true, labels };
        Some((name.clone(), node))
    });
    former.collect()
}

fn group_of(node: &NodeName) -> Option<GroupName> {
    node.as_str().rsplit_once('-')?.0.parse().ok()
}

/// The masters that were removed as members and then declared again before their machine was deleted. Their data belongs to a
/// removed member and cannot rejoin, so their machines must be replaced.
pub(super) fn removed_members(desired: &Desired, observed: &Observed) -> Vec<NodeName> {
    let known = desired.renderer.chartered();
    let charters = desired.state.members().iter();
    let charters: Vec<_> = charters.filter(|(name, c)| known.contains(name) && !c.seats.is_empty()).collect();
    if charters.is_empty() || !desired.state.restores().is_empty() {
        return Vec::new();
    }
    let masters = desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
    let removed = masters.filter(|(name, node)| {
        let machine = observed.resources.get(&node.machine).and_then(|seen| seen.machine.as_ref());
        let heard = observed.nodes.get(*name).and_then(|seen| seen.heard.as_ref());
        // What the machine before it said says nothing of this one.
        let heard = heard.filter(|heard| machine.is_some_and(|machine| heard.at >= machine.created_at));
        let seated = |charter: &Charter| charter.seats.contains_key(*name);
        let is_member = charters.iter().any(|(_, charter)| seated(charter));
        let was_member = |(component, charter): &(&ComponentName, &Charter)| {
            let for_masters = desired.renderer.roles(component).iter().eq([&Role::Master]);
            let holds = heard.is_some_and(|heard| heard.status.components.contains_key(*component));
            // Whoever comes begins with nothing of it before it has a seat.
            holds && !seated(charter) && (for_masters || is_member)
        };
        charters.iter().any(was_member)
    });
    removed.map(|(name, _)| name.clone()).collect()
}
