//! Places the pending pods, and then finds the nodes that are not needed.

use castrum_model::names::Timestamp;

use super::simulation::Simulation;
use super::types::{Decision, Group, Objects};
use super::{pods, scale_down, scale_up};

pub fn decide<'a>(objects: &'a Objects, groups: &'a [Group], now: Timestamp) -> Decision<'a> {
    let daemon_pods = pods::daemon_templates(&objects.daemon_sets, &objects.quotas);
    let mut simulation = Simulation::new(objects, groups, &daemon_pods);

    let mut decision = Decision::default();
    let placed = scale_up::place_pending_pods(&mut simulation, objects, groups, now, &mut decision);
    scale_down::find_unneeded_nodes(&mut simulation, objects, groups, &placed, &mut decision);
    decision
}
