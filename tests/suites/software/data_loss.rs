//! The ways in which a change can delete a claim: each is named in the plan, or keeps the data.

use serde_json::{Value, json};

use super::{install, printed};
use crate::world::{
    APPLY_TIMEOUT, RunOutput, Scenario, TestCluster, poll_until, run_scenarios, scenario, teardown,
};

const IMAGE: &str = "castrum.internal/system:1";
const REFUSED: i32 = 24;

#[test]
fn no_data_is_deleted_without_consent() {
    const SCENARIOS: &[Scenario] = &[
        scenario("retention policy", &retention_policy_needs_consent),
        scenario("template error", &template_error_stops_the_run_before_an_uninstall),
        scenario("unforeseen deletion", &claim_that_no_plan_named_keeps_its_data).needs(&["template error"]),
        scenario("late claim", &node_that_got_a_volume_after_approval_is_not_deleted)
            .needs(&["unforeseen deletion"]),
        scenario("renamed group", &database_is_backed_up_before_its_node_is_deleted),
        teardown("destroy", &TestCluster::destroy_ok).needs(&["retention policy"]),
    ];
    let world = TestCluster::kubernetes("data-loss", &[("masters", "master", 1), ("agents", "agent", 1)]);
    for unused in ["admin-router", "alertmanager", "log-server", "node-exporter", "prometheus"] {
        world.set(&format!("stack.settings.{unused}.enabled"), json!(false));
    }
    run_scenarios("data_loss", &world, SCENARIOS);
}

/// Each pod adds a line to a file in its volume when it starts.
fn stateful_set(name: &str, replicas: u32, policy: &Value) -> Value {
    let labels = json!({ "app": name });
    let container = json!({
        "name": name,
        "image": IMAGE,
        "command": ["sh", "-c", "echo start >>/data/starts; exec catatonit -P"],
        "volumeMounts": [{ "name": "data", "mountPath": "/data" }],
    });
    let claim =
        json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } } });
    let spec = json!({
        "replicas": replicas,
        "selector": { "matchLabels": labels },
        "template": { "metadata": { "labels": labels }, "spec": { "containers": [container] } },
        "volumeClaimTemplates": [{ "metadata": { "name": "data" }, "spec": claim }],
        "persistentVolumeClaimRetentionPolicy": policy,
    });
    json!({ "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": { "name": name }, "spec": spec })
}

fn declare_store(world: &TestCluster, replicas: u32, policy: &Value) {
    world.write("store/all.yaml", &format!("# The store.\n{}\n", stateful_set("store", replicas, policy)));
    world.set("software", json!({ "store": { "manifests": "./store", "namespace": "default" } }));
}

#[track_caller]
fn assert_ran(ran: &RunOutput, code: i32, texts: &[&str]) {
    assert!(
        ran.code == code && texts.iter().all(|text| printed(ran, text)),
        "expected {texts:?}\n{}",
        ran.tail()
    );
}

fn await_no_volumes(world: &TestCluster) {
    world.await_kubectl(&["get", "persistentvolumes", "--output=name"], str::is_empty);
}

fn retention_policy_needs_consent(world: &TestCluster) {
    let policy = json!({ "whenDeleted": "Delete", "whenScaled": "Delete" });
    declare_store(world, 2, &policy);
    world.apply_ok();

    declare_store(world, 1, &policy);
    let ran = world.apply();
    assert_ran(&ran, REFUSED, &["default/data-store-1 of the release `store`", "whenScaled"]);
    assert!(!printed(&ran, "data-store-0"), "{}", ran.tail());

    let mut autoscaled = stateful_set("store", 2, &policy);
    autoscaled["spec"].as_object_mut().expect("a map").remove("replicas");
    world.write("store/all.yaml", &format!("# The store.\n{autoscaled}\n"));
    assert_ran(&world.apply(), REFUSED, &["default/data-store-1", "whenScaled"]);

    world.set("software", json!({}));
    let ran = world.apply();
    assert_ran(&ran, REFUSED, &["default/data-store-0", "whenDeleted", "It is backed up first"]);
    assert!(!printed(&ran, "keeps the volumes"), "{}", ran.tail());

    let ran = world.run_ok(&["apply", "--yes", "--allow-data-loss"]);
    assert_ran(&ran, 0, &["default/data-store-0: backed up", "default/data-store-1: backed up"]);
    await_no_volumes(world);
}

fn template_error_stops_the_run_before_an_uninstall(world: &TestCluster) {
    declare_store(world, 1, &json!({}));
    world.apply_ok();

    world.write("broken/Chart.yaml", "{apiVersion: v2, name: broken, version: 1.0.0}");
    world.write("broken/templates/all.yaml", r#"{{ required "set a size" .Values.size }}"#);
    world.set("software", json!({ "broken": { "chart": "./broken" } }));
    assert_ran(&world.apply(), REFUSED, &["`broken` cannot be rendered", "set a size"]);
    world.kubectl(&["get", "statefulset/store"]);
}

fn claim_that_no_plan_named_keeps_its_data(world: &TestCluster) {
    // No manifest shows this owner. It is deleted with the StatefulSet, as an operator's objects may be.
    let owner = "--output=jsonpath={.items[0].metadata.name} {.items[0].metadata.uid}";
    let owner = world.kubectl(&["get", "controllerrevisions", owner]);
    let (name, uid) = owner.split_once(' ').expect("two fields");
    let owner = json!({ "apiVersion": "apps/v1", "kind": "ControllerRevision", "name": name, "uid": uid });
    let patch = json!({ "metadata": { "ownerReferences": [owner] } });
    world.kubectl(&["patch", "pvc/data-store-0", &format!("--patch={patch}")]);

    world.set("software", json!({}));
    assert_ran(&world.apply(), 0, &["the claim default/data-store-0 was deleted", "kept its volume"]);

    declare_store(world, 1, &json!({}));
    world.apply_ok();
    world.await_kubectl(&["exec", "store-0", "--", "busybox", "cat", "/data/starts"], |starts| {
        starts.lines().count() == 2
    });
}

fn node_that_got_a_volume_after_approval_is_not_deleted(world: &TestCluster) {
    // The budget holds up the drain, and so the deletion.
    world.kubectl(&["create", "poddisruptionbudget", "hold", "--selector=app=store", "--min-available=1"]);
    let replace = world.start(&["node", "replace", "agents-1", "--yes", "--allow-data-loss"]);
    world.await_field("node/agents-1", "{.spec.unschedulable}", "true");

    let mut late = stateful_set("late", 1, &json!({}));
    late["spec"]["template"]["spec"]["tolerations"] =
        json!([{ "key": "node.kubernetes.io/unschedulable", "operator": "Exists" }]);
    world.apply_object(&late);
    // A cordoned node gets no volume, and each round of the drain undoes the administrator's `uncordon`.
    poll_until(APPLY_TIMEOUT, "a volume on the draining node", || {
        world.kubectl(&["uncordon", "agents-1"]);
        let phase =
            world.kubectl(&["get", "pvc/data-late-0", "--ignore-not-found", "-ojsonpath={.status.phase}"]);
        if phase == "Bound" { Ok(()) } else { Err(phase) }
    });
    world.kubectl(&["delete", "statefulset/late", "poddisruptionbudget/hold"]);

    assert_ran(
        &replace.wait(APPLY_TIMEOUT),
        30,
        &["the approved plan did not name the claim default/data-late-0"],
    );

    // The drain has deleted the Node, but the data is still there. The restart spares the wait for the kubelet.
    let ran = world.start(&["apply", "--yes", "--allow-data-loss"]).wait(APPLY_TIMEOUT);
    assert_ran(&ran, REFUSED, &["while agents-1 has no Node object"]);
    world.exec("agents-1", "systemctl restart castrum-kubelet");
    world.await_field("node/agents-1", "{.status.conditions[?(@.type=='Ready')].status}", "True");
    assert_ran(&world.apply(), REFUSED, &["default/data-late-0"]);

    // With consent, the replacement ends, and the new machine gets the data of both claims.
    let ran = world.run_ok(&["apply", "--yes", "--allow-data-loss"]);
    assert_ran(&ran, 0, &["default/data-late-0: restored", "default/data-store-0: restored"]);
    world.await_kubectl(&["exec", "store-0", "--", "busybox", "cat", "/data/starts"], |starts| {
        starts.lines().count() > 2
    });
    world.kubectl(&["delete", "pvc/data-late-0"]);
}

fn database_is_backed_up_before_its_node_is_deleted(world: &TestCluster) {
    install(world, json!({ "db": { "chart": "castrum/postgresql" } }));
    // The taint keeps the volume from moving.
    let workers = json!({ "role": "agent", "taints": ["gpu:NoSchedule"] });
    world.set("groups", json!({ "masters": { "role": "master" }, "workers": workers }));
    let texts = ["of the release `db`: the machine of agents-1 is deleted", "It is backed up first"];
    assert_ran(&world.apply(), REFUSED, &texts);

    // The taint would also keep the volume from being restored, so the run deletes the claim.
    world.set("software", json!({}));
    std::fs::remove_dir_all(world.dir().join(".castrum/backups")).ok();
    world.write(".castrum/backups", "This file blocks the directory.");
    let apply =
        || world.start(&["apply", "--yes", "--delete-volumes", "--allow-data-loss"]).wait(APPLY_TIMEOUT);
    assert_ran(&apply(), 1, &["its backup failed"]);
    world.kubectl(&["get", "node/agents-1", "statefulset/db"]);

    std::fs::remove_file(world.dir().join(".castrum/backups")).expect("the file is removed");
    assert_ran(&apply(), 0, &["default/data-db-0: backed up"]);
    assert!(printed(&world.run_ok(&["backup", "list"]), "default--data-db-0-"));
}
