//! A change that fails on the first node makes that node roll back by itself, and reaches no other node.

use std::fs;
use std::time::Duration;

use castrum_planner::event::EventKind;
use castrum_planner::plan::StepId;

use crate::world::{APPLY_TIMEOUT, TestCluster};

const MASTERS: &[(&str, &str, u32)] = &[("masters", "master", 3)];
/// Exit code of a rollout that stopped at a failed health check.
const HEALTH: i32 = 23;
/// A custom check that fails for a setting that the stack's own checks accept.
const CUSTOM_CHECK: &str = "checks:
  kept: { description: The retention is not 13 days., run: checks/kept.sh, roles: [master], every: 2s }
";
const CUSTOM_CHECK_SCRIPT: &str = "#!/bin/sh
pgrep -f '[r]etention.time=13d' >/dev/null && { echo forbidden retention; exit 2; }
exit 0
";

#[test]
fn failing_change_rolls_back_on_the_first_node() {
    let world = TestCluster::new("rollback", MASTERS, CUSTOM_CHECK);
    fs::create_dir(world.dir().join("checks")).expect("a directory");
    fs::write(world.dir().join("checks/kept.sh"), CUSTOM_CHECK_SCRIPT).expect("a script");
    world.apply_ok();
    // A valid duration that overflows in Prometheus, which then fails to start.
    world.edit("{ name: swarm }", "{ name: swarm, settings: { prometheus: { retention: 999y } } }");
    assert_first_node_rolls_back(&world, "prometheus");
    // Only the custom check fails for this value. The process keeps running, so the node waits for the ready
    // timeout before it rolls back.
    world.edit("999y", "13d");
    world.edit("checks:", "timeouts: { ready: 45s }\nchecks:");
    assert_first_node_rolls_back(&world, "forbidden retention");
    world.destroy_ok();
}

pub(crate) fn assert_first_node_rolls_back(world: &TestCluster, why: &str) {
    let before = world.units();
    let ran = world.apply();
    assert_eq!(ran.code, HEALTH, "{}", ran.tail());
    eprintln!("rollback: `apply` failed after {:?}", ran.took);
    let rollback_message = "the node rolled back the change of prometheus";
    let output = ran.stderr.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(output.contains(rollback_message) && output.contains(why), "{}", ran.tail());
    let updated = published_nodes(world);
    let [first] = updated.as_slice() else { panic!("exactly one node should get the change: {updated:?}") };
    let nodes: Vec<&str> = world.nodes().iter().map(String::as_str).collect();
    world.await_healthy(Duration::from_mins(2), &nodes, |_| true);
    let after = world.units();
    let other = |unit: &&(String, String)| before.get(*unit) != after.get(*unit);
    let started: Vec<_> = after.keys().filter(other).collect();
    let prometheus = (first.clone(), "castrum-prometheus.service".to_owned());
    assert_eq!(started, [&prometheus], "only Prometheus on the first node should restart");
    let runs = world.ssh(first, "pgrep -a prometheus");
    assert!(runs.contains("retention.time=7d"), "{runs}");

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
