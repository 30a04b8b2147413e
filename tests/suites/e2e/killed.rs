//! Kills `apply` with SIGKILL at a chosen event.

use castrum_planner::event::Event;

use crate::world::TestCluster;

/// A point at which to kill the CLI: a description, and a predicate for the event that marks it.
pub(crate) type KillPoint = (&'static str, fn(&Event) -> bool);

/// Starts an `apply` and kills it at the first event for which `matches_event` is true.
pub(crate) fn kill_when(world: &TestCluster, kill_point: &str, matches_event: fn(&Event) -> bool) {
    let mut apply = world.follow(&["apply", "--yes"]);
    apply.wait_for_event(kill_point, matches_event);
    apply.run.kill();
}
