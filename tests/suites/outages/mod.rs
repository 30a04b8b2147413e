//! Causes real outages on Kubernetes with three masters, while a client uses the cluster. `make test-outages` runs them.

mod alerts;
pub(crate) mod certificates;
pub(crate) mod client;
pub(crate) mod database;
pub(crate) mod etcd;
mod health;
pub(crate) mod output;
mod removal;
mod repair;
pub(crate) mod runbook;
mod shutdown;

use std::fs;
use std::net::Ipv4Addr;
use std::panic::{AssertUnwindSafe, catch_unwind};

use castrum_provider::PowerState;
use serde_json::{Value, json};

use crate::kubernetes::{apply, workloads};
use crate::world::{
    LARGE, SETTLE_TIMEOUT, Scenario, TestCluster, poll_until, run_scenarios, setup, teardown,
};

pub(crate) const MASTERS: [&str; 3] = ["masters-1", "masters-2", "masters-3"];

pub(crate) const SETUP: &[Scenario] = &[
    setup("apply", &apply),
    setup("deploy app", &workloads::deploy_app),
    setup("Ingress", &workloads::await_ingress),
    setup("healthy", &await_healthy),
];

#[test]
fn cluster_survives_its_bad_days() {
    const TEARDOWN: &[Scenario] = &[teardown("destroy", &TestCluster::destroy_ok)];
    let world = cluster("outages");
    alerts::configure(&world);
    repair::configure(&world);

    let scenarios = [
        SETUP,
        health::SCENARIOS,
        shutdown::SCENARIOS,
        alerts::SCENARIOS,
        removal::SCENARIOS,
        repair::SCENARIOS,
        etcd::SCENARIOS,
        TEARDOWN,
    ];
    run_scenarios("outages", &world, &scenarios.concat());
}

/// Undoes a fault, also after a failure.
struct Undo<F: Fn()>(F);

impl<F: Fn()> Drop for Undo<F> {
    fn drop(&mut self) {
        // A second panic would abort the whole suite.
        let _ = catch_unwind(AssertUnwindSafe(&self.0));
    }
}

/// Creates the project for [`SETUP`]. The calling thread then has no route out, so it can download nothing.
pub(crate) fn cluster(name: &str) -> TestCluster {
    cluster_with_software(name, json!({}))
}

fn cluster_with_software(name: &str, software: Value) -> TestCluster {
    let world = TestCluster::kubernetes(name, LARGE);
    world.set("software", software);

    // Every range is free in the namespace. The test has the address 10.20.0.1, and nodes start at 10.20.0.10.
    world.set("sites.here.settings.cidr", json!("10.20.0.0/24"));
    world.set("stack.settings.keepalived.address", json!("10.20.0.250"));
    world.set("timeouts.heartbeat", json!("30s"));

    world.fill_caches();
    world.isolate_network();
    world
}

/// The API's virtual address in the blueprint.
pub(crate) fn virtual_address(world: &TestCluster) -> Ipv4Addr {
    let text = fs::read(world.blueprint()).expect("a blueprint");
    let mut blueprint: Value = serde_json::from_slice(&text).expect("the blueprint is JSON");
    serde_json::from_value(blueprint["stack"]["settings"]["keepalived"]["address"].take())
        .expect("a virtual address")
}

/// Waits until exactly one running master has the virtual address, and returns that master.
#[track_caller]
pub(crate) fn address_holder(world: &TestCluster) -> &'static str {
    let address = format!(" {}/32 ", virtual_address(world));

    poll_until(workloads::CHANGE_TIMEOUT, "one master to have the virtual address", || {
        let machines = world.machines();
        let is_on = |master: &&str| matches!(machines.get(*master), Some((_, PowerState::On)));
        let has_address = |master: &&str| world.exec(master, "ip -oneline address").contains(&address);

        let holders: Vec<_> = MASTERS.into_iter().filter(is_on).filter(has_address).collect();
        if let [holder] = holders[..] { Ok(holder) } else { Err(format!("{holders:?}")) }
    })
}

/// Waits until `status` reports a healthy cluster.
#[track_caller]
pub(crate) fn await_healthy(world: &TestCluster) {
    poll_until(SETTLE_TIMEOUT, "`status` to report a healthy cluster", || output::check_health(world));
}
