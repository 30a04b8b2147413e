//! Faults that leave every process running.

use std::fs;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use super::output::assert_status_snapshot;
use super::{Undo, await_healthy, runbook};
use crate::kubernetes::workloads::{SYSTEM_IMAGE, WEBHOOK, add_failing_webhook};
use crate::world::{Scenario, TestCluster, poll_until, scenario};

pub(super) const SCENARIOS: &[Scenario] = &[
    scenario("unready objects", &release_is_unhealthy_although_its_pods_are_ready),
    scenario("cluster faults", &cluster_faults_cause_warnings_and_alerts),
    scenario("no scheduler", &printed_command_frees_the_lease_of_the_scheduler),
    scenario("read-only disk", &read_only_data_directory_is_named),
    scenario("future samples", &runbook_repairs_a_prometheus_with_samples_from_the_future),
];

const TIMEOUT: Duration = Duration::from_mins(3);
const EXPIRED_CERTIFICATE: &str = "openssl req -new -newkey rsa:2048 -nodes -keyout expired.key -subj /CN=shop.example.org \
    -out expired.csr && openssl x509 -req -in expired.csr -signkey expired.key -days 0 -out expired.crt";

/// The answer of the API of the Prometheus on `masters-1`.
fn ask_prometheus(world: &TestCluster, path: &str) -> String {
    let get = "no_proxy=127.0.0.1 python3 -c 'import sys, urllib.request as r; print(r.urlopen(sys.argv[1]).read())'";
    world.exec("masters-1", &format!("{get} 'http://127.0.0.1:9090/prometheus/api/v1/{path}'"))
}

fn kubectl_on_drop(world: &TestCluster, line: &str) -> Undo<impl Fn()> {
    Undo(move || drop(world.try_kubectl_line(line)))
}

/// Waits until the part of `status` at a JSON pointer contains all `texts`, and returns that part.
#[track_caller]
fn await_status(world: &TestCluster, pointer: &str, texts: &[&str]) -> String {
    poll_until(TIMEOUT, &texts.join(", "), || {
        let ran = world.start(&["status", "-o", "json"]).wait(TIMEOUT);
        let status: Value = serde_json::from_str(&ran.stdout).map_err(|_| ran.tail())?;
        let part = status.pointer(pointer).map_or_default(Value::to_string);
        if texts.iter().all(|text| part.contains(text)) { Ok(part) } else { Err(part) }
    })
}

/// Runs the commands that `text` has in backticks.
#[track_caller]
fn run_printed_commands(world: &TestCluster, text: &str) {
    let commands: Vec<_> =
        text.split('`').filter_map(|part| part.strip_prefix("castrum kubectl -- ")).collect();
    assert!(!commands.is_empty(), "{text}");
    for command in commands {
        world.kubectl_line(command);
    }
}

fn object(version: &str, kind: &str, name: &str, spec: &Value) -> Value {
    json!({ "apiVersion": version, "kind": kind, "metadata": { "name": name }, "spec": spec })
}

fn define_widgets(world: &TestCluster) {
    let schema =
        json!({ "openAPIV3Schema": { "type": "object", "x-kubernetes-preserve-unknown-fields": true } });
    let spec = json!({
        "group": "example.org",
        "scope": "Namespaced",
        "names": { "kind": "Widget", "plural": "widgets" },
        "versions": [{ "name": "v1", "served": true, "storage": true, "schema": schema }],
    });
    world.apply_object(&object(
        "apiextensions.k8s.io/v1",
        "CustomResourceDefinition",
        "widgets.example.org",
        &spec,
    ));
}

fn install_shop(world: &TestCluster) {
    let labels = json!({ "app": "shop" });
    let pod = json!({ "terminationGracePeriodSeconds": 1, "containers": [{ "name": "main", "image": SYSTEM_IMAGE }] });
    let deployment = json!({ "selector": { "matchLabels": labels }, "template": { "metadata": { "labels": labels }, "spec": pod } });
    let backend = json!({ "service": { "name": "shop", "port": { "number": 80 } } });
    let paths = json!([{ "path": "/", "pathType": "Prefix", "backend": backend }]);
    let ingress = json!({
        "tls": [{ "hosts": ["shop.example.org"], "secretName": "shop-tls" }],
        "rules": [{ "host": "shop.example.org", "http": { "paths": paths } }],
    });
    let mut ingress = object("networking.k8s.io/v1", "Ingress", "shop", &ingress);
    // Without an issuer, the missing Secret would be a fault.
    ingress["metadata"]["annotations"] = json!({ "cert-manager.io/issuer": "pending" });
    let objects = [
        object("apps/v1", "Deployment", "shop", &deployment),
        object("v1", "Service", "shop", &json!({ "selector": labels, "ports": [{ "port": 80 }] })),
        ingress,
        object("example.org/v1", "Widget", "shop", &json!({})),
    ];

    let documents = objects.map(|object| format!("---\n# An object.\n{object}\n"));
    fs::create_dir_all(world.dir().join("shop")).expect("the directory is created");
    fs::write(world.dir().join("shop/all.yaml"), documents.concat()).expect("the file is written");
    world.set("software.shop", json!({ "manifests": "./shop", "namespace": "default" }));

    let ran = world.apply();
    assert_eq!(ran.code, 0, "{}", ran.tail());
}

fn release_is_unhealthy_although_its_pods_are_ready(world: &TestCluster) {
    define_widgets(world);
    let _objects = kubectl_on_drop(world, "delete crd/widgets.example.org secret/shop-tls");
    let release = Undo(|| {
        world.remove("software.shop");
        drop(world.apply());
    });
    install_shop(world);

    let made = Command::new("sh").args(["-c", EXPIRED_CERTIFICATE]).current_dir(world.dir()).output();
    assert!(made.expect("sh starts").status.success(), "openssl made no certificate");
    world.kubectl_line("create secret tls shop-tls --cert=expired.crt --key=expired.key");
    world.kubectl_line("set selector service/shop app=typo");
    let patch = json!({ "status": { "conditions": [{ "type": "Ready", "status": "False", "reason": "NoLicense" }] } });
    world.kubectl_line(&format!("patch widget/shop --type=merge --patch={patch}"));

    let expected = [
        "Widget/shop is not ready: Ready=False: NoLicense",
        "Service/shop is not ready: its selector matches no ready pod",
        "Ingress/shop is not ready: the certificate in the Secret shop-tls expired",
    ];
    run_printed_commands(world, &await_status(world, "/health/releases/problems", &expected));
    assert_status_snapshot(world, "unready-release", "release shop");
    assert_eq!(world.start(&["wait-for", "release/shop", "--timeout", "5"]).wait(TIMEOUT).code, 40);

    drop(release);
    await_healthy(world);
}

fn cluster_faults_cause_warnings_and_alerts(world: &TestCluster) {
    let delete = format!("delete apiservice/v1.absent.example.org validatingwebhookconfiguration/{WEBHOOK}");
    let _objects = kubectl_on_drop(world, &delete);
    let _cordon = kubectl_on_drop(world, "uncordon --selector=castrum.internal/node");

    let api = json!({
        "group": "absent.example.org",
        "version": "v1",
        "groupPriorityMinimum": 100,
        "versionPriority": 100,
        "service": { "namespace": "default", "name": "absent" },
    });
    world.apply_object(&object("apiregistration.k8s.io/v1", "APIService", "v1.absent.example.org", &api));
    world.kubectl_line("cordon --selector=castrum.internal/node");
    add_failing_webhook(world, &["resourcequotas"]);
    poll_until(TIMEOUT, "the webhook to refuse a request", || {
        match world.try_kubectl_line("create quota refused --dry-run=server") {
            Err(error) if error.contains(WEBHOOK) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });

    let expected = [
        "v1.absent.example.org is unavailable",
        "default/webhook has no ready pod",
        "every worker is cordoned",
    ];
    run_printed_commands(world, &await_status(world, "/refusals", &expected));
    poll_until(TIMEOUT, "a pending alert for each fault", || {
        let alerts = ask_prometheus(world, "alerts");
        if expected.iter().all(|text| alerts.contains(text)) { Ok(()) } else { Err(alerts) }
    });

    // None of these faults may stop a rollout.
    await_healthy(world);
}

fn printed_command_frees_the_lease_of_the_scheduler(world: &TestCluster) {
    let _lease = Undo(|| {
        if std::thread::panicking() {
            drop(world.try_kubectl_line("delete lease/kube-scheduler --namespace=kube-system"));
        }
    });
    let _pod = kubectl_on_drop(world, "delete pod/waiting --now");

    // Candidates count the duration from the time at which they saw the change.
    let spec = json!({ "holderIdentity": "gone", "leaseDurationSeconds": 86_400, "renewTime": "2020-01-01T00:00:00.000000Z" });
    let patch = json!({ "spec": spec });
    world.kubectl_line(&format!(
        "patch lease/kube-scheduler --namespace=kube-system --type=merge --patch={patch}"
    ));
    let warnings = await_status(world, "/refusals", &["no kube-scheduler renews"]);

    // The former leader works for another 10 seconds.
    let is_scheduled =
        || !world.kubectl_line("get pod/waiting --output=jsonpath={.spec.nodeName}").is_empty();
    poll_until(TIMEOUT, "a pod to stay Pending", || {
        world.kubectl_line("delete pod/waiting --now --ignore-not-found");
        world.kubectl_line(&format!("run waiting --image={SYSTEM_IMAGE}"));
        std::thread::sleep(Duration::from_secs(5));
        if is_scheduled() { Err("it was scheduled".to_owned()) } else { Ok(()) }
    });

    run_printed_commands(world, &warnings);
    world.kubectl_line("wait pod/waiting --for=condition=PodScheduled --timeout=2m");
    await_healthy(world);
}

/// etcd keeps writing to its open files, and would fail only when it needs a new one.
fn read_only_data_directory_is_named(world: &TestCluster) {
    world.exec("masters-3", "mount -o bind,ro /var/lib/castrum/etcd /var/lib/castrum/etcd");
    let mount = Undo(|| drop(world.exec("masters-3", "umount --lazy /var/lib/castrum/etcd || true")));
    await_status(world, "/health/platform/problems", &["/var/lib/castrum/etcd is read-only"]);
    assert_status_snapshot(world, "read-only-disk", "is read-only");

    drop(mount);
    await_healthy(world);
}

/// Containers share this machine's clock, so `promtool` writes the block that a fast clock would leave.
fn runbook_repairs_a_prometheus_with_samples_from_the_future(world: &TestCluster) {
    const DATABASE: &str = "var/lib/castrum/prometheus/tsdb";
    let next_year = world.exec("masters-1", "date --date='1 year' +%s");
    let samples = world.dir().join("samples");
    fs::write(&samples, format!("up{{job=\"prometheus\"}} 1 {}\n# EOF\n", next_year.trim()))
        .expect("the file is written");

    let imported = Command::new(std::env::var("CASTRUM_PROMTOOL").expect("the Makefile sets it"))
        .args(["tsdb", "create-blocks-from", "openmetrics"])
        .args([samples, world.root("masters-1").join(DATABASE)])
        .output()
        .expect("promtool starts");
    assert!(imported.status.success(), "{imported:?}");
    world.exec(
        "masters-1",
        &format!("chown -R castrum-prometheus: /{DATABASE} && systemctl restart castrum-prometheus"),
    );

    await_status(world, "/health/platform/problems", &["samples from the future", "explain NodeClockSkew"]);
    runbook::run_block(world, "NodeClockSkew", 1, "masters-1");
    await_healthy(world);
    poll_until(TIMEOUT, "Prometheus to store samples again", || {
        let answer = ask_prometheus(world, "query?query=up");
        if answer.contains("masters-1") { Ok(()) } else { Err(answer) }
    });
}
