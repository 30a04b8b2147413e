//! A change that does not work on the first node that gets it: that one goes back by itself, and nobody else gets it.

use std::fs;
use std::time::Duration;

use castrum_planner::event::What;
use castrum_planner::plan::StepId;

use crate::world::{APPLY, World};

const MASTERS: &[(&str, &str, u32)] = &[("masters", "master", 3)];
/// The exit code of a health gate that did not open.
const HEALTH: i32 = 23;
/// The cluster's own check, of something that the stack has nothing against.
const OWN_CHECK: &str = "checks:
  kept: { description: Measurements are not kept for 13 days., run: checks/kept.sh, roles: [master], every: 2s }
";
const OWN_SCRIPT: &str = "#!/bin/sh
pgrep -f '[r]etention.time=13d' >/dev/null && { echo it brings bad luck; exit 2; }
exit 0
";

#[test]
fn a_change_that_does_not_work_is_tried_on_one_node_which_goes_back() {
    let world = World::new("fallback", MASTERS, OWN_CHECK);
    fs::create_dir(world.dir().join("checks")).expect("a folder");
    fs::write(world.dir().join("checks/kept.sh"), OWN_SCRIPT).expect("a script");
    world.apply_well();
    // A valid duration that overflows in Prometheus, which then fails to start.
    world.edit("{ name: swarm }", "{ name: swarm, settings: { prometheus: { retention: 999y } } }");
    is_tried_on_one_which_goes_back(&world, "prometheus");
    // To this one only the cluster's own check objects. It may take its time to hold, as long as the process runs.
    world.edit("999y", "13d");
    world.edit("checks:", "timeouts: { ready: 45s }\nchecks:");
    is_tried_on_one_which_goes_back(&world, "it brings bad luck");
    world.destroy_well();
}

pub(crate) fn is_tried_on_one_which_goes_back(world: &World, why: &str) {
    let before = world.units();
    let ran = world.apply();
    assert_eq!(ran.code, HEALTH, "{}", ran.tail());
    eprintln!("fallback: refused after {:?}", ran.took);
    let back = "it went back to what it ran before the change of prometheus";
    assert!(ran.stderr.contains(back) && ran.stderr.contains(why), "{}", ran.tail());
    let given_to = given(world);
    let [first] = given_to.as_slice() else { panic!("somebody else got it: {given_to:?}") };
    let nodes: Vec<&str> = world.nodes().iter().map(String::as_str).collect();
    world.await_healthy(Duration::from_mins(2), &nodes, |_| true);
    let after = world.units();
    let other = |unit: &&(String, String)| before.get(*unit) != after.get(*unit);
    let started: Vec<_> = after.keys().filter(other).collect();
    let prometheus = (first.clone(), "castrum-prometheus.service".to_owned());
    assert_eq!(started, [&prometheus], "only what was changed and changed back was started");
    let runs = world.on(first, "pgrep -a prometheus");
    assert!(runs.contains("retention.time=7d"), "{runs}");

    let ran = world.start(&["apply", "--yes"]).wait(APPLY);
    assert_eq!((ran.code, given(world).len()), (HEALTH, 0), "the same is not tried again\n{}", ran.tail());
    assert_eq!(world.units(), after);
}

/// The nodes that the last run gave something to.
fn given(world: &World) -> Vec<String> {
    let journal = world.journal();
    let nodes = journal.last_run().iter().filter_map(|event| match &event.what {
        What::StepStarted { id: StepId::Publish { node, .. }, .. } => Some(node.to_string()),
        _ => None,
    });
    nodes.collect()
}
