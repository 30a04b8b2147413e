//! The dashboard in headless Chromium, with only the kubeconfig of a user who may view one namespace.

use std::fs;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use castrum_software::kubernetes::browse::KINDS;
use serde_json::{Value, json};

use super::{TIMEOUT, User};
use crate::kubernetes::http::{create_server_certificate, curl, curl_from};
use crate::software::ui::browser::{Browser, ENTER};
use crate::world::{RunningProcess, Scenario, TestCluster, ok_if, poll_until, scenario};

pub const SCENARIOS: &[Scenario] = &[
    scenario("dashboard causes", &pages_name_the_cause_of_each_failure),
    scenario("dashboard routes", &routes_show_their_own_requests_and_certificates),
    scenario("dashboard volumes", &volumes_show_their_node_and_use),
    scenario("dashboard secrets", &viewer_gets_no_secret_and_no_other_namespace),
];

const IMAGE: &str = "castrum.internal/system:1";
const OBSERVABILITY: &str = "/apis/observability.castrum.internal/v1";
/// The scenarios delete the objects with this label.
const LABEL: &str = "dashboard-test";
const CRASH_LINE: &str = "fatal: <b>DATABASE_URL</b> is not set";
const WEB_SERVER: &str = "trap exit TERM; busybox httpd -f -p 8080 -h /usr & wait";
const CANARY: &str = "canary-7f3a9c51";

/// The dashboard of `vera`.
struct Dashboard<'a> {
    browser: Browser,
    _server: RunningProcess,
    user: User<'a>,
}

impl<'a> Dashboard<'a> {
    fn open(world: &'a TestCluster) -> Self {
        let user = User::new(world, "vera");
        let server = user.start(&["ui", "-o", "json"]);
        let browser = Browser::open_dashboard(&server, user.home.path()).with_timeout(TIMEOUT);
        browser.await_text(&["Workloads", "shop"]);
        Self { browser, _server: server, user }
    }

    #[track_caller]
    fn visit(&self, page: &str, texts: &[&str]) {
        self.browser.eval(&format!("location.hash = '#/{page}'"));
        self.browser.await_text(texts);
    }

    /// The response of an endpoint, with the browser's session.
    fn request(&self, path: &str) -> String {
        self.browser.eval(&format!("import('/api.js').then((api) => api.request('{path}'))")).to_string()
    }
}

fn delete_objects(world: &TestCluster) {
    let kinds = "cronjobs,deployments,ingresses,services,secrets,persistentvolumeclaims";
    world.kubectl_line(&format!("delete {kinds} --all-namespaces --selector={LABEL} --cascade=foreground"));
}

fn metadata(namespace: &str, name: &str) -> Value {
    json!({ "namespace": namespace, "name": name, "labels": { LABEL: name } })
}

/// One pod in `shop`, whose container `app` runs `script` and has the fields of `container`.
fn deployment(name: &str, script: &str, mut container: Value) -> Value {
    container["name"] = "app".into();
    container["command"] = json!(["sh", "-c", script]);
    if container["image"].is_null() {
        container["image"] = IMAGE.into();
    }

    let labels = json!({ LABEL: name });
    let pod = json!({ "containers": [container], "terminationGracePeriodSeconds": 1 });
    let spec = json!({ "selector": { "matchLabels": labels }, "template": { "metadata": { "labels": labels }, "spec": pod } });
    json!({ "apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata("shop", name), "spec": spec })
}

fn pages_name_the_cause_of_each_failure(world: &TestCluster) {
    delete_objects(world);
    let alice = User::new(world, "alice");
    let crash = format!("echo starting; echo '{CRASH_LINE}'; exit 3");
    let probe =
        json!({ "httpGet": { "path": "/missing", "port": 8080 }, "periodSeconds": 5, "failureThreshold": 2 });
    let missing_secret = json!({ "envFrom": [{ "secretRef": { "name": "absent" } }] });
    let huge = json!({ "resources": { "requests": { "cpu": "900" } } });
    let failures: [(&str, &str, Value, &[&str]); 6] = [
        ("crash", &crash, json!({}), &["has crashed with exit code 3", &format!("starting {CRASH_LINE}")]),
        (
            "pull",
            "",
            json!({ "image": "castrum.internal/absent:1" }),
            &["castrum.internal/absent:1 cannot be pulled"],
        ),
        ("huge", "", huge, &["No node can run the pod", "Insufficient cpu"]),
        ("config", "", missing_secret, &["cannot start", r#"secret "absent" not found"#]),
        ("unready", WEB_SERVER, json!({ "readinessProbe": probe }), &["fails its readiness probe", "404"]),
        (
            "dead",
            WEB_SERVER,
            json!({ "livenessProbe": probe }),
            &["was stopped, because it fails its liveness probe"],
        ),
    ];
    for (name, script, container, _) in &failures {
        alice.apply(&deployment(&format!("why-{name}"), script, container.clone()));
    }
    alice.apply(&deployment("why-fine", WEB_SERVER, json!({})));
    create_cron_job_with_a_false_child(&alice);

    let dashboard = Dashboard::open(world);
    let browser = &dashboard.browser;
    let pages = browser.eval("[...document.querySelectorAll('nav a')].map((link) => link.innerText)");
    assert_eq!(pages, json!(["Workloads", "Pods", "Routes", "Volumes", "Events", "Logs"]));
    browser.await_text(&["why-fine Deployment Ready 1/1", "has crashed with exit code 3"]);
    browser.checkpoint("team-workloads");

    for (name, _, _, texts) in failures {
        dashboard.visit(&format!("workloads/shop/Deployment/why-{name}"), &[&format!("why-{name}")]);
        browser.await_text_in("main .card", texts);
        browser.checkpoint(&format!("team-workload-{name}"));
    }
    dashboard.visit("workloads/shop/Deployment/why-fine", &["State Ready"]);
    let shows_cpu = r"[...document.querySelectorAll('td')].some((cell) => /^\d+m$/.test(cell.innerText))";
    poll_until(TIMEOUT, "the pod's CPU use", || ok_if(browser.eval(shows_cpu) == true));
    assert_eq!(browser.eval("document.body.innerText.includes('What is wrong')"), false);

    crashed_pod_keeps_its_log(&dashboard, &alice);
    delete_objects(world);
}

/// A tenant can give an object any owner. The list of workloads must still appear.
fn create_cron_job_with_a_false_child(alice: &User<'_>) {
    alice.kubectl(&format!("create cronjob owner --namespace=shop --image={IMAGE} --schedule=@yearly"));
    alice.kubectl(&format!("label cronjob owner --namespace=shop {LABEL}=owner"));
    let uid = alice.kubectl("get cronjob owner --namespace=shop --output=jsonpath={.metadata.uid}");

    let mut child = deployment("false-child", "", json!({}));
    child["kind"] = "ReplicaSet".into();
    child["spec"]["replicas"] = 0.into();
    child["metadata"]["ownerReferences"] = json!([{ "apiVersion": "batch/v1", "kind": "CronJob", "name": "owner", "uid": uid.trim(), "controller": true }]);
    alice.apply(&child);
}

fn crashed_pod_keeps_its_log(dashboard: &Dashboard<'_>, alice: &User<'_>) {
    let browser = &dashboard.browser;
    let log = ["starting", CRASH_LINE];
    dashboard.visit("workloads/shop/Deployment/why-crash", &["What is wrong"]);
    browser.tab_to(".cause a");
    browser.press(ENTER);
    browser.await_text(&["Previous run", "Error, exit code 3", "Back-off restarting"]);
    browser.await_text_in(".log", &log);
    browser.checkpoint("team-pod");

    alice.kubectl("delete deployment why-crash --namespace=shop --cascade=foreground");
    browser.await_text(&["This pod does not exist"]);
    browser.await_text_in(".log", &log);
    browser.checkpoint("team-deleted-pod");

    dashboard.visit("logs?pod=why-crash", &["lines, oldest first", CRASH_LINE]);
    assert_eq!(browser.eval("document.querySelector('.log li:last-child .message').innerText"), CRASH_LINE);
    browser.checkpoint("team-logs");
}

/// A Service for the pods of the Deployment `name`, and an Ingress for `host`.
fn route(namespace: &str, name: &str, host: &str) -> [Value; 2] {
    let metadata = metadata(namespace, name);
    let service = json!({ "selector": { LABEL: name }, "ports": [{ "port": 8080 }] });
    let backend = json!({ "service": { "name": name, "port": { "number": 8080 } } });
    let paths = json!([{ "path": "/", "pathType": "Prefix", "backend": backend }]);
    let ingress = json!({ "rules": [{ "host": host, "http": { "paths": paths } }] });
    [
        json!({ "apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": service }),
        json!({ "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": metadata, "spec": ingress }),
    ]
}

/// Publishes a web server with a new certificate. Returns the certificate's key in PEM.
fn publish(alice: &User<'_>, name: &str, host: &str) -> String {
    create_server_certificate(alice.world, &format!("DNS:{host}"));
    let [certificate, key] = ["server.crt", "server.key"]
        .map(|file| fs::read_to_string(alice.world.dir().join(file)).expect("PEM"));
    let data = json!({ "tls.crt": certificate, "tls.key": key });
    alice.apply(&json!({ "apiVersion": "v1", "kind": "Secret", "metadata": metadata("shop", name), "stringData": data }));

    let [service, mut ingress] = route("shop", name, host);
    ingress["spec"]["tls"] = json!([{ "hosts": [host], "secretName": name }]);
    for object in [deployment(name, WEB_SERVER, json!({})), service, ingress] {
        alice.apply(&object);
    }
    key
}

fn status_of(world: &TestCluster, host: &str, path: &str) -> u16 {
    let resolve = format!("{host}:443:{}", world.address("masters-1"));
    curl(world, &["--insecure", "--head", "--resolve", &resolve, &format!("https://{host}{path}")]).status
}

/// Requests `path` until the route answers with `status`, and then until it has done so `count` times.
fn cause_responses(world: &TestCluster, host: &str, path: &str, status: u16, count: usize) {
    for _ in 0..count {
        poll_until(TIMEOUT, &format!("the status {status} from {host}"), || {
            match status_of(world, host, path) {
                answered if answered == status => Ok(()),
                other => Err(other.to_string()),
            }
        });
    }
}

fn routes_show_their_own_requests_and_certificates(world: &TestCluster) {
    delete_objects(world);
    let [alice, mallory] = ["alice", "mallory"].map(|name| User::new(world, name));
    publish(&alice, "counted", "counted.shop.test");
    for object in &route("shop", "podless", "podless.shop.test") {
        alice.apply(object);
    }

    // The name of this route contains the UID of another, and its host makes a route of `shop` fail.
    let uid = alice.kubectl("get ingress podless --namespace=shop --output=jsonpath={.metadata.uid}");
    for object in &route("rival", &format!("x-{uid}"), "taken.rival.test") {
        mallory.apply(object);
    }

    // Requests count once Prometheus has known the node for a minute.
    let scraped = "up{job=%22ingress%22}+offset+1m==1";
    poll_until(TIMEOUT, "Prometheus to scrape the ingress", || {
        let url = format!("http://127.0.0.1:9090/prometheus/api/v1/query?query={scraped}");
        let answer = curl_from(world, "masters-1", &["--globoff", &url]).body;
        if answer.contains("masters-1") { Ok(()) } else { Err(answer) }
    });
    cause_responses(world, "taken.rival.test", "/", 503, 11);
    cause_responses(world, "counted.shop.test", "/bin/busybox", 200, 9);
    cause_responses(world, "counted.shop.test", "/missing", 404, 4);
    cause_responses(world, "podless.shop.test", "/", 503, 7);
    for object in &route("shop", "refused", "taken.rival.test") {
        alice.apply(object);
    }

    let dashboard = Dashboard::open(world);
    dashboard.visit("routes", &["4 × 404", "7 requests", "7 × 503", "expires in 23h", "Issued by CN=test"]);
    dashboard.browser.await_text(&["Browsers will warn", "The Service podless has no ready pod"]);
    dashboard
        .browser
        .await_text_in("main .card", &["Ingress shop/refused", "belongs to the namespace rival"]);
    dashboard.browser.checkpoint("team-routes");

    let reports = mallory.kubectl(&format!("get --raw={OBSERVABILITY}/namespaces/rival/routes"));
    assert!(reports.contains(r#""byStatus":{"503":11}"#) && !reports.contains("shop"), "{reports}");
    only_prometheus_reads_the_counters(world);
    delete_objects(world);
}

fn only_prometheus_reads_the_counters(world: &TestCluster) {
    let url = format!("https://{}:19101/metrics", world.address("masters-1"));
    let request = |identity: &str| {
        let identity = world.exec("masters-1", &format!("cat /opt/castrum/active/{identity}"));
        world.write("identity.pem", &identity);
        curl_from(world, "masters-1", &["--insecure", "--cert", "identity.pem", &url])
    };

    assert!(request("prometheus/secrets/metrics.pem").body.contains("traefik_router_requests_total"));
    assert_eq!(request("node-exporter/secrets/server.pem").status, 403);
    assert_eq!(curl_from(world, "masters-1", &["--insecure", &url]).status, 0);
    assert_eq!(status_of(world, "unknown.test", "/metrics"), 404);
}

fn volumes_show_their_node_and_use(world: &TestCluster) {
    delete_objects(world);
    let alice = User::new(world, "alice");
    let spec =
        json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "20Mi" } } });
    let metadata = metadata("shop", "uploads");
    alice.apply(
        &json!({ "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec }),
    );

    let script = format!("busybox dd if=/dev/urandom of=/data/file bs=1M count=5; {WEB_SERVER}");
    let mut writer =
        deployment("uploads", &script, json!({ "volumeMounts": [{ "name": "data", "mountPath": "/data" }] }));
    writer["spec"]["template"]["spec"]["volumes"] =
        json!([{ "name": "data", "persistentVolumeClaim": { "claimName": "uploads" } }]);
    alice.apply(&writer);
    alice.kubectl("rollout status deployment/uploads --namespace=shop");
    let node = alice.kubectl(&format!(
        "get pods --namespace=shop --selector={LABEL}=uploads --output=jsonpath={{.items[0].spec.nodeName}}"
    ));

    let dashboard = Dashboard::open(world);
    dashboard.visit("volumes", &[&format!("uploads Bound {node} 25% 5.0 MiB of 20.0 MiB")]);
    dashboard.browser.checkpoint("team-volumes");

    let reports =
        User::new(world, "mallory").kubectl(&format!("get --raw={OBSERVABILITY}/namespaces/rival/volumes"));
    assert!(!reports.contains("uploads"), "{reports}");
    delete_objects(world);
}

/// Installs a release that has the canary in its values, in a Secret, and in each part of a pod that users fill.
fn install_canary(alice: &User<'_>) {
    let value = "{{ .Values.password }}";
    let headers = json!([{ "name": "X-Token", "value": value }]);
    let probe = json!({ "httpGet": { "path": "/bin/sh", "port": 8080, "httpHeaders": headers } });
    let container =
        json!({ "env": [{ "name": "PASSWORD", "value": value }], "args": [value], "readinessProbe": probe });
    let mut workload = deployment("vault", &format!("echo vault is open; {WEB_SERVER}"), container);
    workload["metadata"]["annotations"] = json!({ "password": value });
    let secret = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": metadata("shop", "vault"), "stringData": { "password": value } });

    let chart = alice.home.path().join("chart");
    fs::create_dir_all(chart.join("templates")).expect("a directory");
    let description = json!({ "apiVersion": "v2", "name": "vault", "version": "1.0.0" });
    for (file, content) in
        [("Chart", description), ("templates/workload", workload), ("templates/secret", secret)]
    {
        fs::write(chart.join(format!("{file}.yaml")), format!("{content:#}")).expect("the file is written");
    }
    let install =
        format!("upgrade --install vault {} --namespace=shop --set=password={CANARY}", chart.display());
    alice.world.helm(&alice.kubeconfig(), &install);
    alice.kubectl("rollout status deployment/vault --namespace=shop");
}

/// The answers to every request about `shop` that the dashboard and the observability API have.
fn everything_readable(dashboard: &Dashboard<'_>, pod: &str) -> String {
    let kinds: Vec<&str> = KINDS.iter().map(|kind| kind.id).collect();
    let paths = [
        "account".to_owned(),
        format!("objects?kinds={}", kinds.join(",")),
        "objects?kinds=secrets".to_owned(),
        "objects?kinds=pods&namespace=shop%2Fsecrets%3F".to_owned(),
        format!("container-log?namespace=shop&pod={pod}&container=app"),
        "logs?namespace=shop".to_owned(),
        format!("logs?namespace=shop&pod={pod}"),
        "logs?component=audit".to_owned(),
    ];
    let mut answers = Vec::from(paths.map(|path| dashboard.request(&path)));

    let discovery = dashboard.user.kubectl(&format!("get --raw={OBSERVABILITY}"));
    let discovery: Value = serde_json::from_str(&discovery).expect("JSON");
    for resource in discovery["resources"].as_array().expect("a list") {
        let name = resource["name"].as_str().expect("a name");
        for scope in ["", "/namespaces/shop"] {
            let (Ok(answer) | Err(answer)) =
                dashboard.user.try_kubectl(&format!("get --raw={OBSERVABILITY}{scope}/{name}"));
            answers.push(answer);
        }
    }
    answers.concat()
}

fn viewer_gets_no_secret_and_no_other_namespace(world: &TestCluster) {
    delete_objects(world);
    let alice = User::new(world, "alice");
    install_canary(&alice);
    let key = publish(&alice, "sealed", "sealed.shop.test");
    let pod = alice.kubectl(&format!(
        "get pods --namespace=shop --selector={LABEL}=vault --output=jsonpath={{.items[0].metadata.name}}"
    ));

    let key_line = key.lines().nth(2).expect("a line of the key");
    let secrets = [CANARY.to_owned(), BASE64.encode(CANARY), key_line.to_owned(), BASE64.encode(&key)];
    let stored = alice.kubectl("get secrets,deployments --namespace=shop --output=json");
    assert!(secrets.iter().all(|secret| stored.contains(secret)), "the cluster lacks a secret");

    let dashboard = Dashboard::open(world);
    let readable = poll_until(TIMEOUT, "the canary's pod, log and certificate", || {
        let readable = everything_readable(&dashboard, &pod);
        let controls = [&pod, "vault is open", &format!("pod/shop/{pod}/app"), r#""issuer":"CN=test""#];
        let missing = controls.into_iter().find(|text| !readable.contains(text));
        missing.map_or(Ok(readable), |text| Err(format!("`{text}` is missing")))
    });
    for secret in &secrets {
        assert!(!readable.contains(secret), "`{secret}` is readable: {readable}");
    }

    other_namespaces_are_refused(&dashboard);
    world.helm(&alice.kubeconfig(), "uninstall vault --namespace=shop");
    delete_objects(world);
}

fn other_namespaces_are_refused(dashboard: &Dashboard<'_>) {
    dashboard.visit("pods/rival/web", &["You may not list pods in the namespace rival", "the role view"]);
    dashboard.browser.checkpoint("team-forbidden");
    assert!(
        dashboard
            .request("container-log?namespace=rival&pod=web&container=app")
            .contains("may not read logs")
    );
    assert!(dashboard.request("logs?namespace=rival").starts_with(r#"{"error""#));
    for path in ["watch?topics=status", "nodes/masters-1", "runs/1", "packages"] {
        assert!(dashboard.request(path).contains("404"), "{path}");
    }

    for resource in ["routes", "volumes"] {
        let list =
            |scope: &str| dashboard.user.try_kubectl(&format!("get --raw={OBSERVABILITY}{scope}/{resource}"));
        assert!(list("/namespaces/shop").is_ok());
        for scope in ["", "/namespaces/rival"] {
            assert!(list(scope).is_err_and(|error| error.contains("Forbidden")), "{scope}/{resource}");
        }
    }
}
