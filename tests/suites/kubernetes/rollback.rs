//! A minor upgrade is undone, by hand and automatically, while a client writes to a database.

use std::fs;

use serde_json::{Value, json};

use super::{apply, printed, second_apply_changes_nothing};
use crate::volumes::assert_keeps_acknowledged_rows;
use crate::world::{Scenario, TestCluster, run_scenarios, scenario, setup, teardown};

const OLD: &str = "1.33.4";
const NEW: &str = "1.34.3";
/// Version 1.34 removes the validating policies from this API version.
const BETA: &str = "admissionregistration.k8s.io/v1beta1";

#[test]
fn minor_upgrade_is_undone_without_losing_a_write() {
    const SCENARIOS: &[Scenario] = &[
        setup("apply", &apply),
        setup("removed APIs", &plan_names_the_users_of_removed_apis),
        scenario("by hand", &|world| assert_keeps_acknowledged_rows(world, || upgrade_and_roll_back(world))),
        scenario("automatically", &failing_scheduler_undoes_the_upgrade),
        scenario("second apply", &second_apply_changes_nothing).needs(&["automatically"]),
        teardown("destroy", &TestCluster::destroy_ok),
    ];
    let world = TestCluster::kubernetes("rollback", &[("masters", "master", 1), ("agents", "agent", 1)]);
    for unused in ["admin-router", "alertmanager", "log-server", "node-exporter", "prometheus"] {
        world.set(&format!("stack.settings.{unused}.enabled"), json!(false));
    }
    world.set("stack.version", json!(OLD));
    world.set("stack.settings.kube-apiserver.extraArgs", json!({ "runtime-config": format!("{BETA}=true") }));

    let binding = json!({
        "apiVersion": BETA,
        "kind": "ValidatingAdmissionPolicyBinding",
        "metadata": { "name": "legacy" },
        "spec": { "policyName": "absent", "validationActions": ["Warn"] },
    });
    fs::create_dir(world.dir().join("legacy")).expect("a directory");
    fs::write(world.dir().join("legacy/all.yaml"), format!("# A beta API.\n{binding}\n"))
        .expect("the file is written");
    world.set(
        "software",
        json!({ "db": { "chart": "castrum/postgresql" }, "legacy": { "manifests": "./legacy" } }),
    );
    run_scenarios("rollback", &world, SCENARIOS);
}

/// Asserts the version of the API server's program. It must behave like the old version, which the kubelets must still run.
#[track_caller]
fn assert_control_plane_runs(world: &TestCluster, binary: &str) {
    let version: Value = serde_json::from_str(&world.kubectl_line("get --raw /version")).expect("JSON");
    assert!(
        version["gitVersion"].to_string().contains(binary) && version["emulationMinor"] == "33",
        "{version}"
    );
    assert_eq!(world.kubectl_line("get nodes").matches(OLD).count(), 2);
}

fn plan_names_the_users_of_removed_apis(world: &TestCluster) {
    world.kubectl_line(&format!("get --raw /apis/{BETA}/validatingadmissionpolicies"));
    world.set("stack.version", json!(NEW));
    let ran = world.run_ok(&["plan"]);
    for user in [
        "validatingadmissionpolicies, which a client",
        "validatingadmissionpolicybindings, which the release `legacy`",
    ] {
        assert!(printed(&ran, &format!("removes {BETA} {user}")), "{}", ran.tail());
    }
}

fn upgrade_and_roll_back(world: &TestCluster) {
    apply(world);
    assert_control_plane_runs(world, NEW);
    world.kubectl_line("create secret generic meanwhile --from-literal=key=value");

    world.run_ok(&["rollback", "--yes"]);
    assert_control_plane_runs(world, OLD);
    world.kubectl_line("get secret meanwhile");
    world.await_field("pod/db-0", "{.status.containerStatuses[0].restartCount}", "0");
}

/// The API server has already been upgraded when the scheduler fails.
fn failing_scheduler_undoes_the_upgrade(world: &TestCluster) {
    let directory = "/run/systemd/system/castrum-kube-scheduler.service.d";
    let fault = "[Service]\nExecStartPre=test -z ${EMULATION_FLAG}";
    world.exec(
        "masters-1",
        &format!("mkdir {directory} && echo '{fault}' >{directory}/fault.conf && systemctl daemon-reload"),
    );
    world.set("timeouts.ready", json!("3m"));

    let ran = world.apply();
    assert!(ran.code == 23 && printed(&ran, &format!("was rolled back to {OLD}")), "{}", ran.tail());
    assert_control_plane_runs(world, OLD);
    world.set("stack.version", json!(OLD));
}
