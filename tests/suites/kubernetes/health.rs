//! Faults that every command must report, and that must not block their own repair.

use std::fs;

use serde_json::{Value, json};

use super::workloads::SYSTEM_IMAGE;
use super::{apply, printed};
use crate::world::{
    RunningProcess, SETTLE_TIMEOUT, Scenario, TestCluster, poll_until, run_scenarios, scenario, setup,
    teardown,
};

const QUOTA: &str = "stack.settings.etcd.quotaBytes";

#[test]
fn faults_are_reported_and_do_not_block_their_repair() {
    const SCENARIOS: &[Scenario] = &[
        setup("apply", &apply),
        scenario("cordon", &cordoned_node_is_healthy),
        scenario("scaled to 0", &scaled_down_deployment_is_reported_and_repaired),
        scenario("deleted", &watch_reports_and_repairs_a_deleted_deployment),
        scenario("crash loop", &crash_loop_is_reported_with_its_events),
        scenario("blocked pods", &apply_fails_if_its_release_blocks_new_pods),
        scenario("webhook", &releases_change_while_a_webhook_breaks_the_platform),
        scenario("broad webhook", &release_whose_webhook_blocks_all_writes_is_uninstalled),
        scenario("NOSPACE", &larger_quota_repairs_a_full_etcd),
        teardown("destroy", &TestCluster::destroy_ok),
    ];
    let world = TestCluster::kubernetes("true-health", &[("masters", "master", 1)]);
    world.set("groups.masters.schedulable", json!(true));
    world.set("stack.settings.security.namespaces.default.level", json!("privileged"));
    world.set(QUOTA, json!(24 << 20));

    // The Deployment states no replicas and has no readiness probe. It crashes while a file exists on the node.
    let labels = json!({ "app": "shop" });
    let container = json!({
        "name": "shop",
        "image": SYSTEM_IMAGE,
        "command": ["sh", "-c", "trap exit TERM; until [ -e /host/crash ]; do busybox sleep 1; done; exit 7"],
        "volumeMounts": [{ "name": "host", "mountPath": "/host" }],
    });
    let volume =
        json!({ "name": "host", "hostPath": { "path": "/var/lib/shop", "type": "DirectoryOrCreate" } });
    let template = json!({ "metadata": { "labels": labels }, "spec": { "containers": [container], "volumes": [volume] } });
    let spec = json!({ "selector": { "matchLabels": labels }, "template": template });
    declare(
        &world,
        "shop",
        &[
            json!({ "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": "shop" }, "spec": spec }),
        ],
    );
    run_scenarios("health", &world, SCENARIOS);
}

/// Adds a release of plain manifests to the blueprint, or changes its objects.
fn declare(world: &TestCluster, name: &str, objects: &[Value]) {
    let dir = world.dir().join(name);
    let documents: Vec<_> = objects.iter().map(|object| format!("---\n# An object.\n{object}\n")).collect();
    fs::create_dir_all(&dir).expect("the directory is created");
    fs::write(dir.join("all.yaml"), documents.concat()).expect("the file is written");
    world.set(
        &format!("software.{name}"),
        json!({ "manifests": format!("./{name}"), "namespace": "default" }),
    );
}

fn health(world: &TestCluster) -> Value {
    let ran = world.start(&["status", "-o", "json"]).wait(SETTLE_TIMEOUT);
    let mut status: Value = serde_json::from_str(&ran.stdout).expect("JSON");
    assert_eq!(ran.code == 0, status["health"]["healthy"] == true, "{}", ran.tail());
    status["health"].take()
}

/// Waits until `status` reports `text` for a layer.
#[track_caller]
fn await_problem(world: &TestCluster, layer: &str, text: &str) {
    poll_until(SETTLE_TIMEOUT, text, || {
        let health = health(world);
        let is_reported = health["healthy"] == false && health[layer]["problems"].to_string().contains(text);
        if is_reported { Ok(()) } else { Err(health.to_string()) }
    });
}

fn wait_for(world: &TestCluster, condition: &str) -> i32 {
    world.start(&["wait-for", condition, "--timeout", "5"]).wait(SETTLE_TIMEOUT).code
}

#[track_caller]
fn await_alert(watch: &RunningProcess, text: &str) {
    poll_until(SETTLE_TIMEOUT, text, || {
        let output = watch.output(0);
        if printed(&output, text) { Ok(()) } else { Err(output.tail()) }
    });
}

fn cordoned_node_is_healthy(world: &TestCluster) {
    world.kubectl(&["cordon", "masters-1"]);
    let health = health(world);
    assert_eq!(health["healthy"], true, "{health}");
    world.kubectl(&["uncordon", "masters-1"]);
}

fn scaled_down_deployment_is_reported_and_repaired(world: &TestCluster) {
    world.kubectl(&["scale", "deployment/shop", "--replicas=0"]);
    await_problem(world, "releases", "Deployment/shop was scaled to 0");
    assert_eq!(["healthy", "release/shop"].map(|condition| wait_for(world, condition)), [40, 40]);
    world.run_ok(&["wait-for", "platform"]);

    let watch = world.start(&["watch", "--interval", "2s"]);
    await_alert(&watch, "of the release `shop` needs approval");
    watch.kill();
    assert_eq!(world.kubectl(&["get", "deployment/shop", "--output=jsonpath={.spec.replicas}"]), "0");

    apply(world);
    assert_eq!(world.kubectl(&["get", "deployment/shop", "--output=jsonpath={.status.readyReplicas}"]), "1");
    world.run_ok(&["wait-for", "healthy"]);
}

fn watch_reports_and_repairs_a_deleted_deployment(world: &TestCluster) {
    world.kubectl(&["delete", "deployment/shop"]);
    let watch = world.start(&["watch", "--interval", "2s"]);
    await_alert(&watch, "release-unhealthy firing: the release `shop` is not healthy: missing objects");
    await_alert(&watch, "release-unhealthy resolved");
    watch.kill();
}

fn crash_loop_is_reported_with_its_events(world: &TestCluster) {
    world.exec("masters-1", "touch /var/lib/shop/crash");
    await_problem(
        world,
        "releases",
        "exited with code 7 (Error); BackOff: Back-off restarting failed container",
    );

    let watch = world.start(&["watch", "--interval", "2s"]);
    await_alert(
        &watch,
        "release-unhealthy firing: the release `shop` is not healthy: Deployment/shop is not ready",
    );
    watch.kill();

    let ran = world.apply();
    assert!(ran.code == 25 && printed(&ran, "Back-off restarting failed container"), "{}", ran.tail());

    world.exec("masters-1", "rm /var/lib/shop/crash");
    world.kubectl(&["delete", "pods", "--selector=app=shop"]);
    world.run_ok(&["wait-for", "release/shop"]);
}

/// A webhook without a server.
fn failing_webhook(rules: &Value) -> Value {
    json!({
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingWebhookConfiguration",
        "metadata": { "name": "guard" },
        "webhooks": [{
            "name": "guard.example.org",
            "admissionReviewVersions": ["v1"],
            "sideEffects": "None",
            "failurePolicy": "Fail",
            "clientConfig": { "service": { "namespace": "default", "name": "guard" } },
            "rules": rules,
        }],
    })
}

fn apply_fails_if_its_release_blocks_new_pods(world: &TestCluster) {
    let rules = json!([{ "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "operations": ["CREATE"] }]);
    declare(world, "guard", &[failing_webhook(&rules)]);
    let ran = world.apply();
    assert!(ran.code == 23 && printed(&ran, "guard.example.org"), "{}", ran.tail());
}

fn releases_change_while_a_webhook_breaks_the_platform(world: &TestCluster) {
    // The webhook rejects the writes of `addons`, and the deletion of its own Deployment.
    let rules = json!([
        { "apiGroups": ["rbac.authorization.k8s.io"], "apiVersions": ["*"], "resources": ["*"], "operations": ["CREATE"] },
        { "apiGroups": ["apps"], "apiVersions": ["*"], "resources": ["deployments"], "operations": ["DELETE"] },
    ]);
    let labels = json!({ "app": "guard" });
    let template = json!({ "metadata": { "labels": labels }, "spec": { "containers": [{ "name": "guard", "image": SYSTEM_IMAGE }] } });
    let spec = json!({ "replicas": 0, "selector": { "matchLabels": labels }, "template": template });
    let server = json!({ "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": "guard" }, "spec": spec });
    declare(world, "guard", &[failing_webhook(&rules), server]);
    apply(world);
    world.kubectl(&["delete", "clusterrolebinding/castrum:drain"]);
    await_problem(world, "platform", "addons");

    world.set("timeouts.ready", json!("15s"));
    for version in ["installed", "upgraded"] {
        let data = json!({ "version": version });
        declare(
            world,
            "note",
            &[
                json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": { "name": "note" }, "data": data }),
            ],
        );
        let ran = world.apply();
        assert_eq!(ran.code, 22, "{}", ran.tail());
        assert_eq!(world.kubectl(&["get", "configmap/note", "--output=jsonpath={.data.version}"]), version);
    }

    world.set("timeouts.ready", json!("8m"));
    world.set("software", json!({}));
    apply(world);
    assert_eq!(world.kubectl(&["get", "deployments,validatingwebhookconfigurations", "--output=name"]), "");
}

fn release_whose_webhook_blocks_all_writes_is_uninstalled(world: &TestCluster) {
    let rules = json!([{ "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["ingresses"], "operations": ["CREATE", "UPDATE"] }]);
    declare(world, "guard", &[failing_webhook(&rules)]);
    apply(world);
    let widen = r#"--patch=[{"op":"replace","path":"/webhooks/0/rules/0/resources","value":["*"]}]"#;
    world.kubectl(&["patch", "validatingwebhookconfiguration/guard", "--type=json", widen]);
    await_problem(world, "platform", "guard.example.org");

    world.set("software", json!({}));
    apply(world);
}

fn larger_quota_repairs_a_full_etcd(world: &TestCluster) {
    fs::write(world.dir().join("ballast"), "x".repeat(900_000)).expect("the file is written");
    let mut count = 0;
    // The first alarms end by themselves, as long as a compaction frees enough space.
    poll_until(SETTLE_TIMEOUT, "etcd to stay full", || {
        count += 1;
        while world
            .try_kubectl(&["create", "configmap", &format!("ballast-{count}"), "--from-file=ballast"])
            .is_ok()
        {
            count += 1;
        }
        let platform = health(world)["platform"].to_string();
        if platform.contains("NOSPACE") && platform.contains("pod-probe") { Ok(()) } else { Err(platform) }
    });

    world.set(QUOTA, json!(256 << 20));
    apply(world);
    world.kubectl(&["create", "configmap", "after-repair"]);
}
