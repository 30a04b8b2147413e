//! Finds undeclared masters that are still needed for quorum, and declared masters that were removed as members.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::membership::MemberList;
use castrum_model::names::{ComponentName, GroupName, NodeName, ResourceKind, ResourcePath, Role};

use super::{Desired, DesiredNode, named_instance};
use crate::observed::Observed;

/// The undeclared masters that must stay for now: until the declared ones hold half of the votes, or are all
/// voters. They add the new masters, and the other nodes reach the cluster through them until then. They also stay for
/// undeclared agents that know no other master.
pub(super) fn still_needed(desired: &Desired, observed: &Observed) -> Vec<(NodeName, DesiredNode)> {
    let lists = || desired.state.members().values().filter(|list| !list.members.is_empty());
    let members = || lists().flat_map(|list| list.members.keys());
    if members().all(|name| desired.nodes.contains_key(name)) {
        return Vec::new();
    }

    let machines: BTreeMap<&str, &ResourcePath> =
        observed.machine_paths().map(|path| (path.name.as_str(), path)).collect();
    let has_vote = |name: &&NodeName| {
        machines.contains_key(name.as_str())
            && lists().all(|list| list.members.get(*name).is_some_and(|member| !member.is_learner))
    };
    let voters: BTreeSet<&NodeName> = members().filter(has_vote).collect();

    let declared_voters = desired.masters().filter(|(name, _)| voters.contains(name)).count();
    let can_leave = declared_voters * 2 >= voters.len() || declared_voters == desired.masters().count();
    if can_leave && !serve_departing_agents(desired, observed, &voters) {
        return Vec::new();
    }

    // Borrow the other fields from a declared master: if the group was only renamed, they match the old ones.
    let declared = desired.masters().next().map(|(_, node)| node);
    let former = voters.into_iter().filter(|name| !desired.nodes.contains_key(*name)).filter_map(|name| {
        let machine = machines[name.as_str()].clone();
        let mut node = DesiredNode {
            role: Role::Master,
            next_role: Role::Master,
            group: group_of(name)?,
            next_site: machine.site.clone(),
            named_instance: desired.undeclared_hosts.get(&machine).and_then(named_instance),
            machine,
            user_data: true,
            os_update: desired.state.os_updates().number_of(name, desired.os_update),
            ..declared?.clone()
        };

        if node.machine.site != declared?.machine.site {
            // The old master must not restart for, or wait for, something that only the new site has.
            let mut in_site = observed.resources.keys().filter(|path| path.site == node.machine.site);
            node.is_load_balanced = in_site.any(|path| path.kind == ResourceKind::LoadBalancer);
            node.zone = None;
            node.disks.clear();
        }
        Some((name.clone(), node))
    });
    former.collect()
}

/// Whether an undeclared agent is older than all declared masters. It gets no new manifest, so without the old `voters` it would
/// lose the API before its volumes and pods have moved.
fn serve_departing_agents(desired: &Desired, observed: &Observed, voters: &BTreeSet<&NodeName>) -> bool {
    let created_at = |path: &ResourcePath| observed.machine(path).map(|machine| machine.created_at);
    let first_master = desired.masters().filter_map(|(_, node)| created_at(&node.machine)).min();
    let is_dependent = |path: &ResourcePath| {
        let name = path.node().filter(|name| !desired.nodes.contains_key(name) && !voters.contains(name));
        let heartbeat = name.and_then(|name| observed.heartbeat(&name));
        heartbeat.is_some_and(|heartbeat| desired.infer_role(heartbeat) != Role::Master)
            && created_at(path) < first_master
    };

    // The agents would wait for their successor, and that for the host of an old master.
    let awaits_host = |node: &DesiredNode| {
        desired
            .occupant(observed, &node.machine)
            .and_then(ResourcePath::node)
            .is_some_and(|name| voters.contains(&name))
    };
    observed.machine_paths().any(is_dependent) && !desired.nodes.values().any(awaits_host)
}

fn group_of(node: &NodeName) -> Option<GroupName> {
    node.as_str().rsplit_once('-')?.0.parse().ok()
}

/// The masters that were removed as members but are declared and still have their machine. Their data belongs to a
/// removed member, so their machines must be replaced, unless the component can rejoin and the node was not decommissioned.
pub(super) fn removed_members(desired: &Desired, observed: &Observed) -> Vec<NodeName> {
    let known = desired.renderer.components_with_member_list();
    let member_lists = desired.state.members().iter();
    let member_lists: Vec<_> =
        member_lists.filter(|(name, c)| known.contains(name) && !c.members.is_empty()).collect();
    if member_lists.is_empty() || !desired.state.restores().is_empty() {
        return Vec::new();
    }

    let removed = desired.masters().filter(|(name, node)| {
        let machine = observed.machine(&node.machine);
        // Ignore a heartbeat from the node's previous machine.
        let heartbeat = observed
            .heartbeat(name)
            .filter(|heartbeat| machine.is_some_and(|machine| heartbeat.at >= machine.created_at));

        let is_listed = |list: &MemberList| list.members.contains_key(*name);
        let is_member = member_lists.iter().any(|(_, list)| is_listed(list));
        let was_decommissioned = desired.state.decommissioned_nodes().any(|(node, _)| node == *name);
        let was_member = |(component, list): &(&ComponentName, &MemberList)| {
            let for_masters = desired.renderer.roles(component).iter().eq([&Role::Master]);
            let runs =
                heartbeat.is_some_and(|heartbeat| heartbeat.status.components.contains_key(*component));
            let rejoins = desired.renderer.can_rejoin(component) && !was_decommissioned;
            // Running the component implies past membership: a new master starts it only as a member.
            runs && !is_listed(list) && (for_masters || is_member) && !rejoins
        };
        member_lists.iter().any(was_member)
    });
    removed.map(|(name, _)| name.clone()).collect()
}
