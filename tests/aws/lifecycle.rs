//! Tests a cluster's lifecycle in an emulated AWS account: create, re-apply, drift repair, scaling and
//! destroy.

use std::collections::BTreeMap;

use castrum_config::blueprint::Site;
use castrum_planner::plan::Progress;
use castrum_tests::cluster::small;
use castrum_tests::moto::{ApiCall, Emulator, MotoCluster, create_foreign_resources};

/// The cluster ID in all these tests.
const CLUSTER: &str = "0123456789ab";

/// Counts the mutating API calls by action.
pub fn mutating_calls(calls: &[ApiCall]) -> BTreeMap<String, usize> {
    let mut changes = BTreeMap::new();
    for call in calls.iter().filter(|call| !call.is_read_only()) {
        *changes.entry(call.action.clone()).or_default() += 1;
    }
    changes
}

/// Creates three masters, two agents and a public agent in two zones, next to unrelated resources. Also
/// returns a dump of the account from before.
pub async fn create_cluster() -> (MotoCluster, String) {
    let emulator = Emulator::start();
    create_foreign_resources(&emulator, CLUSTER).await;
    let before = emulator.account().await;
    let harness = MotoCluster::new(emulator, small(2)).await;
    let (outcome, _) = harness.apply().await;
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    (harness, before)
}

/// Asserts that the plan is empty, and that `apply` starts no step and makes no mutating API call.
pub async fn assert_nothing_to_do(harness: &MotoCluster) {
    assert_eq!(harness.plan().await, BTreeMap::new());
    harness.emulator.clear_calls().await;
    let (outcome, events) = harness.apply().await;
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    assert_eq!(events.started(), Vec::<String>::new());
    assert_eq!(mutating_calls(&harness.emulator.calls().await), BTreeMap::new());
}

pub async fn assert_destroy_restores_account(harness: &MotoCluster, before: &str) {
    let (outcome, _) = harness.destroy().await;
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    assert_same(&harness.emulator.account().await, before);
    assert_eq!(harness.world.audit().agents, 0);
}

/// Asserts that two texts are equal, showing the lines around the first difference.
pub fn assert_same(now: &str, before: &str) {
    let lines = |text: &str| text.lines().map(str::to_owned).collect::<Vec<_>>();
    let (now, before) = (lines(now), lines(before));
    let at =
        now.iter().zip(&before).position(|(one, other)| one != other).unwrap_or(now.len().min(before.len()));
    let around = |lines: &[String]| {
        lines[at.saturating_sub(12).min(lines.len())..(at + 12).min(lines.len())].join("\n")
    };
    assert!(now == before, "line {at} differs. Now:\n{}\nBefore:\n{}", around(&now), around(&before));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_is_created_and_destroyed_without_leftovers() {
    let (harness, before) = create_cluster().await;
    let calls = harness.emulator.calls().await;
    println!("{} calls; mutating calls: {:?}", calls.len(), mutating_calls(&calls));
    let desired = harness.desired();
    for path in desired.resources.keys() {
        assert!(
            !harness.emulator.labelled(CLUSTER, &path.to_string()).await.is_empty()
                || path.kind.to_string() == "load-balancer",
            "{path}"
        );
    }
    assert_nothing_to_do(&harness).await;
    assert_destroy_restores_account(&harness, &before).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn security_groups_follow_the_node_ranges_of_other_sites() {
    let (mut harness, _) = create_cluster().await;
    let group = find_id(&harness, "here/firewall/nodes", "sg-").await;
    let ranges = ["192.168.7.0/24", "192.168.8.9/32"];
    for range in ranges {
        let node_ranges = vec![range.to_owned()];
        let rack = Site { provider: "ssh".to_owned(), image: None, node_ranges, settings: BTreeMap::new() };
        harness.cluster.blueprint.sites.insert("rack".parse().unwrap(), rack);
        let (outcome, _) = harness.apply().await;
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        let rules = harness.emulator.call("ec2", "DescribeSecurityGroups", &[("GroupId.1", &group)]).await;
        assert_eq!(ranges.into_iter().filter(|range| rules.contains(range)).collect::<Vec<_>>(), [range]);
        assert_nothing_to_do(&harness).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drift_is_shown_in_the_plan_and_repaired() {
    let (harness, before) = create_cluster().await;
    let expected_account = harness.emulator.normalized_account().await;
    let group = find_id(&harness, "here/firewall/nodes", "sg-").await;
    let rule = [
        ("GroupId", group.as_str()),
        ("IpPermissions.1.IpProtocol", "tcp"),
        ("IpPermissions.1.FromPort", "23"),
        ("IpPermissions.1.ToPort", "23"),
        ("IpPermissions.1.IpRanges.1.CidrIp", "0.0.0.0/0"),
    ];
    harness.emulator.call("ec2", "AuthorizeSecurityGroupIngress", &rule).await;
    assert_drift_repaired(&harness, "ensure here/firewall/nodes", "tcp 23").await;
    let instance = find_id(&harness, "here/machine/agents-1", "i-").await;
    harness.emulator.call("ec2", "TerminateInstances", &[("InstanceId.1", &instance)]).await;
    assert_drift_repaired(&harness, "ensure here/machine/agents-1", "does not exist").await;
    let vpc = find_id(&harness, "here/network/nodes", "vpc-").await;
    let tag = [("ResourceId.1", vpc.as_str()), ("Tag.1.Key", "Name"), ("Tag.1.Value", "mine")];
    harness.emulator.call("ec2", "CreateTags", &tag).await;
    assert_drift_repaired(&harness, "ensure here/network/nodes", "`Name`").await;
    assert_same(&harness.emulator.normalized_account().await, &expected_account);
    assert_nothing_to_do(&harness).await;
    assert_destroy_restores_account(&harness, &before).await;
}

/// Asserts that the plan contains `step` with `reason`, and that `apply` converges.
async fn assert_drift_repaired(harness: &MotoCluster, step: &str, reason: &str) {
    let plan = harness.plan().await;
    assert!(plan.get(step).is_some_and(|message| message.contains(reason)), "{step}, {reason}: {plan:#?}");
    let (outcome, _) = harness.apply().await;
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
}

async fn find_id(harness: &MotoCluster, path: &str, kind: &str) -> String {
    let ids = harness.emulator.labelled(CLUSTER, path).await;
    ids.iter().find(|id| id.starts_with(kind)).unwrap_or_else(|| panic!("no {kind} in {ids:?}")).clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scaling_touches_only_added_and_removed_machines() {
    let (mut harness, before) = create_cluster().await;
    let before_scaling = harness.emulator.normalized_account().await;
    harness.emulator.clear_calls().await;
    harness.declare(small(4));
    let (outcome, events) = harness.apply().await;
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    let grown = mutating_calls(&harness.emulator.calls().await);
    println!("growing by two: {grown:?}");
    assert_eq!(grown.get("RunInstances"), Some(&2), "{grown:?}");
    assert_eq!(grown.get("TerminateInstances"), None, "{grown:?}");
    let touched = events.started().into_iter().filter(|id| id.contains("/machine/"));
    assert!(
        touched.clone().all(|id| id.contains("agents-3") || id.contains("agents-4")),
        "{:?}",
        touched.collect::<Vec<_>>()
    );
    harness.emulator.clear_calls().await;
    harness.declare(small(2));
    let (outcome, _) = harness.apply().await;
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    let shrunk = mutating_calls(&harness.emulator.calls().await);
    println!("shrinking by two: {shrunk:?}");
    assert_eq!(shrunk.get("RunInstances"), None, "{shrunk:?}");
    assert_same(&harness.emulator.normalized_account().await, &before_scaling);
    assert_destroy_restores_account(&harness, &before).await;
}
