//! The launch options of instances, and their membership in load balancers.

use std::time::{Duration, Instant};

use castrum_model::network::{AGENT_PORT, Port, Protocol};
use castrum_provider::Provider as _;
use castrum_tests::moto::{Emulator, MotoCluster};
use serde_json::json;

use crate::support::{ELB, apply, assert_nothing_to_do, converged, elements, id_of, minimal, mutating_calls};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_target_right_after_launch_is_retried() {
    let harness = MotoCluster::new(Emulator::start(), minimal(0)).await;
    harness
        .emulator
        .faults(json!([{ "action": "RegisterTargets", "code": "InvalidTarget", "status": 400 }]))
        .await;
    apply(&harness).await;
    let calls = mutating_calls(&harness.emulator.calls().await);
    assert_eq!((calls["RegisterTargets"], calls["RunInstances"]), (2, 2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tcp_and_udp_share_a_listener_and_udp_is_checked_at_the_node_agent() {
    let mut harness = converged(minimal(0)).await;
    // The stack has 443/tcp, so this replaces a listener.
    let ports = [443, 514].map(|number| Port { number, protocol: Protocol::Udp });
    harness.cluster.blueprint.groups.get_mut("edges").unwrap().open_ports = ports.map(Into::into).into();
    apply(&harness).await;
    let groups = harness.emulator.call(ELB, "DescribeTargetGroups", &[]).await;
    let mut checks: Vec<_> =
        elements(&groups, "Protocol").into_iter().zip(elements(&groups, "HealthCheckPort")).collect();
    checks.sort_unstable();
    assert_eq!(checks, [("TCP_UDP", "443"), ("UDP", &AGENT_PORT.to_string())]);
    let balancer = id_of(&harness, "here/load-balancer/public").await;
    let listeners = harness.emulator.call(ELB, "DescribeListeners", &[("LoadBalancerArn", &balancer)]).await;
    let mut protocols = elements(&listeners, "Protocol");
    protocols.sort_unstable();
    assert_eq!(protocols, ["TCP_UDP", "UDP"]);
    assert_nothing_to_do(&harness).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn instance_is_terminated_only_after_it_has_drained() {
    const DRAINING: Duration = Duration::from_secs(3);
    let mut harness = converged(minimal(0)).await;
    let path = "here/machine/edges-1".parse().unwrap();
    harness.emulator.settings(json!({ "draining_ms": DRAINING.as_millis() })).await;
    // A repeated call finds the instance draining already, and must wait too.
    harness.emulator.faults(json!([{ "action": "DeregisterTargets", "when": "after", "close": true }])).await;
    let began = Instant::now();
    harness.cloud.remove(&path).await.unwrap_err();
    harness.restart().await;
    let terminated = async {
        while !mutating_calls(&harness.emulator.calls().await).contains_key("TerminateInstances") {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        began.elapsed()
    };
    let (_, elapsed) = tokio::join!(async { harness.cloud.remove(&path).await.unwrap() }, terminated);
    assert!(elapsed >= DRAINING, "the instance was terminated after {elapsed:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_group_with_an_identity_has_a_profile_and_containers_cannot_reach_it() {
    let emulator = Emulator::start();
    let mut cluster = minimal(0);
    emulator.call("iam", "CreateInstanceProfile", &[("InstanceProfileName", "edge-nodes")]).await;
    cluster
        .blueprint
        .groups
        .get_mut("edges")
        .unwrap()
        .settings
        .insert("identity".to_owned(), json!("edge-nodes"));
    let harness = MotoCluster::new(emulator, cluster).await;
    apply(&harness).await;
    let profiles = harness.emulator.call("ec2", "DescribeIamInstanceProfileAssociations", &[]).await;
    assert_eq!(elements(&profiles, "instanceId"), [id_of(&harness, "here/machine/edges-1").await]);
    let instances = harness.emulator.call("ec2", "DescribeInstances", &[]).await;
    assert_eq!(elements(&instances, "httpPutResponseHopLimit"), ["1"; 2]);
    assert_eq!(elements(&instances, "httpTokens"), ["required"; 2]);
}
