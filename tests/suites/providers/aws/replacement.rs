//! Tests replacing AWS machines after a change of instance type, zone or image.

use std::collections::BTreeMap;

use castrum_config::stack::ChangeClass;
use castrum_model::names::ResourceKind;
use castrum_planner::change::{MachineDiff, update_replacement_marks};
use castrum_planner::plan::Progress;
use castrum_planner::record::machine_configs;
use castrum_project::pin::pin_newest_images;
use castrum_tests::cluster::{site, small};
use castrum_tests::moto::MotoCluster;
use serde_json::json;

use crate::support::{
    apply, assert_destroy_restores_account, assert_nothing_to_do, mutating_calls, shared_account,
};

/// The second-newest image in the emulated account.
const OLDER_IMAGE: &str = "ami-0c1e0a8e5d3f4b201";

/// Maps each machine's name to its instance ID.
async fn instances(harness: &MotoCluster) -> BTreeMap<String, String> {
    let (engine, _events, _canceller) = harness.engine();
    let resources = engine.observe(&harness.desired()).await.resources;
    let machines = resources.into_iter().filter(|(path, _)| path.kind == ResourceKind::Machine);
    machines.map(|(path, machine)| (path.name, machine.id)).collect()
}

/// The names of the machines whose instance ID changed.
fn replaced(before: &BTreeMap<String, String>, after: &BTreeMap<String, String>) -> Vec<String> {
    assert!(before.keys().eq(after.keys()), "{before:?} {after:?}");
    before.keys().filter(|name| before[*name] != after[*name]).cloned().collect()
}

/// Records machine changes in the lock file, as a confirmed run does. Returns each change's class and nodes.
pub async fn record_machine_changes(harness: &MotoCluster) -> Vec<(ChangeClass, Vec<String>)> {
    let (engine, _events, _canceller) = harness.engine();
    let capabilities = engine.sites.capabilities();
    let desired = harness.desired();
    let desired_machines = machine_configs(&harness.cluster.blueprint, &capabilities);
    let diff = MachineDiff::new(&harness.project.cluster_record(), desired_machines, &capabilities);
    let observed = engine.observe(&desired).await;
    harness.project.change(|lock| diff.record(&mut lock.state, &desired, &observed));
    let reported = diff.changes(&harness.project.cluster_record().state).into_iter();
    reported.map(|change| (change.class, change.nodes.iter().map(ToString::to_string).collect())).collect()
}

/// Runs `apply`, and asserts that it replaces exactly `nodes`.
pub async fn assert_apply_replaces(harness: &MotoCluster, nodes: &[&str]) {
    let before = instances(harness).await;
    harness.emulator.clear_calls().await;
    let (outcome, _) = harness.apply().await;
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    let calls = mutating_calls(&harness.emulator.calls().await);
    println!("replacing {nodes:?}: {calls:?}");
    assert_eq!(replaced(&before, &instances(harness).await), nodes);
    assert_eq!(calls.get("RunInstances"), Some(&nodes.len()), "{calls:?}");
    assert!(harness.project.cluster_record().state.replaced_nodes().is_empty());
    assert_nothing_to_do(harness).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changing_instance_type_or_zone_replaces_machines() {
    let (emulator, before) = shared_account().await;
    let mut harness = MotoCluster::new(emulator, small(2)).await;
    apply(&harness).await;
    assert_eq!(record_machine_changes(&harness).await, []);
    let agents = || "agents".parse::<castrum_model::names::GroupName>().unwrap();
    harness.cluster.blueprint.groups.get_mut(&agents()).unwrap().size.cpus = 4;
    let nodes = ["agents-1", "agents-2"].map(str::to_owned).to_vec();
    assert_eq!(record_machine_changes(&harness).await, [(ChangeClass::Recreate, nodes)]);
    assert_apply_replaces(&harness, &["agents-1", "agents-2"]).await;
    // Machines are spread over zones round-robin, so those in the second zone move.
    let zones = json!(["eu-central-1a", "eu-central-1c"]);
    harness.cluster.blueprint.sites.get_mut(&site()).unwrap().settings.insert("zones".to_owned(), zones);
    harness.restart().await;
    let reported = record_machine_changes(&harness).await;
    let moved = [vec!["agents-2".to_owned()], vec!["masters-2".to_owned()]];
    assert_eq!(reported, moved.map(|nodes| (ChangeClass::Recreate, nodes)));
    assert_apply_replaces(&harness, &["agents-2", "masters-2"]).await;
    assert!(
        !harness.emulator.account().await.contains("subnet-eu-central-1b"),
        "the old subnets should be gone"
    );
    assert_destroy_restores_account(&harness, &before).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pinning_a_newer_image_replaces_all_machines() {
    let (emulator, before) = shared_account().await;
    let harness = MotoCluster::new(emulator, small(1)).await;
    let key: castrum_planner::record::ImageKey = format!("{}/debian-13", site()).parse().unwrap();
    harness.project.change(|lock| OLDER_IMAGE.clone_into(&mut lock.pins.images.get_mut(&key).unwrap().id));
    let (outcome, _) = harness.apply().await;
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    let (engine, _events, _canceller) = harness.engine();
    let mut next = harness.project.cluster_record();
    assert_eq!(
        pin_newest_images(&engine.sites, &[key.clone()].into(), &mut next.pins).await.unwrap(),
        [site()].into()
    );
    assert_ne!(next.pins.images[&key].id, OLDER_IMAGE);
    harness.project.change(|lock| *lock = next);
    let desired = harness.desired();
    let observed = engine.observe(&desired).await;
    harness
        .project
        .change(|lock| update_replacement_marks(&mut lock.state, &desired, &observed, desired.nodes.keys()));
    assert_apply_replaces(&harness, &["agents-1", "edges-1", "masters-1", "masters-2", "masters-3"]).await;
    assert_destroy_restores_account(&harness, &before).await;
}
