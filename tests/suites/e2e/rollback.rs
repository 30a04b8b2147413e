//! A change that fails on the first node makes that node roll back by itself, and reaches no other node.

use std::time::Duration;

use castrum_planner::event::EventKind;
use castrum_planner::plan::StepId;

use super::with_edit;
use crate::world::{APPLY_TIMEOUT, TestCluster};

/// Exit code of a rollout that stopped at a failed health check.
const HEALTH: i32 = 23;
/// A custom check that fails for a setting that the stack's own checks accept.
pub(super) const CUSTOM_CHECK: &str = "checks:
  kept: { description: The greeting is polite., run: checks/kept.sh, roles: [master], every: 2s }
";
pub(super) const CUSTOM_CHECK_SCRIPT: &str = "#!/bin/sh
grep -q rude /opt/castrum/active/web/config/index.html && { echo forbidden greeting; exit 2; }
exit 0
";

pub(super) fn crashing_change_rolls_back(world: &TestCluster) {
    with_edit(world, "stack: {", "stack: { settings: { web: { directives: broken; } },", || {
        assert_first_node_rolls_back(world, "unknown directive");
    });
}

/// Only the custom check fails. The process keeps running, so the node waits for the ready timeout before it rolls back.
pub(super) fn change_that_fails_a_custom_check_rolls_back(world: &TestCluster) {
    with_edit(world, "ready: 8m", "ready: 30s", || {
        world.configure_stack("settings: { web: { greeting: rude } }");
        assert_first_node_rolls_back(world, "forbidden greeting");
    });
}

fn assert_first_node_rolls_back(world: &TestCluster, why: &str) {
    let before = world.units();
    let ran = world.apply();
    assert_eq!(ran.code, HEALTH, "{}", ran.tail());
    eprintln!("rollback: `apply` failed after {:?}", ran.took);
    let rollback_message = "the node rolled back the change of web";
    let output = ran.stderr.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(output.contains(rollback_message) && output.contains(why), "{}", ran.tail());
    let updated = published_nodes(world);
    let [first] = updated.as_slice() else { panic!("exactly one node should get the change: {updated:?}") };
    let nodes: Vec<&str> = world.nodes().iter().map(String::as_str).collect();
    world.await_healthy(Duration::from_mins(2), &nodes, |_| true);
    let after = world.units();
    let other = |unit: &&(String, String)| before.get(*unit) != after.get(*unit);
    let started: Vec<_> = after.keys().filter(other).collect();
    let web = (first.clone(), "castrum-web.service".to_owned());
    assert_eq!(started, [&web], "only the web server on the first node should restart");
    assert_eq!(world.page(first), format!("hello from {first}"));

    let ran = world.start(&["apply", "--yes"]).wait(APPLY_TIMEOUT);
    assert_eq!(
        (ran.code, published_nodes(world).len()),
        (HEALTH, 0),
        "the failed change should not be retried\n{}",
        ran.tail()
    );
    assert_eq!(world.units(), after);
}

/// The nodes for which the last run published a manifest.
fn published_nodes(world: &TestCluster) -> Vec<String> {
    let journal = world.journal();
    let nodes = journal.last_run().iter().filter_map(|event| match &event.kind {
        EventKind::StepStarted { id: StepId::Publish { node, .. }, .. } => Some(node.to_string()),
        _ => None,
    });
    nodes.collect()
}
