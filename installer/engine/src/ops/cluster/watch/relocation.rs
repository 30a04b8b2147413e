//! Chooses other zones for the reclaimed nodes that their own zones cannot bring back. This module performs no I/O.
//!
//! A node's name decides its zone, so a spare node of the same group takes the place of the reclaimed one.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use castrum_model::names::{NodeName, Timestamp};
use castrum_planner::desired::{Desired, DesiredNode};
use castrum_planner::observed::Observed;
use castrum_watch::policy::WatchedNode;

/// The successor of each node that should leave a paused zone. It is from the zone with the most spare nodes.
///
/// Zones that have failed before come last, because a pause can end while the next zone is tried.
pub(super) fn successors(
    desired: &Desired,
    observed: &Observed,
    nodes: &[WatchedNode],
    now: Timestamp,
) -> BTreeMap<NodeName, NodeName> {
    let is_paused =
        |node: &DesiredNode| desired.state.scaling().is_paused(&node.group, node.zone.as_deref(), now);
    let is_available =
        |node: &DesiredNode| !is_paused(node) && !observed.resources.contains_key(&node.machine);
    let mut spare_nodes: BTreeMap<_, _> =
        desired.spare_nodes.iter().filter(|(_, node)| is_available(node)).collect();

    let mut successors = BTreeMap::new();
    for WatchedNode { name, .. } in nodes.iter().filter(|node| node.may_relocate()) {
        let node = &desired.nodes[name];
        if !is_paused(node) {
            continue;
        }

        // At the start of time, no recorded pause has ended.
        let failed_zones = desired.state.scaling().paused_zones(&node.group, Timestamp(0));
        let candidates = || spare_nodes.iter().filter(|(_, spare)| spare.group == node.group);
        let best = candidates().min_by_key(|(name, spare)| {
            let in_same_zone = candidates().filter(|(_, other)| other.zone == spare.zone).count();
            let has_failed = spare.zone.as_deref().is_some_and(|zone| failed_zones.contains_key(zone));
            // The names are sorted as text, in which 10 precedes 2.
            (has_failed, Reverse(in_same_zone), name.as_str().len())
        });
        if let Some((&successor, _)) = best {
            spare_nodes.remove(successor);
            successors.insert(name.clone(), successor.clone());
        }
    }
    successors
}
