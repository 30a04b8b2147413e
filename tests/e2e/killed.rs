//! Kills `apply` with SIGKILL at many points. One final `apply` must complete the cluster without manual
//! repair.

use std::time::Duration;

use castrum_planner::event::Event;

use crate::world::{SMALL, TestCluster, is_component_phase, is_event, is_node_event, is_step_event};

/// A point at which to kill the CLI: a description, and a predicate for the event that marks it.
pub(crate) type KillPoint = (&'static str, fn(&Event) -> bool);

/// Kill points in run order, so that each can still be reached after the previous kill.
const KILL_POINTS: &[KillPoint] = &[
    ("the run has started", |event| is_event(event, "run-started")),
    ("the first machine is being created", |event| {
        is_step_event(event, "step-started", "ensure here/machine/masters-1")
    }),
    ("a machine is being created", |event| {
        is_step_event(event, "step-started", "ensure here/machine/agents-1")
    }),
    ("a master is being enrolled", |event| is_step_event(event, "step-started", "enroll masters-1")),
    ("a master has joined", |event| is_node_event(event, "node-joined", "masters-1")),
    ("artifacts are being uploaded", |event| is_step_event(event, "step-started", "upload to masters-1")),
    ("the first manifest is being published", |event| {
        is_step_event(event, "step-started", "publish masters-1@1")
    }),
    ("a bootstrap node is being pinned", |event| is_step_event(event, "step-started", "bootstrap swarm")),
    ("the swarm is being joined", |event| is_component_phase(event, "swarm", "joining")),
    ("the last component is being fetched", |event| is_component_phase(event, "edge", "fetching")),
];

#[test]
fn apply_killed_at_any_stage_is_completed_by_the_next_apply() {
    let world = TestCluster::new("killed", SMALL, "");
    for (kill_point, matches_event) in KILL_POINTS {
        kill_when(&world, kill_point, *matches_event);
    }
    let id = world.id();
    world.apply_ok();
    assert_eq!(world.id(), id, "the cluster ID changed");
    let nodes: Vec<&str> = world.nodes().iter().map(String::as_str).collect();
    world.await_healthy(Duration::from_mins(2), &nodes, |_| true);
    world.assert_no_duplicates();
    world.apply_ok();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "a second `apply` changed something");
    world.destroy_ok();
}

/// Starts an `apply` and kills it at the first event for which `matches_event` is true.
pub(crate) fn kill_when(world: &TestCluster, kill_point: &str, matches_event: fn(&Event) -> bool) {
    let mut apply = world.follow(&["apply", "--yes"]);
    apply.wait_for_event(kill_point, matches_event);
    apply.run.kill();
}
