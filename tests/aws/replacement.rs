//! Machines that are replaced in an account: by such of another type, in another zone, and from another image.

use std::collections::BTreeMap;

use castrum_config::stack::Class;
use castrum_engine::pin::pin_newest_images;
use castrum_model::names::ResourceKind;
use castrum_planner::change::{Remade, replace_others};
use castrum_planner::lock::machines;
use castrum_planner::plan::Progress;
use castrum_tests::cluster::{site, small};
use castrum_tests::moto::{Camp, Peer, plant};
use serde_json::json;

use crate::lifecycle::{assert_nothing_to_do, changes, destroyed, made};

/// The newest image but one of those that the account has.
const FORMER: &str = "ami-0c1e0a8e5d3f4b201";

/// The instance of each machine.
async fn instances(camp: &Camp) -> BTreeMap<String, String> {
    let (engine, _heard, _canceller) = camp.engine();
    let seen = engine.observe(&camp.desired()).await.resources;
    let machines = seen.into_iter().filter(|(path, _)| path.kind == ResourceKind::Machine);
    machines.map(|(path, seen)| (path.name, seen.id)).collect()
}

/// Those that have another instance than before.
fn others(before: &BTreeMap<String, String>, after: &BTreeMap<String, String>) -> Vec<String> {
    assert!(before.keys().eq(after.keys()), "{before:?} {after:?}");
    before.keys().filter(|name| before[*name] != after[*name]).cloned().collect()
}

/// Writes down what is otherwise of machines, as every run does that somebody said yes to: what is told of it.
pub async fn take_in(camp: &Camp) -> Vec<(Class, Vec<String>)> {
    let (engine, _heard, _canceller) = camp.engine();
    let (abilities, desired) = (engine.sites.abilities(), camp.desired());
    let wanted = machines(&camp.cluster.blueprint, &abilities);
    let remade = Remade::of(&camp.project.lock(), wanted, &abilities);
    let observed = engine.observe(&desired).await;
    camp.project.change(|lock| remade.take_in(&mut lock.state, &desired, &observed));
    let told = remade.changes(&camp.project.lock().state).into_iter();
    told.map(|change| (change.class, change.nodes.iter().map(ToString::to_string).collect())).collect()
}

/// Applies what is written down, and holds it to the machines that are to be others by that.
pub async fn replaces(camp: &Camp, nodes: &[&str]) {
    let before = instances(camp).await;
    camp.peer.forget_calls().await;
    let (outcome, _) = camp.apply().await;
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    let calls = changes(&camp.peer.calls().await);
    println!("replacing {nodes:?}: {calls:?}");
    assert_eq!(others(&before, &instances(camp).await), nodes);
    assert_eq!(calls.get("RunInstances"), Some(&nodes.len()), "{calls:?}");
    assert!(camp.project.lock().state.replaced_nodes().is_empty());
    assert_nothing_to_do(camp).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machines_of_another_type_or_in_another_zone_take_the_place_of_the_former() {
    let (mut camp, before) = made().await;
    assert_eq!(take_in(&camp).await, []);
    let agents = || "agents".parse::<castrum_model::names::GroupName>().unwrap();
    camp.cluster.blueprint.groups.get_mut(&agents()).unwrap().size.cpus = 4;
    let nodes = ["agents-1", "agents-2"].map(str::to_owned).to_vec();
    assert_eq!(take_in(&camp).await, [(Class::Recreate, nodes)]);
    replaces(&camp, &["agents-1", "agents-2"]).await;
    // What turns fall on the second zone moves with it.
    let zones = json!(["eu-central-1a", "eu-central-1c"]);
    camp.cluster.blueprint.sites.get_mut(&site()).unwrap().settings.insert("zones".to_owned(), zones);
    camp.restart().await;
    let told = take_in(&camp).await;
    let moved = [vec!["agents-2".to_owned()], vec!["masters-2".to_owned()]];
    assert_eq!(told, moved.map(|nodes| (Class::Recreate, nodes)));
    replaces(&camp, &["agents-2", "masters-2"]).await;
    destroyed(&camp, &before).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machines_of_a_newer_image_take_the_place_of_the_former() {
    let peer = Peer::start();
    plant(&peer, "0123456789ab").await;
    let before = peer.account().await;
    let camp = Camp::new(peer, small(1)).await;
    camp.project.change(|lock| FORMER.clone_into(&mut lock.pins.images.get_mut(&site()).unwrap().id));
    let (outcome, _) = camp.apply().await;
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    let (engine, _heard, _canceller) = camp.engine();
    let mut next = camp.project.lock();
    assert_eq!(pin_newest_images(&engine.sites, &mut next.pins).await.unwrap(), [site()].into());
    assert_ne!(next.pins.images[&site()].id, FORMER);
    camp.project.change(|lock| *lock = next);
    let desired = camp.desired();
    let observed = engine.observe(&desired).await;
    camp.project.change(|lock| replace_others(&mut lock.state, &desired, &observed, desired.nodes.keys()));
    replaces(&camp, &["agents-1", "edges-1", "masters-1", "masters-2", "masters-3"]).await;
    destroyed(&camp, &before).await;
}
