//! Clusters of one schedulable master.

use std::cell::LazyCell;
use std::fs;
use std::process::Command;

use castrum_tests::backups::{BUCKET_URL, Bucket, KEY_ID, SECRET};
use serde_json::{Value, json};

use super::http::{create_server_certificate, curl, curl_from, host_address};
use super::workloads::{self, CHANGE_TIMEOUT, SYSTEM_IMAGE, await_page, fetch, start_pod, web_pod};
use super::{apply, await_ready_nodes, printed};
use crate::e2e::team::s3::S3Emulator;
use crate::volumes::assert_ends;
use crate::world::{
    RunningProcess, SETTLE_TIMEOUT, Scenario, TestCluster, poll_until, run_scenarios, scenario, setup,
    teardown,
};

const ISSUER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/kubernetes/issuer.mjs");

fn single_master(name: &str) -> TestCluster {
    let world = TestCluster::kubernetes(name, &[("masters", "master", 1)]);
    world.set("groups.masters.schedulable", json!(true));
    world
}

#[test]
fn one_machine_is_a_cluster_with_backups_and_oidc_login() {
    let state = S3Emulator::start();
    let mut world = single_master("single");
    let endpoint = format!("http://127.0.0.1:{}", state.port);
    world.set("state", json!({ "url": "s3://clusters/small", "endpoint": endpoint }));
    for name in ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "CASTRUM_KEYRING_PASSPHRASE"] {
        world.environment.insert(name.to_owned(), "known-to-the-whole-team".to_owned());
    }
    world.environment.insert("CASTRUM_BACKUP_CREDENTIALS".to_owned(), format!("{KEY_ID}:{SECRET}"));
    // It listens on the cluster's bridge, which the first scenario creates.
    let bucket = LazyCell::new(|| Bucket::start(world.address("masters-1")));

    run_scenarios(
        "single",
        &world,
        &[
            setup("apply", &apply),
            scenario("deploy app", &workloads::deploy_app),
            scenario("deploy StatefulSet", &workloads::deploy_store),
            scenario("Job, DNS and Service", &|world| workloads::assert_service_answers(world, "client"))
                .needs(&["deploy app"]),
            scenario("write to volume", &workloads::write_to_volume).needs(&["deploy StatefulSet"]),
            scenario("bucket", &|world| add_bucket(world, &bucket)),
            scenario("overdue", &|world| status_warns_until_the_backup_arrives(world, &bucket))
                .needs(&["bucket"]),
            scenario("rebuild", &lost_machine_returns_from_the_buckets).needs(&["write to volume", "bucket"]),
            scenario("partial rebuild", &failed_claim_does_not_keep_the_rebuild_open).needs(&["rebuild"]),
            scenario("OIDC", &oidc_user_has_the_rights_of_their_group),
            teardown("destroy", &|world| destroy_takes_a_final_backup(world, &bucket)).needs(&["bucket"]),
        ],
    );
}

#[test]
fn backend_none_leaves_the_pod_network_to_the_user() {
    const SCENARIOS: &[Scenario] = &[
        setup("apply", &apply_reports_the_unready_node),
        scenario("no network", &node_waits_for_a_network_provider),
        setup("own network", &pod_uses_the_installed_network),
        setup("healthy", &apply),
        scenario("metadata", &metadata_service_needs_an_exception),
        teardown("destroy", &TestCluster::destroy_ok),
    ];
    let world = single_master("no-network");
    world.set("stack.settings.security.namespaces.default.level", json!("privileged"));
    world.set("stack.settings.security.namespaces.trusted.metadata", json!(true));
    world.set("stack.settings.pod-network.backend", json!("none"));
    run_scenarios("backend_none", &world, SCENARIOS);
}

fn add_bucket(world: &TestCluster, bucket: &Bucket) {
    world.set("backup", json!({ "to": BUCKET_URL, "endpoint": bucket.endpoint, "schedule": "@monthly" }));
    apply(world);

    let status = ["get", "configmap/backup-status", "--namespace=castrum-system", "--output=yaml"];
    world.await_kubectl(&status, |text| text.contains(BUCKET_URL));
}

fn status_warns_until_the_backup_arrives(world: &TestCluster, bucket: &Bucket) {
    let records = || bucket.keys(&format!("cluster-{}/records/etcd-", world.id()));
    let await_warning = |is_expected: bool| {
        poll_until(CHANGE_TIMEOUT, "the state of the backups in `status`", || {
            let ran = world.start(&["status"]).wait(SETTLE_TIMEOUT);
            let warns = printed(&ran, "its scheduled backup is overdue");
            if printed(&ran, "backed up") && warns == is_expected { Ok(()) } else { Err(ran.tail()) }
        });
    };
    await_warning(false);

    // Instead of waiting for hours, backdate the time since which the master has had the bucket.
    let stall = bucket.delay(SETTLE_TIMEOUT, "PUT .*/snapshots/etcd-");
    let patch = json!({ "data": { "schedule": r#"{"bucket_since":1,"failures":[]}"# } });
    world.kubectl_line(&format!("patch configmap/backup-status --namespace=castrum-system --patch={patch}"));
    world.exec("masters-1", "systemctl restart castrum-backup");
    await_warning(true);
    assert!(records().is_empty());

    drop(stall);
    await_warning(false);
    assert!(!records().is_empty());
}

fn destroy_takes_a_final_backup(world: &TestCluster, bucket: &Bucket) {
    let earlier = bucket.requests().len();
    world.destroy_ok();

    let requests = bucket.requests().split_off(earlier);
    let has_record =
        requests.iter().any(|request| request.method == "PUT" && request.path.contains("/records/etcd-"));
    assert!(has_record, "{requests:?}");
}

/// Only the Git repository, the passphrase and the buckets of the state and the backups survive.
fn lost_machine_returns_from_the_buckets(world: &TestCluster) {
    world.run_ok(&["backup", "create"]);
    world.run_ok(&["backup", "verify"]);
    world.kubectl(&["exec", "store-0", "--", "/bin/sh", "-c", "echo lost >/data/file"]);

    world.delete_machines(&["masters-1"]);
    fs::remove_dir_all(world.dir().join(".castrum")).ok();
    world.run_ok(&["backup", "restore", "--all", "--yes"]);

    workloads::assert_volume_has_data(world);
    workloads::assert_secret_is_encrypted(world);
    // The epoch must admit the new master to the bucket.
    world.run_ok(&["backup", "create", "--claim=default/data-store-0"]);
}

fn failed_claim_does_not_keep_the_rebuild_open(world: &TestCluster) {
    let claim = "--claim=default/data-store-0";
    world.run_ok(&["backup", "create", "--to=kept"]);
    let repository = fs::read_dir(world.dir().join(format!("kept/cluster-{}/restic", world.id())))
        .expect("the repositories")
        .map(|entry| entry.expect("an entry").path())
        .find(|path| path.to_string_lossy().contains("default--data-store-0"));
    fs::remove_dir_all(repository.expect("the claim's repository")).expect("it is deleted");

    world.delete_machines(&["masters-1"]);
    let rebuild = world.start(&["backup", "restore", "--all", "--from=kept", "--yes"]);
    assert_ends(rebuild, 25, "some claims lack their data");

    // The master writes to the bucket again, even without an `apply`.
    world.run_ok(&["backup", "restore", claim, "--yes"]);
    world.run_ok(&["backup", "create", claim]);
    workloads::assert_volume_has_data(world);
}

fn oidc_user_has_the_rights_of_their_group(world: &TestCluster) {
    let (_process, issuer) = start_issuer(world);
    let ca = fs::read_to_string(world.dir().join("server.crt")).expect("a certificate");
    let oidc = json!([{ "issuerUrl": issuer, "audience": "kubernetes", "ca": ca, "groupsClaim": "groups" }]);
    world.set("stack.settings.kube-apiserver.oidc", oidc);
    world.set(
        "stack.settings.rbac.groups.oidc:dev.roles",
        json!([{ "role": "view", "namespace": "default" }]),
    );
    apply(world);

    let get = |token: &str, kind: &str| {
        let url = format!("https://{}:6443/api/v1/namespaces/default/{kind}", world.address("masters-1"));
        curl(world, &["--insecure", "--oauth2-bearer", token, &url])
    };
    let token = log_in(world, &issuer, "kubernetes");
    // The API server fetches the issuer's keys in the background.
    poll_until(SETTLE_TIMEOUT, "the API to accept the ID token", || get(&token, "pods").into_result());
    let refusal = get(&token, "secrets");
    assert!(refusal.status == 403 && refusal.body.contains("oidc:bob"), "{refusal:?}");
    assert_eq!(get(&log_in(world, &issuer, "other"), "pods").status, 401, "a token for another audience");
}

/// Starts the issuer on this machine, and returns its process and its URL.
fn start_issuer(world: &TestCluster) -> (RunningProcess, String) {
    let prefix = std::env::var("CASTRUM_OIDC_PREFIX").expect("`make test-kubernetes` installs the issuer");
    let address = host_address(world).to_string();
    create_server_certificate(world, &format!("IP:{address}"));
    let mut node = Command::new("node");
    node.args([ISSUER, &prefix, &address, "server.crt", "server.key"]).current_dir(world.dir());
    let mut process = RunningProcess::start(node, world.dir());
    let url = poll_until(SETTLE_TIMEOUT, "the issuer to start", || {
        let has_ended = process.has_ended();
        let output = process.output(-1);
        assert!(!has_ended, "the issuer exited\n{}", output.tail());
        let url = output.stdout.lines().find_map(|line| line.strip_prefix("issuer "));
        url.map(str::to_owned).ok_or_else(|| output.tail())
    });
    (process, url)
}

/// Logs in as `bob` with the authorization code flow, and returns the ID token.
fn log_in(world: &TestCluster, issuer: &str, client: &str) -> String {
    let cookies = format!("{client}.cookies");
    let browse = |args: &[&str]| {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--show-error", "--noproxy", "*", "--cacert", "server.crt", "--location"]);
        curl.args(["--cookie", &cookies, "--cookie-jar", &cookies, "--output", "/dev/null"]);
        curl.args(["--write-out", "%{url_effective}"]).args(args).current_dir(world.dir());
        let output = curl.output().expect("curl starts");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).expect("a URL")
    };
    let login = browse(&[&format!("{issuer}/auth?client_id={client}&response_type=code&scope=openid")]);
    let consent = browse(&["--data", "prompt=login&login=bob&password=any", &login]);
    let callback = browse(&["--data", "prompt=consent", &consent]);
    let code = callback.split(['?', '&']).find(|pair| pair.starts_with("code=")).expect(&callback);
    let user = format!("{client}:secret");
    let form = format!("grant_type=authorization_code&{code}");
    let response = curl(
        world,
        &["--cacert", "server.crt", "--user", &user, "--data", &form, &format!("{issuer}/token")],
    );
    let tokens: Value = serde_json::from_str(&response.into_result().expect("tokens")).expect("JSON");
    tokens["id_token"].as_str().expect("an ID token").to_owned()
}

fn apply_reports_the_unready_node(world: &TestCluster) {
    let ran = world.apply();
    assert_eq!(ran.code, 23, "{}", ran.tail());
    assert!(printed(&ran, "masters-1: its Node reports NotReady"), "{}", ran.tail());

    let status = world.start(&["status"]).wait(SETTLE_TIMEOUT);
    assert_eq!(status.code, 22, "{}", status.tail());
    assert!(printed(&status, "cause: masters-1: its Node reports NotReady"));
}

/// Network providers install themselves with pods on the host's network, so these must run already.
fn node_waits_for_a_network_provider(world: &TestCluster) {
    let message =
        ["get", "node/masters-1", r#"--output=jsonpath={.status.conditions[?(@.type=="Ready")].message}"#];
    world.await_kubectl(&message, |text| text.contains("cni plugin not initialized"));
    let mut job = workloads::job("installer", SYSTEM_IMAGE, "busybox hostname");
    job["spec"]["template"]["spec"]["hostNetwork"] = json!(true);
    job["spec"]["template"]["spec"]["tolerations"] = json!([{ "operator": "Exists" }]);
    assert_eq!(workloads::run_job(world, &job).trim(), "masters-1");
}

fn pod_uses_the_installed_network(world: &TestCluster) {
    let ipam = json!({ "type": "host-local", "subnet": "172.24.7.0/24" });
    let network = json!({ "cniVersion": "1.0.0", "name": "own", "plugins": [{ "type": "bridge", "isDefaultGateway": true, "ipam": ipam }] });
    world.exec(
        "masters-1",
        &format!("mkdir -p /etc/cni/net.d && echo '{network}' >/etc/cni/net.d/10-own.conflist"),
    );
    await_ready_nodes(world, 1);
    let addresses = workloads::run_job(world, &workloads::job("address", SYSTEM_IMAGE, "busybox ip address"));
    assert!(addresses.contains("inet 172.24.7."), "{addresses}");

    let service = curl_from(world, "masters-1", &["--insecure", "https://172.28.0.1/livez"]);
    assert!(service.is_success(), "the node does not reach a Service: {service:?}");
}

/// A pod stands in for the metadata service.
fn metadata_service_needs_an_exception(world: &TestCluster) {
    assert_eq!(
        world.exec("masters-1", "ip route show default"),
        "",
        "the node could reach a real metadata service"
    );
    let mut server = web_pod("default", "metadata", "busybox ip address add 169.254.169.254/32 dev eth0");
    server["spec"]["containers"][0]["securityContext"] =
        json!({ "runAsUser": 0, "capabilities": { "add": ["NET_ADMIN"] } });
    for pod in [server, web_pod("default", "web", ""), web_pod("trusted", "web", "")] {
        start_pod(world, &pod);
    }
    world.exec("masters-1", "ip route add 169.254.169.254 dev cni0");

    let url = "http://169.254.169.254:8080";
    await_page(Some("default/metadata"), || fetch(world, "trusted/web", url));
    assert!(fetch(world, "default/web", url).is_err());
}
