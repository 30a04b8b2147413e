//! Test clusters, direct API calls, and assertions about runs.

use std::collections::BTreeMap;

use castrum_model::names::Role;
use castrum_planner::plan::Progress;
use castrum_provider::{EnsureRequest, Provider as _};
use castrum_tests::cluster::{Cluster, site};
use castrum_tests::moto::{ApiCall, Emulator, MotoCluster};
use serde_json::{Value, json};

/// The cluster ID in all these tests.
pub const CLUSTER: &str = "0123456789ab";
pub const ELB: &str = "elasticloadbalancing";
pub const IMAGE: &str = "ami-0c1e0a8e5d3f4b202";
pub const NETWORK: &str = "here/network/nodes";

/// Whether to run the long variant of a test.
pub fn all_points() -> bool {
    std::env::var_os("CASTRUM_ALL_POINTS").is_some()
}

/// One master, one public agent and some private agents.
pub fn minimal(agents: u32) -> Cluster {
    let cluster = Cluster::new(castrum_tests::stack::stack()).limits(|limits| limits.min_ready_seconds = 0);
    cluster.group("masters", Role::Master, 1).group("agents", Role::Agent, agents).group(
        "edges",
        Role::PublicAgent,
        1,
    )
}

pub async fn apply(harness: &MotoCluster) {
    let (outcome, _) = harness.apply().await;
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
}

pub async fn converged(cluster: Cluster) -> MotoCluster {
    let harness = MotoCluster::new(Emulator::start(), cluster).await;
    apply(&harness).await;
    harness
}

/// An account with resources of other owners, and its dump.
pub async fn shared_account() -> (Emulator, String) {
    let emulator = Emulator::start();
    emulator.test("foreign", json!({ "cluster": CLUSTER })).await;
    let before = emulator.account().await;
    (emulator, before)
}

pub async fn set_site_setting(harness: &mut MotoCluster, name: &str, value: Value) {
    harness.cluster.blueprint.sites.get_mut(&site()).unwrap().settings.insert(name.to_owned(), value);
    harness.restart().await;
}

/// The request for one of the cluster's resources, without user data.
pub fn request(harness: &MotoCluster, path: &str) -> EnsureRequest {
    let path = path.parse().unwrap();
    EnsureRequest { spec: harness.desired().resources[&path].clone(), path, user_data: None }
}

/// The observed ID of a resource.
pub async fn id_of(harness: &MotoCluster, path: &str) -> String {
    harness.cloud.observe().await.resources[&path.parse().unwrap()].id.clone()
}

/// The lines of the account's inventory that start with `kind` and belong to the cluster.
pub async fn inventory(harness: &MotoCluster, kind: &str) -> Vec<String> {
    let lines: Vec<String> =
        serde_json::from_value(harness.emulator.test("inventory", json!({})).await).unwrap();
    lines.into_iter().filter(|line| line.starts_with(&format!("{kind}<0123"))).collect()
}

/// The text of each XML element with this name.
pub fn elements<'a>(xml: &'a str, name: &str) -> Vec<&'a str> {
    xml.split(&format!("<{name}>")).skip(1).filter_map(|rest| Some(rest.split_once('<')?.0)).collect()
}

/// Calls EC2 as another user, and returns the element `id` of the response.
pub async fn create(emulator: &Emulator, action: &str, fields: &[(&str, &str)], id: &str) -> String {
    elements(&emulator.call("ec2", action, fields).await, id)[0].to_owned()
}

/// Counts the mutating API calls by action.
pub fn mutating_calls(calls: &[ApiCall]) -> BTreeMap<String, usize> {
    let mut changes = BTreeMap::new();
    for call in calls.iter().filter(|call| !call.is_read_only()) {
        *changes.entry(call.action.clone()).or_default() += 1;
    }
    changes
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
    let now = lines(now);
    let before = lines(before);
    let at =
        now.iter().zip(&before).position(|(one, other)| one != other).unwrap_or(now.len().min(before.len()));
    let around = |lines: &[String]| {
        lines[at.saturating_sub(12).min(lines.len())..(at + 12).min(lines.len())].join("\n")
    };
    assert!(now == before, "line {at} differs. Now:\n{}\nBefore:\n{}", around(&now), around(&before));
}
