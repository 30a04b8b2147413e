//! Nodes that leave for good, are replaced, or are lost: what ran on them runs elsewhere, and no trace of them stays.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::world::{APPLY, World, until, whether};

const GROUPS: &[(&str, &str, u32)] = &[("masters", "master", 1), ("agents", "agent", 3)];
const COMMAND: Duration = Duration::from_mins(2);
const TASKS: usize = 6;
/// An image with nothing in it: what it runs is the node's own.
const IMAGE: &str = "mkdir -p /run/empty/usr && cd /run/empty && ln -sf usr/bin bin && ln -sf usr/lib lib && \
    ln -sf usr/lib64 lib64 && tar -c . | sudo /opt/castrum/active/docker/store/usr/bin/docker import - localhost/empty:1";
const SERVICE: &str = "service create --detach --no-resolve-image --constraint engine.labels.castrum.role==agent \
    --name sleepers --replicas 6 --stop-grace-period 2s --mount type=bind,src=/usr,dst=/usr,readonly \
    localhost/empty:1 /usr/bin/sleep infinity";

#[test]
fn nodes_leave_without_workload_are_replaced_and_leave_no_trace() {
    let world = World::new("leaving", GROUPS, "");
    world.apply_well();
    for agent in ["agents-1", "agents-2", "agents-3"] {
        world.on(agent, &format!("sudo sh -c '{IMAGE}'"));
    }
    world.docker("masters-1", SERVICE);
    runs_on(&world, &["agents-1", "agents-2", "agents-3"]);

    let refused = world.start(&["scale", "agent=2", "--yes"]).wait(COMMAND);
    assert_eq!(refused.code, 64, "{}", refused.tail());
    let started = metrics(&world);
    let scaled = world.start(&["scale", "agents=2", "--yes"]).wait(APPLY);
    assert_eq!(scaled.code, 0, "{}", scaled.tail());
    assert_eq!(metrics(&world), started, "it was not told, but restarted");
    until(COMMAND, "prometheus to know who is there", || {
        let known = targets(&world);
        whether(known.contains("agents-2") && !known.contains("agents-3"))
    });
    eprintln!("one of three agents has left after {:?}", scaled.took);
    let blueprint = std::fs::read_to_string(world.blueprint()).expect("a blueprint");
    assert!(blueprint.contains("count: 2"), "{blueprint}");
    assert_eq!(members(&world), ready(&["agents-1", "agents-2", "masters-1"]));
    runs_on(&world, &["agents-1", "agents-2"]);
    in_order(&world, &["cordon agents-3", "drain agents-3", "remove here/machine/agents-3"]);

    let before = identity(&world, "agents-2");
    let replaced = world.start(&["node", "replace", "agents-2", "--yes"]).wait(APPLY);
    assert_eq!(replaced.code, 0, "{}", replaced.tail());
    eprintln!("an agent was replaced after {:?}", replaced.took);
    assert_ne!(identity(&world, "agents-2"), before, "it is another machine");
    assert_eq!(members(&world), ready(&["agents-1", "agents-2", "masters-1"]));
    runs_on(&world, &["agents-1"]);
    let refused = world.start(&["node", "replace", "masters-1", "--yes"]).wait(COMMAND);
    assert_eq!(refused.code, 24, "{}", refused.tail());
    world.docker("masters-1", "service rm sleepers");

    // Nobody sees it off, and the next machine of its name is the only one all the same.
    world.lose(&["agents-1"]);
    world.apply_well();
    assert_eq!(members(&world), ready(&["agents-1", "agents-2", "masters-1"]));
    world.apply_well();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "an apply after it did something");
    world.destroy_well();
}

/// Which start of the metrics store it is, and its process.
fn metrics(world: &World) -> String {
    world.on("masters-1", "systemctl show --property=InvocationID,MainPID castrum-prometheus")
}

fn targets(world: &World) -> String {
    let url = "http://127.0.0.1:9090/prometheus/api/v1/targets?state=active";
    world.on(
        "masters-1",
        &format!("python3 -c 'import urllib.request as r; print(r.urlopen(\"{url}\").read().decode())'"),
    )
}

/// Waits until every task runs, and every one of `nodes` has some.
fn runs_on(world: &World, nodes: &[&str]) {
    let wanted: BTreeSet<String> = nodes.iter().map(|node| (*node).to_owned()).collect();
    until(COMMAND, "the tasks to run where they shall", || {
        let filter = "--filter desired-state=running --format '{{.Node}} {{.CurrentState}}'";
        let told = world.docker("masters-1", &format!("service ps sleepers {filter}"));
        let running = told.lines().filter(|line| line.contains(" Running "));
        let on: Vec<&str> = running.filter_map(|line| line.split(' ').next()).collect();
        let nodes: BTreeSet<String> = on.iter().map(|node| (*node).to_owned()).collect();
        whether(on.len() == TASKS && nodes == wanted)
    });
}

/// The members of the swarm, each with its state.
fn members(world: &World) -> Vec<String> {
    world.swarm_members("masters-1", "{{.Hostname}} {{.Status}} {{.Availability}}")
}

fn ready(nodes: &[&str]) -> Vec<String> {
    let availability = |node: &&str| if node.starts_with("masters") { "Drain" } else { "Active" };
    nodes.iter().map(|node| format!("{node} Ready {}", availability(node))).collect()
}

fn identity(world: &World, node: &str) -> String {
    world.docker(node, "info --format '{{.Swarm.NodeID}}'")
}

/// These steps were done in the last run, each after the one before.
fn in_order(world: &World, steps: &[&str]) {
    let done = world.journal().last_steps();
    let at = |step: &&str| {
        let found = done.iter().position(|done| done == step);
        found.unwrap_or_else(|| panic!("{step} is not among {done:#?}"))
    };
    let places: Vec<usize> = steps.iter().map(at).collect();
    assert!(places.is_sorted(), "{done:#?}");
}
