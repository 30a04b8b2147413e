//! Clusters with WireGuard, on a small internet that has no route out.

mod internet;
mod moves;
mod nat;
mod traffic;
mod webhook;

use serde_json::{Value, json};

use crate::world::TestCluster;

const DEMO: &str = include_str!("../../../blueprints/examples/demo.yaml");

/// Adds the demo's database and app. The log server and the metrics API stay, because they use the tunnel too.
fn add_demo(world: &TestCluster) {
    let demo: Value = serde_saphyr::from_str(DEMO).expect("YAML");
    world.set("software", demo["software"].clone());
    world.set("sites.cloud.settings.cidr", json!("10.78.0.0/16"));
    world.set("rollout.minReady", json!("3s"));
    world.set("stack.settings.security.namespaces.default.placement", json!("any"));
    for unused in ["admin-router", "alertmanager", "node-exporter", "prometheus"] {
        world.set(&format!("stack.settings.{unused}.enabled"), json!(false));
    }
}

fn set_backend(world: &TestCluster, backend: &str) {
    world.set("stack.settings.pod-network.backend", json!(backend));
}
