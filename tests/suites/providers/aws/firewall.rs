//! The number of rules in the security groups of the Kubernetes stack. moto refuses more than 60 in a group.

use std::collections::BTreeSet;

use castrum_config::blueprint::Site;
use castrum_model::names::Role;
use castrum_planner::desired::CloudLayout;
use castrum_provider::{EnsureRequest, FirewallSpec, Provider as _, ResourceSpec};
use castrum_tests::cluster::{Cluster, kubernetes, site};
use castrum_tests::moto::{ClusterSnapshot, Emulator, MotoCluster};
use serde_json::{Value, json};

use crate::support::{
    NETWORK, all_points, apply, assert_nothing_to_do, inventory, minimal, mutating_calls, request,
    set_site_setting,
};

const FIREWALL: &str = "here/firewall/nodes";

fn three_roles(backend: &str) -> Cluster {
    let cluster = kubernetes(backend).limits(|limits| limits.min_ready_seconds = 0);
    cluster.group("masters", Role::Master, 1).group("agents", Role::Agent, 1).group(
        "edges",
        Role::PublicAgent,
        1,
    )
}

fn with_ingress_on_masters(mut cluster: Cluster) -> Cluster {
    cluster.blueprint.groups.get_mut("masters").unwrap().ingress = Some(true);
    cluster
}

/// Moves the private agents to a second site.
fn with_agents_at(mut cluster: Cluster, range: &str) -> Cluster {
    let blueprint = &mut cluster.blueprint;
    let home = Site { node_ranges: vec![range.to_owned()], ..blueprint.sites[&site()].clone() };
    blueprint.sites.insert("home".parse().unwrap(), home);
    blueprint.groups.get_mut("agents").unwrap().site = "home".parse().unwrap();
    cluster
}

fn admin_ranges(count: u8) -> Value {
    (0..count).map(|number| format!("100.64.{number}.7/32")).collect()
}

/// The number of inbound rules in the masters' security group.
async fn rules_of_masters(harness: &MotoCluster) -> usize {
    let lines = inventory(harness, "security-group").await;
    lines.iter().filter(|line| line.contains("-master-group> ipPermissions ")).count()
}

/// Gives the site the firewall of `cluster`, and counts the masters' rules.
async fn rules_for(harness: &MotoCluster, cluster: &Cluster) -> usize {
    let firewall = CloudLayout::of(&cluster.blueprint, &cluster.stack, &site()).firewall;
    let spec = ResourceSpec::Firewall(FirewallSpec { network: Some("nodes".to_owned()), ..firewall });
    let request = EnsureRequest { path: FIREWALL.parse().unwrap(), spec, user_data: None };
    harness.cloud.ensure(&request).await.unwrap();
    rules_of_masters(harness).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn common_clusters_stay_below_the_quota() {
    let mut harness = MotoCluster::new(Emulator::start(), minimal(0)).await;
    set_site_setting(&mut harness, "admin", admin_ranges(3)).await;
    harness.cloud.ensure(&request(&harness, NETWORK)).await.unwrap();

    let clusters = vec![
        ("default", three_roles("vxlan")),
        ("ingress", with_ingress_on_masters(three_roles("vxlan"))),
        ("WireGuard", three_roles("wireguard")),
        ("ingress and WireGuard", with_ingress_on_masters(three_roles("wireguard"))),
        ("two sites", with_agents_at(three_roles("wireguard"), "100.64.200.0/24")),
    ];
    for (name, cluster) in clusters {
        let count = rules_for(&harness, &cluster).await;
        assert!((30..=45).contains(&count), "{name}: {count} rules");
    }

    // A private range of another site gets its own rule for each port of the nodes.
    set_site_setting(&mut harness, "admin", admin_ranges(1)).await;
    let at_home = with_ingress_on_masters(with_agents_at(three_roles("wireguard"), "192.168.1.10/31"));
    let count = rules_for(&harness, &at_home).await;
    assert!((45..=55).contains(&count), "{count} rules");
}

/// Each connection that the security groups admit, as `PEER > ADDRESS PROTOCOL PORTS`.
async fn allowed_traffic(emulator: &Emulator) -> BTreeSet<String> {
    let topology = emulator.test("network", json!({})).await;
    let mut allowed = BTreeSet::new();
    for interface in topology["interfaces"].as_array().unwrap() {
        for rule in interface["ingress"].as_array().unwrap() {
            let target = format!("{} {} {}", interface["address"], rule["protocol"], rule["ports"]);
            allowed.extend(rule["peers"].as_array().unwrap().iter().map(|peer| format!("{peer} > {target}")));
        }
    }
    allowed
}

/// Runs `apply`, and returns the allowed traffic and a snapshot after each call that changes the account.
async fn states_during_apply(harness: &MotoCluster) -> Vec<(BTreeSet<String>, ClusterSnapshot)> {
    let emulator = &harness.emulator;
    let mut states = Vec::new();
    emulator.single_step().await;
    let record = async {
        loop {
            let Some(call) = emulator.paused_call(5).await else { continue };
            if call.moment == "effect"
                && !call.action.starts_with("Describe")
                && !call.action.starts_with("Get")
            {
                states.push((allowed_traffic(emulator).await, harness.snapshot().await));
            }
            emulator.next().await;
        }
    };
    tokio::select! {
        () = apply(harness) => {}
        () = record => {}
    }
    emulator.resume().await;
    states
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_group_of_0_2_0_gains_an_admin_range_without_interrupting_traffic() {
    let mut harness = MotoCluster::new(Emulator::start(), three_roles("vxlan")).await;
    set_site_setting(&mut harness, "admin", admin_ranges(2)).await;
    apply(&harness).await;
    harness.emulator.test("remove-shared-group", json!({})).await;
    assert_eq!(rules_of_masters(&harness).await, 60);
    let before = allowed_traffic(&harness.emulator).await;

    set_site_setting(&mut harness, "admin", admin_ranges(3)).await;
    assert_eq!(harness.plan().await.keys().filter(|step| !step.contains(FIREWALL)).count(), 0);
    harness.emulator.clear_calls().await;
    let states = states_during_apply(&harness).await;

    let calls = mutating_calls(&harness.emulator.calls().await);
    assert!(calls["ModifyInstanceAttribute"] == 3 && !calls.contains_key("RunInstances"), "{calls:?}");
    for (allowed, _) in &states {
        let opened = allowed.difference(&before).filter(|line| !line.starts_with("\"100.64.2.7/32\""));
        assert_eq!(opened.collect::<Vec<_>>(), [""; 0], "opened");
        assert_eq!(before.difference(allowed).collect::<Vec<_>>(), [""; 0], "closed");
    }
    assert_nothing_to_do(&harness).await;

    let finished = harness.emulator.test("inventory", json!({})).await;
    for (_, interrupted) in states.iter().step_by(if all_points() { 1 } else { 5 }) {
        harness.restore(interrupted).await;
        apply(&harness).await;
        assert_eq!(harness.emulator.test("inventory", json!({})).await, finished);
    }
}
