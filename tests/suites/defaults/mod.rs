//! With default settings, nothing is silently wrong, lost or exposed. The scenarios share one server, and each removes
//! what it has added.

mod alerts;
mod exposure;
mod health;
mod loss;
mod os_updates;
mod patches;
mod text;

use serde_json::json;

use crate::kubernetes::apply;
use crate::world::{TestCluster, run_scenarios, setup, teardown};

#[test]
fn defaults_are_right_and_safe() {
    let world = TestCluster::kubernetes("defaults", &[("masters", "master", 1)]);
    world.set("groups.masters.schedulable", json!(true));
    world.set("groups.masters.ingress", json!(true));

    let scenarios = [
        &[setup("apply", &apply)][..],
        alerts::SCENARIOS,
        exposure::SCENARIOS,
        health::SCENARIOS,
        loss::SCENARIOS,
        patches::SCENARIOS,
        text::SCENARIOS,
        &[teardown("destroy", &TestCluster::destroy_ok)],
    ];
    run_scenarios("defaults", &world, &scenarios.concat());
}
