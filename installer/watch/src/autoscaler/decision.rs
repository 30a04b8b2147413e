//! Places the pending pods, and then finds the nodes that are not needed.

use castrum_config::blueprint::Blueprint;
use castrum_model::names::{NodeName, Timestamp};
use castrum_planner::desired::Desired;
use castrum_planner::record::ScalingLog;

use super::simulation::Simulation;
use super::types::{Decision, Group, Objects};
use super::{pods, scale_down, scale_up};
use crate::action::Repair;

pub fn decide<'a>(objects: &'a Objects, groups: &'a [Group], now: Timestamp) -> Decision<'a> {
    let daemon_pods = pods::daemon_templates(&objects.daemon_sets, &objects.quotas);
    let mut simulation = Simulation::new(objects, groups, &daemon_pods);

    let mut decision = Decision::default();
    let placed = scale_up::place_pending_pods(&mut simulation, objects, groups, now, &mut decision);
    scale_down::find_unneeded_nodes(&mut simulation, objects, groups, &placed, &mut decision);
    decision
}

/// The nodes that `decision` adds, with those that still join. Without any, the unneeded nodes whose time has come.
///
/// As many nodes leave at once as may be unavailable. A node with volumes leaves alone, because a volume that cannot move
/// would keep the others too.
pub fn due_change(
    decision: &Decision<'_>,
    groups: &[Group],
    blueprint: &Blueprint,
    desired: &Desired,
    log: &ScalingLog,
    now: Timestamp,
) -> Option<Repair> {
    let mut added: Vec<_> = decision.additions.keys().copied().cloned().collect();
    let may_continue = |name: &&NodeName| {
        let node = &desired.nodes[*name];
        log.is_joining(name) && !log.is_paused(&node.group, node.zone.as_deref(), now)
    };
    added.extend(groups.iter().flat_map(|group| group.members.keys()).filter(may_continue).cloned());
    if !added.is_empty() {
        return Some(Repair::AddNodes(added));
    }

    let due = groups.iter().flat_map(|group| {
        let autoscale = blueprint.groups[&group.name].autoscale;
        let delay = autoscale.map_or(u32::MAX, |autoscale| autoscale.remove_after_seconds);
        group.members.iter().filter(move |(node, _)| log.is_removal_due(node, delay, now))
    });
    let (with_volumes, others): (Vec<_>, Vec<_>) = due.partition(|(_, member)| member.has_local_volumes);
    let (batch, limit) =
        if others.is_empty() { (with_volumes, 1) } else { (others, desired.limits.max_unavailable as usize) };
    let removed: Vec<_> = batch.into_iter().take(limit).map(|(node, _)| node.clone()).collect();
    (!removed.is_empty()).then_some(Repair::RemoveNodes(removed))
}
