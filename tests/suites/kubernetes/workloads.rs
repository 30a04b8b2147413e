//! The workloads that the tests deploy, and checks that they work.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use super::http::curl;
use crate::world::{SETTLE_TIMEOUT, TestCluster, poll_until};

pub const SYSTEM_IMAGE: &str = "castrum.internal/system:1";
/// The Secret that `store` uses, and its value.
pub const SECRET: &str = "store-password";
pub const SECRET_VALUE: &str = "correct-horse-battery";
pub const WEBHOOK: &str = "unreachable.example.org";
/// Timeout for a controller to act on a change that needs no new pod.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(90);
/// The start of a shell command that calls a master's own etcd member.
pub const ETCDCTL: &str = "cd /opt/castrum/active/etcd && store/usr/bin/etcdctl --endpoints https://127.0.0.1:2379 \
    --cacert secrets/etcd-ca.crt --cert secrets/member.crt --key secrets/member.key";
const APP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../blueprints/examples/apps/hello.yaml");

/// A Job whose only container, `main`, runs a shell script once.
pub fn job(name: &str, image: &str, script: &str) -> Value {
    let container = json!({ "name": "main", "image": image, "command": ["/bin/sh", "-ec", script] });
    json!({
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": { "name": name },
        "spec": {
            "backoffLimit": 0,
            "template": { "spec": { "restartPolicy": "Never", "containers": [container] } },
        },
    })
}

/// Runs a Job, which must complete, and returns its log.
#[track_caller]
pub fn run_job(world: &TestCluster, job: &Value) -> String {
    world.apply_object(job);
    let name = format!("job/{}", job["metadata"]["name"].as_str().expect("a name"));
    let types = ["get", &name, "--output=jsonpath={.status.conditions[*].type}"];
    let conditions =
        world.await_kubectl(&types, |types| types.contains("Complete") || types.contains("Failed"));

    // An API server closes all connections to kubelets, including the new one, when it first uses a renewed certificate.
    let log = poll_until(CHANGE_TIMEOUT, "the log", || match world.try_kubectl(&["logs", &name]) {
        Err(error) if error.contains("use of closed network connection") => Err(error),
        result => Ok(result.expect("the log is readable")),
    });
    assert!(conditions.contains("Complete"), "{name} failed\n{log}");
    log
}

/// Builds an image with the file `/origin`, and pushes it as `team/test:1`.
pub fn push_image(world: &TestCluster) {
    let built = Command::new("sh").args(["-euc", include_str!("image.sh")]).current_dir(world.dir()).status();
    assert!(built.expect("sh starts").success(), "the image was not built");
    world.run_ok(&["image", "push", "image.tar", "team/test:1"]);
}

/// Deploys the example app: the Deployment, Service and Ingress `hello`.
pub fn deploy_app(world: &TestCluster) {
    world.kubectl(&["apply", "--filename", APP]);
}

/// Adds the disruption budget `hello-budget` to the app.
pub fn add_disruption_budget(world: &TestCluster, min_available: u32) {
    let min_available = format!("--min-available={min_available}");
    world.kubectl(&["create", "poddisruptionbudget", "hello-budget", "--selector=app=hello", &min_available]);
    world.await_field("poddisruptionbudget/hello-budget", "{.status.currentHealthy}", "2");
}

/// Adds an admission webhook whose pod never runs, so that the API refuses to create or update the `resources`.
pub fn add_failing_webhook(world: &TestCluster, resources: &[&str]) {
    let rule = json!({ "apiGroups": ["*"], "apiVersions": ["*"], "operations": ["CREATE", "UPDATE"], "resources": resources });
    world.apply_object(&json!({
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "ValidatingWebhookConfiguration",
        "metadata": { "name": WEBHOOK },
        "webhooks": [{
            "name": WEBHOOK,
            "rules": [rule],
            "clientConfig": { "service": { "namespace": "default", "name": "webhook" } },
            "failurePolicy": "Fail",
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
        }],
    }));
}

pub fn remove_failing_webhook(world: &TestCluster) {
    world.kubectl(&["delete", "validatingwebhookconfiguration", WEBHOOK]);
}

/// Runs a new Job with this name, which resolves the app's Service and requests it.
#[track_caller]
pub fn assert_service_answers(world: &TestCluster, name: &str) {
    let script = "until busybox timeout 10 busybox wget -qO- http://hello; do busybox sleep 1; done";
    let log = run_job(world, &job(name, SYSTEM_IMAGE, script));
    assert!(log.contains("hello from hello-"), "{log}");
}

/// Waits until both replicas of the app have answered through the public agent.
pub fn await_ingress(world: &TestCluster) {
    let url = format!("http://{}/", world.address("public-1"));
    let mut replicas = BTreeSet::new();
    poll_until(SETTLE_TIMEOUT, "both replicas to answer through the ingress", || {
        let body = curl(world, &[&url]).into_result()?;
        assert!(body.starts_with("hello from hello-"), "{body}");
        replicas.insert(body);
        if replicas.len() == 2 { Ok(()) } else { Err(format!("only {replicas:?}")) }
    });
}

/// Deploys the `StatefulSet` named `store`, whose pod has a volume of the default class and uses `SECRET`.
pub fn deploy_store(world: &TestCluster) {
    world.kubectl(&["create", "secret", "generic", SECRET, &format!("--from-literal=value={SECRET_VALUE}")]);
    // The image's default command only waits.
    let container = json!({
        "name": "main",
        "image": SYSTEM_IMAGE,
        "envFrom": [{ "secretRef": { "name": SECRET } }],
        "volumeMounts": [{ "name": "data", "mountPath": "/data" }],
    });
    let claim =
        json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Mi" } } });
    world.apply_object(&json!({
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": { "name": "store" },
        "spec": {
            "serviceName": "store",
            "selector": { "matchLabels": { "app": "store" } },
            "template": { "metadata": { "labels": { "app": "store" } }, "spec": { "containers": [container] } },
            "volumeClaimTemplates": [{ "metadata": { "name": "data" }, "spec": claim }],
        },
    }));
}

pub fn write_to_volume(world: &TestCluster) {
    world.await_kubectl(&["exec", "store-0", "--", "/bin/sh", "-c", "echo kept >/data/file"], |_| true);
}

/// Waits for the pod of `store`, and asserts that it finds the file of `write_to_volume`.
pub fn assert_volume_has_data(world: &TestCluster) {
    let read = ["exec", "store-0", "--", "/bin/sh", "-c", "busybox cat /data/file 2>&1 || true"];
    assert_eq!(world.await_kubectl(&read, |_| true), "kept\n");
}

/// Asserts that the API server can decrypt `SECRET`. Returns the name of the key that encrypts it in etcd.
pub fn assert_secret_is_encrypted(world: &TestCluster) -> String {
    let template = "--output=go-template={{.data.value | base64decode}}";
    assert_eq!(world.kubectl(&["get", "secret", SECRET, template]), SECRET_VALUE);
    let read = format!("{ETCDCTL} get --print-value-only /registry/secrets/default/{SECRET}");
    let stored = world.exec("masters-1", &read);
    assert!(stored.starts_with("k8s:enc:") && !stored.contains(SECRET_VALUE), "{stored}");
    // The format is `k8s:enc:PROVIDER:v1:KEY:CIPHERTEXT`.
    stored.split(':').nth(4).expect("a key name").to_owned()
}

/// A pod with the label `app=NAME` that runs `script`, and answers HTTP requests on its port `http` with `NAMESPACE/NAME`.
pub fn web_pod(namespace: &str, name: &str, script: &str) -> Value {
    let script = format!(
        "cd /dev/shm; echo {namespace}/{name} >index.html; trap exit TERM; busybox httpd -f -p 8080 -h . &\n{script}\nwait"
    );
    let container = json!({
        "name": "main",
        "image": SYSTEM_IMAGE,
        "command": ["/bin/sh", "-c", script],
        "ports": [{ "name": "http", "containerPort": 8080 }],
    });
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "namespace": namespace, "name": name, "labels": { "app": name } },
        "spec": { "containers": [container], "terminationGracePeriodSeconds": 1 },
    })
}

/// Creates a pod, and waits until it runs.
pub fn start_pod(world: &TestCluster, pod: &Value) {
    world.apply_object(pod);
    world.kubectl_line("wait --filename=object.json --for=condition=Ready --timeout=4m");
}

/// Requests `url` from the pod `NAMESPACE/NAME`.
pub fn fetch(world: &TestCluster, pod: &str, url: &str) -> Result<String, String> {
    let (namespace, name) = pod.split_once('/').expect("a namespace and a name");
    let line = format!("exec -n {namespace} {name} -- busybox timeout 4 busybox wget -qO- {url}");
    world.try_kubectl_line(&line).map(|body| body.trim().to_owned())
}

/// Waits until `request` gets the page of the web pod `expected`, or until it fails if that is `None`.
#[track_caller]
pub fn await_page(expected: Option<&str>, request: impl Fn() -> Result<String, String>) {
    poll_until(CHANGE_TIMEOUT, &format!("the page {expected:?}"), || {
        let result = request();
        if result.as_deref().ok().map(str::trim) == expected { Ok(()) } else { Err(format!("{result:?}")) }
    });
}

/// Waits for an event that contains `text`.
#[track_caller]
pub fn await_event(world: &TestCluster, text: &str) {
    poll_until(CHANGE_TIMEOUT, text, || {
        let events = world.kubectl_line("get events --all-namespaces --field-selector=type=Warning");
        if events.contains(text) { Ok(()) } else { Err(events) }
    });
}
