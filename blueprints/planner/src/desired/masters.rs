//! Finds the masters whose membership disagrees with the blueprint in a way that changes the desired nodes.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::membership::MemberList;
use castrum_model::names::{ComponentName, GroupName, NodeName, ResourceKind, ResourcePath, Role};

use super::{Desired, DesiredNode};
use crate::observed::Observed;

/// The undeclared masters that must stay masters for now, because the declared ones do not have enough votes
/// yet. They add the new masters, and the other nodes reach the cluster through them until then.
pub(super) fn still_needed(desired: &Desired, observed: &Observed) -> Vec<(NodeName, DesiredNode)> {
    let member_lists =
        || desired.state.members().values().filter(|member_list| !member_list.members.is_empty());
    if member_lists()
        .flat_map(|member_list| member_list.members.keys())
        .all(|name| desired.nodes.contains_key(name))
    {
        return Vec::new();
    }
    let machines = observed.resources.keys().filter(|path| path.kind == ResourceKind::Machine);
    let machines: BTreeMap<&str, &ResourcePath> = machines.map(|path| (path.name.as_str(), path)).collect();
    let has_vote = |name: &&NodeName| {
        machines.contains_key(name.as_str())
            && member_lists()
                .all(|member_list| member_list.members.get(*name).is_some_and(|member| !member.is_learner))
    };
    let voters: BTreeSet<&NodeName> =
        member_lists().flat_map(|member_list| member_list.members.keys()).filter(has_vote).collect();
    let masters = || desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
    let declared_voters = masters().filter(|(name, _)| voters.contains(name)).count();
    if declared_voters * 2 >= voters.len() || declared_voters == masters().count() {
        return Vec::new();
    }
    // If the group was only renamed, its labels match those of the old masters.
    let labels = masters().next().map(|(_, node)| node.labels.clone()).unwrap_or_default();
    let former = voters.into_iter().filter(|name| !desired.nodes.contains_key(*name)).filter_map(|name| {
        let (machine, labels) = (machines[name.as_str()].clone(), labels.clone());
        let (group, role) = (group_of(name)?, Role::Master);
        let next_site = machine.site.clone();
        let node = DesiredNode { role, next_role: role, group, machine, next_site, user_data: true, labels };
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
    let known = desired.renderer.components_with_member_list();
    let member_lists = desired.state.members().iter();
    let member_lists: Vec<_> =
        member_lists.filter(|(name, c)| known.contains(name) && !c.members.is_empty()).collect();
    if member_lists.is_empty() || !desired.state.restores().is_empty() {
        return Vec::new();
    }
    let masters = desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
    let removed = masters.filter(|(name, node)| {
        let machine =
            observed.resources.get(&node.machine).and_then(|observation| observation.machine.as_ref());
        let heartbeat = observed.nodes.get(*name).and_then(|observation| observation.heartbeat.as_ref());
        // Ignore a heartbeat from the node's previous machine.
        let heartbeat =
            heartbeat.filter(|heartbeat| machine.is_some_and(|machine| heartbeat.at >= machine.created_at));
        let is_listed = |member_list: &MemberList| member_list.members.contains_key(*name);
        let is_member = member_lists.iter().any(|(_, member_list)| is_listed(member_list));
        let was_member = |(component, member_list): &(&ComponentName, &MemberList)| {
            let for_masters = desired.renderer.roles(component).iter().eq([&Role::Master]);
            let runs =
                heartbeat.is_some_and(|heartbeat| heartbeat.status.components.contains_key(*component));
            // A new master does not run the component before it becomes a member.
            runs && !is_listed(member_list) && (for_masters || is_member)
        };
        member_lists.iter().any(was_member)
    });
    removed.map(|(name, _)| name.clone()).collect()
}
