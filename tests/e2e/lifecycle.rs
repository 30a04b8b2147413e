//! The smoke test of `make test`: one cluster with three masters goes through every main operation once.
//!
//! The other modules examine each operation in depth, on clusters of their own (`make test-e2e`).

use std::time::{Duration, Instant};

use castrum_tests::tell;

use crate::backup::{get, item_of, put, taken};
use crate::full::work_is_done;
use crate::killed::kill_when;
use crate::members::{managers, members};
use crate::rollback::is_tried_on_one_which_goes_back;
use crate::world::{APPLY, LARGE, World, of_component, of_step, until};
use crate::{access, health, user_data};

const MASTERS: [&str; 3] = ["masters-1", "masters-2", "masters-3"];
/// Long enough for a busy machine. No stage waits for one of these to expire.
const LIMITS: &str = "timeouts: { boot: 10m, ready: 8m, heartbeat: 2m }\n";

/// A named part of the test. Each stage starts from the cluster that the previous one left.
type Stage = (&'static str, fn(&World));

const STAGES: &[Stage] = &[
    ("install", install_survives_kill_9),
    ("user data", user_data::assert_user_data_is_valid),
    ("container check", health::assert_container_check_passes),
    ("container DNS", health::assert_containers_use_host_resolvers),
    ("workload", work_is_done),
    ("agent key", access::assert_agent_key_opens_only_its_own_api),
    ("admin certificate", access::assert_admin_certificate_opens_the_router),
    ("authorized keys", crate::recover::assert_authorized_keys_reach_existing_nodes),
    ("failed change", failed_change_rolls_back),
    ("change", change_survives_kill_9_and_restarts_only_its_component),
    ("replace", replaced_master_rejoins),
    ("backup and restore", restore_returns_to_the_backup),
    ("destroy", World::destroy_well),
];

#[test]
fn cluster_with_three_masters_survives_its_whole_life_cycle() {
    let world = World::new("lifecycle", LARGE, LIMITS);
    for (name, stage) in STAGES {
        let started = Instant::now();
        stage(&world);
        tell(format!("lifecycle: {name} took {:.0?}", started.elapsed()));
    }
}

fn install_survives_kill_9(world: &World) {
    kill_when(world, "a machine is being created", |event| {
        of_step(event, "step-started", "ensure here/machine/masters-1")
    });
    let cluster = world.id();
    kill_when(world, "a node is joining the swarm", |event| of_component(event, "swarm", "joining"));
    world.apply_well();
    assert_eq!(world.id(), cluster);
    assert_converged(world);
}

fn failed_change_rolls_back(world: &World) {
    // A valid duration that overflows in Prometheus, which then fails to start.
    world.edit("{ name: swarm }", "{ name: swarm, settings: { prometheus: { retention: 999y } } }");
    is_tried_on_one_which_goes_back(world, "duration out of range");
}

fn change_survives_kill_9_and_restarts_only_its_component(world: &World) {
    let before = world.units();
    world.edit("999y", "14d");
    kill_when(world, "the first master has the change", |event| {
        of_step(event, "step-done", "publish masters-")
    });
    world.apply_well();
    let after = world.units();
    let restarted = after.iter().filter(|(unit, start)| before.get(*unit) != Some(start));
    let restarted: Vec<_> = restarted.map(|((node, unit), _)| (node.as_str(), unit.as_str())).collect();
    assert_eq!(restarted, MASTERS.map(|master| (master, "castrum-prometheus.service")));
    for master in MASTERS {
        let command = world.inside(master, "pgrep -a prometheus");
        assert!(command.contains("retention.time=14d"), "{master}: {command}");
    }
}

fn replaced_master_rejoins(world: &World) {
    put(world, "written", "before-replace");
    let swarm_id = || world.docker("masters-3", "info --format '{{.Swarm.NodeID}}'");
    let before = swarm_id();
    succeed(world, &["node", "replace", "masters-3", "--yes"]);
    assert_ne!(swarm_id(), before, "masters-3 is still the same machine");
    assert_eq!(members(world), MASTERS);
    assert_eq!(managers(world), MASTERS.len());
    assert_eq!(get(world, "masters-3", "written"), "before-replace");
    assert_converged(world);
}

fn restore_returns_to_the_backup(world: &World) {
    put(world, "written", "before-backup");
    let backups = taken(world, &[]);
    let [etcd, swarm] =
        ["etcd", "swarm"].map(|store| item_of(&backups, store)["name"].as_str().expect("a name"));
    put(world, "written", "after-backup");
    world.docker("masters-1", "service rm hello");

    succeed(world, &["restore", etcd, swarm, "--yes"]);
    for master in MASTERS {
        assert_eq!(get(world, master, "written"), "before-backup", "{master}");
    }
    until(APPLY, "the restored service to run", || {
        let replicas = world.docker("masters-2", "service ls --filter name=hello --format '{{.Replicas}}'");
        if replicas.trim() == "2/2" { Ok(()) } else { Err(replicas) }
    });
    assert_converged(world);
}

fn succeed(world: &World, arguments: &[&str]) {
    let ran = world.start(arguments).wait(APPLY);
    assert_eq!(ran.code, 0, "castrum {arguments:?} failed\n{}", ran.tail());
}

/// All nodes are healthy, no resource exists twice, and another `apply` has nothing to do.
fn assert_converged(world: &World) {
    let nodes: Vec<&str> = world.nodes().iter().map(String::as_str).collect();
    world.await_healthy(Duration::from_mins(2), &nodes, |_| true);
    world.assert_nothing_double();
    world.apply_well();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "a second apply changed something");
}
