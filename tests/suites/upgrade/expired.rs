//! The certificates of a running 0.1.0 cluster expire. No clock or file is changed, and nothing is restarted.

use std::thread::sleep;
use std::time::Duration;

use jiff::Timestamp;
use serde_json::json;

use super::{run_old_version, web_values};
use crate::kubernetes::{assert_printed, await_ready_nodes, second_apply_changes_nothing, workloads};
use crate::outages::await_healthy;
use crate::outages::certificates::{is_valid, served_certificate};
use crate::outages::client::Client;
use crate::world::{
    APPLY_TIMEOUT, SETTLE_TIMEOUT, Scenario, TestCluster, ok_if, poll_until, run_scenarios, scenario, setup,
    teardown,
};

/// Counts from each node's join, and must outlast the setup beside another test.
const LIFETIME: Duration = Duration::from_mins(7);
const KUBELET_PORT: u16 = 10250;

const SCENARIOS: &[Scenario] = &[
    setup("old version", &|world| run_old_version(world, &["apply", "cluster.yaml", "--yes"])),
    setup("deploy app", &workloads::deploy_app),
    setup("expiry and upgrade", &one_apply_ends_the_outage),
    scenario("healthy", &await_healthy),
    scenario("new pod", &|world| workloads::assert_service_answers(world, "after-expiry")),
    scenario("second apply", &second_apply_changes_nothing),
    teardown("destroy", &TestCluster::destroy_ok),
];

#[test]
fn expired_cluster_returns_with_one_apply() {
    let mut world =
        TestCluster::kubernetes("expired", &[("masters", "master", 3), ("public", "public-agent", 1)]);
    world.set("groups.masters.schedulable", json!(true));
    world.set("software.web", json!({ "chart": "castrum/app", "values": web_values() }));
    // See `build-old.sh`.
    world.environment.insert("CASTRUM_OLD_LIFETIME_SECONDS".to_owned(), LIFETIME.as_secs().to_string());
    run_scenarios("expired", &world, SCENARIOS);
}

fn one_apply_ends_the_outage(world: &TestCluster) {
    let client = Client::start_at(world, world.address("masters-1"));
    client.await_write();

    await_expiry(world);
    let expired_at = Timestamp::now();
    sleep(Duration::from_secs(2));
    let failure = client.check_since(expired_at).expect_err("the API's certificate has expired");
    assert!(failure.contains("expired"), "{failure}");
    assert_printed(&world.start(&["status"]).wait(APPLY_TIMEOUT), &["expired", "next: castrum apply"]);

    assert_printed(&world.run_ok(&["apply", "--yes"]), &["the releases are unknown", "adopt web"]);
    poll_until(SETTLE_TIMEOUT, "the API and the app to answer", || {
        client.check_since(Timestamp::now() - Duration::from_secs(5))
    });
    client.stop().assert_no_write_lost(world);
    await_ready_nodes(world, 4);
}

/// In version 0.1.0, all certificates of a node expire together.
fn await_expiry(world: &TestCluster) {
    for node in world.nodes() {
        let served = served_certificate(world, node, KUBELET_PORT).expect("the kubelet's certificate");
        poll_until(LIFETIME, "the certificate to expire", || ok_if(!is_valid(world, &served)));
    }
    // A certificate is still valid during its last second.
    sleep(Duration::from_secs(1));
}
