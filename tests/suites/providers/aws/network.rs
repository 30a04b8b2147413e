//! Changes to the layout of a network, and to its firewall.

use std::collections::BTreeMap;

use castrum_config::blueprint::Site;
use castrum_provider::Provider as _;
use castrum_tests::moto::{Emulator, MotoCluster};
use serde_json::json;

use crate::support::{
    NETWORK, apply, assert_nothing_to_do, converged, inventory, minimal, request, set_site_setting,
};

/// For each private subnet, the letters of its zone and of the zone of its NAT gateway, as in `ba`.
async fn nat_routes(harness: &MotoCluster) -> Vec<String> {
    let zone = |line: &str, part: &str| line.split_once(&format!("{part}-eu-central-1"))?.1.chars().next();
    let route =
        |line: &String| Some(format!("{}{}", zone(line, "private-subnet")?, zone(line, "nat-gateway")?));
    inventory(harness, "route-table").await.iter().filter_map(route).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nat_gateways_follow_the_gateways_setting_and_outlive_the_last_private_agent() {
    let mut harness = converged(minimal(2)).await;
    let single = harness.emulator.test("inventory", json!({})).await;
    assert_eq!(nat_routes(&harness).await, ["aa", "ba"]);
    set_site_setting(&mut harness, "gateways", json!("per-zone")).await;
    apply(&harness).await;
    assert_eq!(nat_routes(&harness).await, ["aa", "bb"]);
    set_site_setting(&mut harness, "gateways", json!("single")).await;
    apply(&harness).await;
    assert_eq!(harness.emulator.test("inventory", json!({})).await, single);

    harness.cluster.blueprint.groups.get_mut("agents").unwrap().count = 0;
    harness.cloud.ensure(&request(&harness, NETWORK)).await.unwrap();
    assert_eq!(nat_routes(&harness).await, ["aa", "ba"], "the agents still run");
    apply(&harness).await;
    assert_eq!(inventory(&harness, "nat-gateway").await, [""; 0]);
    assert_eq!(
        (inventory(&harness, "subnet").await.len(), inventory(&harness, "address").await.len()),
        (2, 1)
    );
    assert_nothing_to_do(&harness).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn private_site_has_nat_but_no_public_machine_or_load_balancer() {
    let mut harness = MotoCluster::new(Emulator::start(), minimal(0)).await;
    set_site_setting(&mut harness, "private", json!(true)).await;
    apply(&harness).await;
    assert_eq!(harness.emulator.test("public-addresses", json!({})).await, json!([]));
    assert_eq!(nat_routes(&harness).await, ["aa", "ba"]);
    let users = [inventory(&harness, "instance").await, inventory(&harness, "LoadBalancer").await].concat();
    assert!(users.len() == 3 && users.iter().all(|line| line.contains("private-subnet")), "{users:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn security_groups_follow_the_admin_setting_and_the_node_ranges_of_other_sites() {
    let mut harness = converged(minimal(0)).await;
    let ranges = ["192.168.7.0/24", "192.168.8.9/32"];
    for range in ranges {
        let node_ranges = vec![range.to_owned()];
        let rack = Site {
            provider: "ssh".to_owned(),
            os: None,
            image: None,
            bastion: None,
            node_ranges,
            settings: BTreeMap::new(),
        };
        harness.cluster.blueprint.sites.insert("rack".parse().unwrap(), rack);
        apply(&harness).await;
        let rules = inventory(&harness, "security-group").await.concat();
        assert_eq!(ranges.into_iter().filter(|range| rules.contains(range)).collect::<Vec<_>>(), [range]);
    }
    set_site_setting(&mut harness, "admin", json!(["198.51.100.0/24"])).await;
    apply(&harness).await;
    let rules = inventory(&harness, "security-group").await.concat();
    assert!(rules.contains("198.51.100.0/24") && !rules.contains("100.64.113.0/24"), "{rules}");
    assert_nothing_to_do(&harness).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_tags_are_added_to_all_existing_objects() {
    let mut harness = converged(minimal(1)).await;
    let tags = json!({ "team": "platform" });
    set_site_setting(&mut harness, "tags", tags.clone()).await;
    apply(&harness).await;
    assert_eq!(harness.emulator.test("untagged", json!({ "tags": tags })).await, json!([]));
    assert_nothing_to_do(&harness).await;
}
