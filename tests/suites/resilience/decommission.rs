//! Tests decommissioning, replacing and losing nodes. Their workload must move to other nodes, and the
//! cluster must forget them.

use crate::kubernetes::{await_ready_nodes, workloads};
use crate::world::{APPLY_TIMEOUT, SETTLE_TIMEOUT, TestCluster, ok_if, poll_until};

/// Adds `agents-2`, moves the app there, and removes that node again.
pub fn removed_node_is_drained_and_forgotten(world: &TestCluster) {
    let refused = world.start(&["scale", "agent=2", "--yes"]).wait(APPLY_TIMEOUT);
    assert_eq!(refused.code, 64, "{}", refused.tail());

    let started = prometheus_invocation(world);
    world.run_ok(&["scale", "agents=2", "--yes"]);
    let blueprint = std::fs::read_to_string(world.blueprint()).expect("a blueprint");
    assert!(blueprint.contains("count: 2"), "{blueprint}");
    poll_until(SETTLE_TIMEOUT, "Prometheus to add the target", || ok_if(targets(world).contains("agents-2")));
    world.run_ok(&["node", "drain", "agents-1", "--yes"]);
    await_app_on(world, "agents-2");
    world.run_ok(&["node", "uncordon", "agents-1"]);

    world.run_ok(&["scale", "agents=1", "--yes"]);
    assert_step_order(world, &["cordon agents-2", "drain agents-2", "remove here/machine/agents-2"]);
    await_ready_nodes(world, world.nodes().len());
    await_app_on(world, "agents-1");
    poll_until(SETTLE_TIMEOUT, "Prometheus to drop the target", || {
        ok_if(!targets(world).contains("agents-2"))
    });
    assert_eq!(prometheus_invocation(world), started, "Prometheus was restarted");
}

pub fn replaced_and_lost_nodes_register_again(world: &TestCluster) {
    let refused = world.start(&["node", "replace", "masters-1", "--yes"]).wait(APPLY_TIMEOUT);
    assert_eq!(refused.code, 24, "{}", refused.tail());

    let identity = || world.kubectl(&["get", "node/agents-1", "--output=jsonpath={.metadata.uid}"]);
    let before = identity();
    world.run_ok(&["node", "replace", "agents-1", "--yes"]);
    assert_ne!(identity(), before, "the Node was not replaced");
    await_ready_nodes(world, world.nodes().len());

    // This machine is not decommissioned, so its replacement finds a Node with its name.
    world.delete_machines(&["agents-1"]);
    world.apply_ok();
    await_ready_nodes(world, world.nodes().len());
    workloads::await_ingress(world);
    world.assert_converged();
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

/// Waits until both replicas of the app run on `node`.
fn await_app_on(world: &TestCluster, node: &str) {
    let output = "--output=jsonpath={.items[*].spec.nodeName}";
    let args = ["get", "pods", "--selector=app=hello", "--field-selector=status.phase=Running", output];
    world.await_kubectl(&args, |nodes| nodes.split(' ').eq([node; 2]));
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
