//! Healthy means that the user's work gets done.

use std::fs;

use serde_json::{Value, json};

use crate::kubernetes::assert_printed;
use crate::kubernetes::workloads::SYSTEM_IMAGE;
use crate::world::{RunOutput, SETTLE_TIMEOUT, Scenario, TestCluster, poll_until, scenario};

pub const SCENARIOS: &[Scenario] = &[
    scenario("silent faults", &silent_faults_are_reported_and_do_not_block_their_repair),
    scenario("no keyring", &cluster_is_unknown_without_the_keyring),
];

/// Nothing listens on that port of the node.
const MISSING_IMAGE: &str = "127.0.0.1:1/missing:1";
const UNHEALTHY: i32 = 25;

/// Declares a release of one object.
fn declare(world: &TestCluster, name: &str, object: &Value) {
    world.write(&format!("{name}.yaml"), &object.to_string());
    world.set(&format!("software.{name}"), json!({ "manifests": format!("./{name}.yaml") }));
}

fn workload(kind: &str, name: &str, image: &str) -> Value {
    let labels = json!({ "app": name });
    let pod =
        json!({ "terminationGracePeriodSeconds": 1, "containers": [{ "name": "main", "image": image }] });
    let spec = json!({ "selector": { "matchLabels": labels }, "template": { "metadata": { "labels": labels }, "spec": pod } });
    json!({ "apiVersion": "apps/v1", "kind": kind, "metadata": { "name": name }, "spec": spec })
}

fn status(world: &TestCluster) -> RunOutput {
    world.start(&["status", "--output=json"]).wait(SETTLE_TIMEOUT)
}

/// The problems of the releases in the JSON of `status`.
fn problems(status: &RunOutput) -> String {
    let document: Value = serde_json::from_str(&status.stdout).expect("JSON");
    document["health"]["releases"]["problems"].to_string()
}

fn silent_faults_are_reported_and_do_not_block_their_repair(world: &TestCluster) {
    install_faulty_releases(world);
    fail_to_change_releases(world);

    let faults = [
        "failing-1 failed: BackoffLimitExceeded, with exit code 5",
        "is stuck: ",
        "no controller serves its class absent",
        "was rolled back to revision 1",
    ];
    poll_until(SETTLE_TIMEOUT, "`status` to report every fault", || {
        let ran = status(world);
        let problems = problems(&ran);
        let is_reported = ran.code == UNHEALTHY && faults.iter().all(|fault| problems.contains(fault));
        if is_reported { Ok(()) } else { Err(problems) }
    });
    await_pending_alerts(world, &["CronJobFailing", "ObjectNotReady", "ReleaseRolledBack"]);

    repair_some_releases(world);

    for name in ["failing", "stuck", "unserved", "reverted"] {
        world.remove(&format!("software.{name}"));
    }
    world.apply_ok();
}

fn install_faulty_releases(world: &TestCluster) {
    let job = |image: &str, schedule: &str, script: &str| {
        let values =
            json!({ "image": image, "schedule": schedule, "command": ["sh", "-c", script], "retries": 0 });
        json!({ "chart": "castrum/job", "values": values })
    };
    world.set("software.failing", job(SYSTEM_IMAGE, "0 0 1 1 *", "exit 5"));
    world.set("software.stuck", job(MISSING_IMAGE, "* * * * *", "true"));
    declare(world, "reverted", &workload("Deployment", "reverted", SYSTEM_IMAGE));

    let backend = json!({ "service": { "name": "kubernetes", "port": { "number": 443 } } });
    let spec = json!({ "ingressClassName": "absent", "defaultBackend": backend });
    let ingress = json!({ "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": { "name": "unserved" }, "spec": spec });
    declare(world, "unserved", &ingress);
    world.set("software.unserved.wait", json!(false));

    assert_printed(&world.apply_ok(), &["pending: CronJob/failing", "not everything is healthy"]);
    world.kubectl_line("create job failing-1 --from=cronjob/failing");
}

fn fail_to_change_releases(world: &TestCluster) {
    let mut set = workload("StatefulSet", "ondelete", MISSING_IMAGE);
    set["spec"]["updateStrategy"] = json!({ "type": "OnDelete" });
    declare(world, "ondelete", &set);
    declare(
        world,
        "follower",
        &json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": "follower" } }),
    );
    declare(world, "reverted", &workload("Deployment", "reverted", MISSING_IMAGE));
    world.set("software.follower.needs", json!(["ondelete"]));
    world.set("software.ondelete.timeout", json!("10s"));
    world.set("software.reverted.timeout", json!("10s"));

    let ran = world.apply();
    assert_eq!(ran.code, UNHEALTHY, "{}", ran.tail());
    assert_printed(&ran, &["failed to install `ondelete`; it was uninstalled again", "skipped `follower`"]);
    assert_eq!(world.kubectl_line("get configmap/follower --ignore-not-found"), "");

    world.remove("software.ondelete");
    world.remove("software.follower");
}

fn await_pending_alerts(world: &TestCluster, names: &[&str]) {
    let get = "no_proxy=127.0.0.1 python3 -c 'import sys, urllib.request as r; print(r.urlopen(sys.argv[1]).read())'";
    poll_until(SETTLE_TIMEOUT, "an alert for each fault", || {
        let alerts =
            world.exec("masters-1", &format!("{get} http://127.0.0.1:9090/prometheus/api/v1/alerts"));
        if names.iter().all(|name| alerts.contains(name)) { Ok(()) } else { Err(alerts) }
    });
}

/// The faults of the releases that stay as they are do not fail the run, although it now waits for all.
fn repair_some_releases(world: &TestCluster) {
    declare(world, "reverted", &workload("Deployment", "reverted", SYSTEM_IMAGE));
    world.set("software.stuck.values.image", json!(SYSTEM_IMAGE));
    world.remove("software.unserved.wait");
    assert_printed(&world.apply_ok(), &["not everything is healthy", "CronJob/failing"]);

    let last_success = ["get", "cronjob/stuck", "--output=jsonpath={.status.lastSuccessfulTime}"];
    world.await_kubectl(&last_success, |time| !time.is_empty());
    let problems = problems(&status(world));
    assert!(!problems.contains("CronJob/stuck") && !problems.contains("rolled back"), "{problems}");
}

fn cluster_is_unknown_without_the_keyring(world: &TestCluster) {
    let keyring = world.dir().join(".castrum/keyring");
    let hidden = world.dir().join("hidden-keyring");
    fs::rename(&keyring, &hidden).expect("the keyring is moved");
    let ran = world.start(&["status"]).wait(SETTLE_TIMEOUT);
    fs::rename(&hidden, &keyring).expect("the keyring is moved back");

    assert_printed(&ran, &["health unknown; 1 node not observed", "next: castrum state recover"]);
    assert!(ran.code == 0 && !ran.stdout.contains("not healthy"), "{}", ran.tail());
}
