//! One cluster with three masters goes through every main operation once.
//!
//! The other modules examine each operation in depth, on clusters of their own.

use std::time::Duration;

use super::backup::{backup_for, get, put, take_backup};
use super::full::assert_workload_runs;
use super::killed::kill_when;
use super::members::{machine_id, members};
use super::{DESTROY, access, rollback, user_data};
use crate::world::{
    APPLY_TIMEOUT, LARGE, Scenario, TestCluster, is_component_phase, is_step_event, run_scenarios, scenario,
    setup,
};

const MASTERS: [&str; 3] = ["masters-1", "masters-2", "masters-3"];
/// Blueprint timeouts that are long enough for a busy machine.
const LIMITS: &str = "timeouts: { boot: 10m, ready: 8m, heartbeat: 2m }\n";

const SCENARIOS: &[Scenario] = &[
    setup("install", &install_survives_kill_9),
    scenario("user data", &user_data::assert_user_data_is_valid),
    scenario("workload", &assert_workload_runs),
    scenario("agent key", &access::assert_agent_key_opens_only_its_own_api),
    scenario("authorized keys", &super::recover::assert_authorized_keys_reach_existing_nodes),
    scenario("failed change", &rollback::crashing_change_rolls_back),
    scenario("failed custom check", &rollback::change_that_fails_a_custom_check_rolls_back),
    scenario("change", &change_survives_kill_9_and_restarts_only_its_component),
    scenario("replace", &replaced_master_rejoins),
    scenario("backup and restore", &restore_returns_to_the_backup),
    DESTROY,
];

#[test]
fn cluster_with_three_masters_survives_its_whole_life_cycle() {
    let world = TestCluster::new("lifecycle", LARGE, &[LIMITS, rollback::CUSTOM_CHECK].concat());
    world.write("checks/kept.sh", rollback::CUSTOM_CHECK_SCRIPT);
    run_scenarios("lifecycle", &world, SCENARIOS);
}

fn install_survives_kill_9(world: &TestCluster) {
    kill_when(world, "a machine is being created", |event| {
        is_step_event(event, "step-started", "ensure here/machine/masters-1")
    });
    let cluster = world.id();
    kill_when(world, "etcd is starting", |event| is_component_phase(event, "etcd", "starting"));
    world.apply_ok();
    assert_eq!(world.id(), cluster);
    assert_converged(world);
}

fn change_survives_kill_9_and_restarts_only_its_component(world: &TestCluster) {
    let before = world.units();
    world.configure_stack("settings: { web: { greeting: welcome } }");
    world.edit("timeouts:", "rollout: { minReady: 1s }\ntimeouts:");
    kill_when(world, "the first master has the change", |event| {
        is_step_event(event, "step-done", "publish masters-")
    });
    world.apply_ok();
    let after = world.units();
    let restarted = after.iter().filter(|(unit, start)| before.get(*unit) != Some(start));
    let restarted: Vec<_> = restarted.map(|((node, unit), _)| (node.as_str(), unit.as_str())).collect();
    assert_eq!(restarted.len(), world.nodes().len(), "{restarted:?}");
    for (node, unit) in restarted {
        assert_eq!(unit, "castrum-web.service", "{node}");
        assert_eq!(world.page(node), format!("welcome from {node}"));
    }
}

fn replaced_master_rejoins(world: &TestCluster) {
    put(world, "written", "before-replace");
    let before = machine_id(world, "masters-3");
    succeed(world, &["node", "replace", "masters-3", "--yes"]);
    assert_ne!(machine_id(world, "masters-3"), before, "masters-3 is still the same machine");
    assert_eq!(members(world), MASTERS);
    assert_eq!(get(world, "masters-3", "written"), "before-replace");
    assert_converged(world);
}

fn restore_returns_to_the_backup(world: &TestCluster) {
    put(world, "written", "before-backup");
    let backups = take_backup(world, &[]);
    let etcd = backup_for(&backups, "etcd")["name"].as_str().expect("the name is a string");
    put(world, "written", "after-backup");

    succeed(world, &["backup", "restore", etcd, "--yes"]);
    for master in MASTERS {
        assert_eq!(get(world, master, "written"), "before-backup", "{master}");
    }
    assert_converged(world);
}

fn succeed(world: &TestCluster, arguments: &[&str]) {
    let ran = world.start(arguments).wait(APPLY_TIMEOUT);
    assert_eq!(ran.code, 0, "castrum {arguments:?} failed\n{}", ran.tail());
}

/// Asserts that all nodes are healthy, no resource exists twice, and another `apply` has nothing to do.
fn assert_converged(world: &TestCluster) {
    let nodes: Vec<&str> = world.nodes().iter().map(String::as_str).collect();
    world.await_healthy(Duration::from_mins(2), &nodes, |_| true);
    world.assert_no_duplicates();
    world.assert_converged();
}
