//! Clients of the load balancers keep working while Kubernetes is upgraded and nodes are replaced.

use std::collections::BTreeMap;
use std::process::Stdio;

use castrum_tests::cloud::Cloud;
use castrum_tests::print_uncaptured;
use serde::Deserialize;
use serde_json::json;

use super::example::{deploy_app, nodes_match_their_instances};
use super::harness::BootedCloud;
use crate::kubernetes::http::admin_certificate;
use crate::kubernetes::{apply, workloads};
use crate::world::{TestCluster, run_scenarios, scenario, setup, teardown};

const PREVIOUS: &str = "1.33.4";
const NEWEST: &str = "1.34.3";
const CLIENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/clouds-boot/client.py");

/// The client's result for one URL.
#[derive(Debug, Deserialize)]
struct Requests {
    sent: usize,
    failures: Vec<String>,
}

#[test]
fn gcp_balancers_keep_serving_during_an_upgrade_and_replacements() {
    let cloud = BootedCloud::start(Cloud::Gcp);
    let world = &cloud.world;
    for (group, count) in [("masters", 3), ("agents", 2), ("public", 2)] {
        world.set(&format!("groups.{group}.count"), json!(count));
    }
    for version in [NEWEST, PREVIOUS] {
        world.set("stack.version", json!(version));
        cloud.fill_cache();
    }

    run_scenarios(
        "availability",
        world,
        &[
            setup("apply", &apply),
            setup("app", &|_| deploy_app(&cloud)),
            scenario("upgrade and replacements", &|_| changes_lose_almost_no_request(&cloud)),
            scenario("Nodes", &|_| nodes_match_their_instances(&cloud)),
            teardown("destroy", &TestCluster::destroy_ok),
        ],
    );
}

fn changes_lose_almost_no_request(cloud: &BootedCloud) {
    workloads::add_disruption_budget(&cloud.world, 1);

    let results = under_load(cloud, || {
        upgrade(cloud);
        replace(cloud, "masters-1");
        replace(cloud, "public-1");
    });

    for (url, Requests { sent, failures }) in &results {
        print_uncaptured(format!("{url}: {} of {sent} requests failed", failures.len()));
    }
    for (url, Requests { sent, failures }) in results {
        assert!(sent >= 1000, "{sent} requests are too few to measure 0.1 %");
        assert!(
            failures.len() * 1000 <= sent,
            "more than 0.1 % of the requests to {url} failed: {failures:#?}"
        );
    }
}

fn upgrade(cloud: &BootedCloud) {
    cloud.world.set("stack.version", json!(NEWEST));
    cloud.world.run_ok(&["apply", "--yes", "--commit"]);
    let versions = ["get", "nodes", "--output=jsonpath={.items[*].status.nodeInfo.kubeletVersion}"];
    cloud
        .world
        .await_kubectl(&versions, |printed| printed.split(' ').all(|version| version.contains(NEWEST)));
}

fn replace(cloud: &BootedCloud, node: &str) {
    let old = cloud.instance(node).id;
    cloud.world.run_ok(&["node", "replace", node, "--yes"]);
    assert_ne!(cloud.instance(node).id, old);
}

/// Runs `operation` while a client calls the API and the app. Returns the results by URL.
fn under_load(cloud: &BootedCloud, operation: impl FnOnce()) -> BTreeMap<String, Requests> {
    let api = format!("https://{}/api/v1/namespaces/default", cloud.balancer(6443));
    let app = format!("http://{}/", cloud.balancer(80));
    let mut command = cloud.command("python3");
    command.args([CLIENT, admin_certificate(&cloud.world), &api, &app]);
    let client = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("the client starts");

    operation();

    let output = client.wait_with_output().expect("the client ends");
    serde_json::from_slice(&output.stdout).expect("the client prints JSON")
}
