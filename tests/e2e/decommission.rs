//! Tests decommissioning, replacing and losing nodes. Their workload must move to other nodes, and the
//! cluster must forget them.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::world::{APPLY_TIMEOUT, TestCluster, ok_if, poll_until};

const GROUPS: &[(&str, &str, u32)] = &[("masters", "master", 1), ("agents", "agent", 3)];
const COMMAND_TIMEOUT: Duration = Duration::from_mins(2);
const TASKS: usize = 6;
/// Imports an empty image. Its containers run binaries that are bind-mounted from the node.
const IMAGE: &str = "mkdir -p /run/empty/usr && cd /run/empty && ln -sf usr/bin bin && ln -sf usr/lib lib && \
    ln -sf usr/lib64 lib64 && tar -c . | sudo /opt/castrum/active/docker/store/usr/bin/docker import - localhost/empty:1";
const SERVICE: &str = "service create --detach --no-resolve-image --constraint engine.labels.castrum.role==agent \
    --name sleepers --replicas 6 --stop-grace-period 2s --mount type=bind,src=/usr,dst=/usr,readonly \
    localhost/empty:1 /usr/bin/sleep infinity";

#[test]
fn removed_and_replaced_nodes_are_drained_and_leave_the_swarm() {
    let world = TestCluster::new("decommission", GROUPS, "");
    world.apply_ok();
    for agent in ["agents-1", "agents-2", "agents-3"] {
        world.ssh(agent, &format!("sudo sh -c '{IMAGE}'"));
    }
    world.docker("masters-1", SERVICE);
    await_tasks_on(&world, &["agents-1", "agents-2", "agents-3"]);

    let refused = world.start(&["scale", "agent=2", "--yes"]).wait(COMMAND_TIMEOUT);
    assert_eq!(refused.code, 64, "{}", refused.tail());
    let started = prometheus_invocation(&world);
    let scaled = world.start(&["scale", "agents=2", "--yes"]).wait(APPLY_TIMEOUT);
    assert_eq!(scaled.code, 0, "{}", scaled.tail());
    assert_eq!(prometheus_invocation(&world), started, "Prometheus was restarted instead of reloaded");
    poll_until(COMMAND_TIMEOUT, "Prometheus to update its targets", || {
        let known = targets(&world);
        ok_if(known.contains("agents-2") && !known.contains("agents-3"))
    });
    eprintln!("decommissioned one of three agents in {:?}", scaled.took);
    let blueprint = std::fs::read_to_string(world.blueprint()).expect("a blueprint");
    assert!(blueprint.contains("count: 2"), "{blueprint}");
    assert_eq!(members(&world), ready(&["agents-1", "agents-2", "masters-1"]));
    await_tasks_on(&world, &["agents-1", "agents-2"]);
    assert_step_order(&world, &["cordon agents-3", "drain agents-3", "remove here/machine/agents-3"]);

    let before = identity(&world, "agents-2");
    let replaced = world.start(&["node", "replace", "agents-2", "--yes"]).wait(APPLY_TIMEOUT);
    assert_eq!(replaced.code, 0, "{}", replaced.tail());
    eprintln!("an agent was replaced after {:?}", replaced.took);
    assert_ne!(identity(&world, "agents-2"), before, "the machine was not replaced");
    assert_eq!(members(&world), ready(&["agents-1", "agents-2", "masters-1"]));
    await_tasks_on(&world, &["agents-1"]);
    let refused = world.start(&["node", "replace", "masters-1", "--yes"]).wait(COMMAND_TIMEOUT);
    assert_eq!(refused.code, 24, "{}", refused.tail());
    world.docker("masters-1", "service rm sleepers");

    // The node is deleted without decommissioning. Its replacement must still be the only swarm member with
    // that name.
    world.delete_machines(&["agents-1"]);
    world.apply_ok();
    assert_eq!(members(&world), ready(&["agents-1", "agents-2", "masters-1"]));
    world.apply_ok();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "a second `apply` changed something");
    world.destroy_ok();
}

/// The systemd invocation ID and PID of Prometheus.
fn prometheus_invocation(world: &TestCluster) -> String {
    world.ssh("masters-1", "systemctl show --property=InvocationID,MainPID castrum-prometheus")
}

fn targets(world: &TestCluster) -> String {
    let url = "http://127.0.0.1:9090/prometheus/api/v1/targets?state=active";
    world.ssh(
        "masters-1",
        &format!("python3 -c 'import urllib.request as r; print(r.urlopen(\"{url}\").read().decode())'"),
    )
}

/// Waits until all tasks are running, on exactly these `nodes`.
fn await_tasks_on(world: &TestCluster, nodes: &[&str]) {
    let wanted: BTreeSet<String> = nodes.iter().map(|node| (*node).to_owned()).collect();
    poll_until(COMMAND_TIMEOUT, "the tasks to run on the expected nodes", || {
        let filter = "--filter desired-state=running --format '{{.Node}} {{.CurrentState}}'";
        let output = world.docker("masters-1", &format!("service ps sleepers {filter}"));
        let running = output.lines().filter(|line| line.contains(" Running "));
        let on: Vec<&str> = running.filter_map(|line| line.split(' ').next()).collect();
        let nodes: BTreeSet<String> = on.iter().map(|node| (*node).to_owned()).collect();
        ok_if(on.len() == TASKS && nodes == wanted)
    });
}

/// The members of the swarm, each with its state.
fn members(world: &TestCluster) -> Vec<String> {
    world.swarm_members("masters-1", "{{.Hostname}} {{.Status}} {{.Availability}}")
}

fn ready(nodes: &[&str]) -> Vec<String> {
    let availability = |node: &&str| if node.starts_with("masters") { "Drain" } else { "Active" };
    nodes.iter().map(|node| format!("{node} Ready {}", availability(node))).collect()
}

fn identity(world: &TestCluster, node: &str) -> String {
    world.docker(node, "info --format '{{.Swarm.NodeID}}'")
}

/// Asserts that the last run completed `steps` in this order.
fn assert_step_order(world: &TestCluster, steps: &[&str]) {
    let done = world.journal().last_steps();
    let at = |step: &&str| {
        let found = done.iter().position(|done| done == step);
        found.unwrap_or_else(|| panic!("{step} is not among {done:#?}"))
    };
    let positions: Vec<usize> = steps.iter().map(at).collect();
    assert!(positions.is_sorted(), "{done:#?}");
}
