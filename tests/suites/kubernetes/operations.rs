//! Day-to-day operations and disasters, on a cluster that runs an app and a `StatefulSet`.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::time::Duration;

use castrum_provider::PowerState;
use serde_json::{Value, json};

use super::http::{admin_certificate, curl, host_address};
use super::workloads::{self, SYSTEM_IMAGE};
use super::{NFT, apply, await_log_line, await_ready_nodes, printed, second_apply_changes_nothing};
use crate::e2e::backup::{backup_for, name_of, take_backup};
use crate::e2e::recover::{UserSshKey, delete_local_state, recover};
use crate::outages::runbook::approved_repair;
use crate::world::{
    SETTLE_TIMEOUT, SMALL, Scenario, TestCluster, ok_if, poll_until, run_scenarios, scenario, setup, teardown,
};

/// Exit code of a rollout that stopped at a failed health check.
const HEALTH: i32 = 23;
/// The upstream DNS server's answer to every question.
const UPSTREAM_ANSWER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 53);
/// A master takes its first local snapshot ten minutes after its backup controller starts.
const LOCAL_SNAPSHOT_TIMEOUT: Duration = Duration::from_mins(15);

const SCENARIOS: &[Scenario] = &[
    setup("apply", &apply),
    setup("deploy app", &workloads::deploy_app),
    setup("webhook for Ingresses", &|world| workloads::add_failing_webhook(world, &["ingresses"])),
    setup("deploy StatefulSet", &workloads::deploy_store),
    setup("write to volume", &workloads::write_to_volume),
    scenario("unreachable pods", &ingress_does_not_acknowledge_an_undelivered_request),
    scenario("scale up and down", &removed_node_is_gone_but_its_logs_remain),
    scenario("CronJob", &cron_job_runs),
    scenario("label change", &label_change_restarts_nothing),
    scenario("DNS forwarding", &outside_names_are_forwarded),
    scenario("host settings", &pods_follow_the_host_settings).needs(&["DNS forwarding"]),
    scenario("bad flag", &bad_flag_rolls_back),
    scenario("alert", &alert_reaches_a_webhook),
    scenario("local snapshot", &local_snapshot_of_the_master_is_restored),
    scenario("backup and restore", &restore_returns_to_the_backup),
    scenario("key rotation", &rotation_keeps_secrets_and_revokes_kubeconfigs),
    scenario("power cut", &cluster_returns_after_a_power_cut),
    scenario("recover", &recovered_cluster_accepts_a_new_node),
    scenario("second apply", &second_apply_changes_nothing),
    teardown("destroy", &TestCluster::destroy_ok),
];

#[test]
fn cluster_survives_its_whole_life_cycle() {
    run_scenarios("operations", &TestCluster::kubernetes("operations", SMALL), SCENARIOS);
}

fn scale_agents(world: &TestCluster, count: usize) {
    world.set("groups.agents.count", json!(count));
    apply(world);
    await_ready_nodes(world, count + 2);
}

/// Asserts that old workloads have their data and traffic, and that a new Job with this name runs.
fn assert_workloads_work(world: &TestCluster, job: &str) {
    workloads::assert_volume_has_data(world);
    workloads::await_ingress(world);
    workloads::assert_service_answers(world, job);
}

fn ingress_does_not_acknowledge_an_undelivered_request(world: &TestCluster) {
    workloads::await_ingress(world);
    let pods = world.kubectl_line("get pods --selector=app=hello --output=jsonpath={.items[*].status.podIP}");
    let rule = format!("ip daddr {{ {} }} drop", pods.replace(' ', ", "));
    let table = format!("table ip outage {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}");

    world.exec("public-1", &format!("{NFT} '{table}'"));
    let url = format!("http://{}/", world.address("public-1"));
    let response = curl(world, &["--max-time", "90", "--data", "order=1", &url]);
    world.exec("public-1", &format!("{NFT} delete table ip outage"));

    assert!([502, 504].contains(&response.status), "{response:?}");
}

fn removed_node_is_gone_but_its_logs_remain(world: &TestCluster) {
    scale_agents(world, 2);
    let mut job = workloads::job("visitor", SYSTEM_IMAGE, "echo last words");
    job["spec"]["template"]["spec"]["nodeSelector"] = json!({ "kubernetes.io/hostname": "agents-2" });
    workloads::run_job(world, &job);
    let filters = ["--node", "agents-2", "--pod", "visitor"];
    await_log_line(world, &filters, "last words");
    scale_agents(world, 1);
    assert!(!world.machines().contains_key("agents-2"));
    await_log_line(world, &filters, "last words");
    let kubelet = world.run_ok(&["logs", "--node", "agents-2", "--component", "kubelet"]);
    assert!(kubelet.stdout.contains("agents-2"), "{}", kubelet.tail());
}

fn cron_job_runs(world: &TestCluster) {
    let image = format!("--image={SYSTEM_IMAGE}");
    world.kubectl(&["create", "cronjob", "tick", &image, "--schedule=* * * * *", "--", "busybox", "true"]);
    let last_success = ["get", "cronjob/tick", "--output=jsonpath={.status.lastSuccessfulTime}"];
    world.await_kubectl(&last_success, |time| !time.is_empty());
    world.kubectl(&["delete", "cronjob/tick"]);
}

fn label_change_restarts_nothing(world: &TestCluster) {
    let before = world.units();
    for (labels, tier) in [(json!({ "tier": "gold" }), "gold"), (json!({}), "")] {
        world.set("groups.agents.labels", labels);
        apply(world);
        world.await_field("node/agents-1", "{.metadata.labels.tier}", tier);
    }
    assert_eq!(world.units(), before);
}

fn outside_names_are_forwarded(world: &TestCluster) {
    let address = host_address(world);
    let socket = UdpSocket::bind((address, 53)).expect("the DNS port is free");
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut query) {
            socket.send_to(&dns_response(&query[..length]), client).ok();
        }
    });
    world.set("stack.settings.coredns.upstreams", json!([address]));
    apply(world);
    await_upstream_answer(world, "outside.example.org.");
}

/// The settings stay for all later steps. Nothing listens on the proxy's port, so traffic inside the cluster must bypass it.
fn pods_follow_the_host_settings(world: &TestCluster) {
    let dns = json!({ "servers": [host_address(world)] });
    let proxy = json!({ "http": "http://127.0.0.1:3128", "https": "http://127.0.0.1:3128" });
    world.set("sites.here.host", json!({ "dns": dns, "mtu": 1400, "proxy": proxy }));
    world.set("stack.settings.coredns.upstreams", json!([]));
    apply(world);
    await_upstream_answer(world, "other.example.org.");
    workloads::run_job(
        world,
        &workloads::job("mtu", SYSTEM_IMAGE, "busybox grep -x 1350 /sys/class/net/eth0/mtu"),
    );
    let environment = world.exec("agents-1", "systemctl show --property Environment castrum-containerd");
    assert!(environment.contains("HTTPS_PROXY=http://127.0.0.1:3128"), "{environment}");
    assert_workloads_work(world, "after-host-settings");
}

fn await_upstream_answer(world: &TestCluster, name: &str) {
    let lookup = ["exec", "store-0", "--", "busybox", "nslookup", "-type=a", name];
    world.await_kubectl(&lookup, |output| output.contains(&UPSTREAM_ANSWER.to_string()));
}

/// Answers a query with one A record (RFC 1035, section 4.1).
fn dns_response(query: &[u8]) -> Vec<u8> {
    let id = &query[..2];
    let rest = &query[12..];
    let name_length = rest.iter().position(|byte| *byte == 0).expect("the name ends") + 1;
    let question = &rest[..name_length + 4];
    let flags_and_counts = [0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0];
    // A pointer to the question's name, type A, class IN, a TTL of 5 s and the length of the address.
    let record = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4];
    [id, &flags_and_counts, question, &record, &UPSTREAM_ANSWER.octets()].concat()
}

fn bad_flag_rolls_back(world: &TestCluster) {
    world.set("stack.settings.kube-apiserver.extraArgs", json!({ "no-such-flag": true }));
    let ran = world.apply();
    // The rollback also covers the previous step's change if that is still in its bake time.
    let texts = ["rolled back the change of", "kube-apiserver: kube-apiserver", "no-such-flag"];
    let is_explained = texts.iter().all(|text| printed(&ran, text));
    assert!(ran.code == HEALTH && is_explained, "{}", ran.tail());
    await_ready_nodes(world, world.nodes().len());
    world.set("stack.settings.kube-apiserver.extraArgs", json!({}));
    apply(world);
}

fn alert_reaches_a_webhook(world: &TestCluster) {
    assert!(printed(&world.run_ok(&["status"]), "alerts have no receiver"));

    let listener = TcpListener::bind((host_address(world), 0)).expect("a free port");
    listener.set_nonblocking(true).expect("the listener can be polled");
    let url = format!("http://{}/", listener.local_addr().expect("an address"));
    let rules = json!([{ "name": "test", "rules": [{ "alert": "AlwaysFiring", "expr": "vector(1)" }] }]);
    world.set("stack.settings.prometheus.rules", rules);
    std::fs::write(world.dir().join("webhook-url"), "http://127.0.0.1:1/").expect("the file is written");
    let url_file = "/opt/castrum/active/alertmanager/secrets/webhook.secret";
    let receivers = json!([{ "name": "test", "webhook_configs": [{ "url_file": url_file }] }]);
    let route = json!({ "group_by": ["alertname"], "group_wait": "1s" });
    world.set("stack.settings.alertmanager", json!({ "receivers": receivers, "route": route }));
    world.set("stack.settings.alertmanager.secrets.webhook", json!("file:webhook-url"));
    apply(world);
    assert!(!printed(&world.run_ok(&["status"]), "alerts have no receiver"));

    // Only the secret's value changes.
    std::fs::write(world.dir().join("webhook-url"), &url).expect("the file is written");
    apply(world);
    assert!(
        !std::fs::read_to_string(world.dir().join(".castrum/state.json"))
            .expect("the lock file")
            .contains(&url)
    );
    poll_until(SETTLE_TIMEOUT, "the alert to reach the webhook", || {
        let (mut stream, _) = listener.accept().map_err(|error| error.to_string())?;
        stream.set_read_timeout(Some(Duration::from_secs(2))).expect("a timeout");
        // The client keeps the connection open, so only the timeout ends the read.
        let mut request = Vec::new();
        stream.read_to_end(&mut request).ok();
        stream.write_all(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n").ok();
        ok_if(String::from_utf8_lossy(&request).contains(r#""alertname":"AlwaysFiring""#))
    });
}

/// The blueprint has no `backup` section, and no command has taken a backup.
fn local_snapshot_of_the_master_is_restored(world: &TestCluster) {
    poll_until(LOCAL_SNAPSHOT_TIMEOUT, "the master's first snapshot", || {
        ok_if(world.exec("masters-1", "find /var/lib/castrum/backups -type f").contains("/records/etcd-"))
    });
    let listed = world.run_ok(&["backup", "list", "--from-node=masters-1", "--output=json"]);
    let listed: Value = serde_json::from_str(&listed.stdout).expect("JSON");

    world.kubectl_line("create configmap after-snapshot");
    world.kubectl_line("delete deployment/hello");
    world.run_ok(&[
        "backup",
        "restore",
        name_of(backup_for(&listed, "etcd")),
        "--from-node=masters-1",
        "--yes",
    ]);

    assert_eq!(world.kubectl_line("get configmap/after-snapshot --ignore-not-found"), "");
    workloads::assert_secret_is_encrypted(world);
    assert_workloads_work(world, "after-local-restore");
}

fn restore_returns_to_the_backup(world: &TestCluster) {
    world.kubectl(&["create", "configmap", "before-backup"]);
    world.set("groups.agents.taints", json!(["old=yes:PreferNoSchedule"]));
    apply(world);
    let backups = take_backup(world, &[]);
    world.set("groups.agents.taints", json!([]));
    apply(world);
    world.kubectl(&["create", "configmap", "after-backup"]);
    world.kubectl(&["delete", "configmap/before-backup", "deployment/hello"]);
    // Without its data, the only master must not start an empty cluster.
    world.exec("masters-1", "rm -r /var/lib/castrum/etcd/member; systemctl restart --no-block castrum-etcd");
    poll_until(SETTLE_TIMEOUT, "etcd to refuse to start", || {
        ok_if(world.exec("masters-1", "journalctl -u castrum-etcd -n 20").contains("etcd has lost its data"))
    });
    world.run_ok(&["backup", "restore", name_of(backup_for(&backups, "etcd")), "--yes"]);
    let names = world.kubectl(&["get", "configmaps", "--output=name"]);
    assert!(names.contains("before-backup") && !names.contains("after-backup"), "{names}");
    assert!(!world.kubectl(&["get", "node/agents-1", "--output=jsonpath={.spec.taints}"]).contains("old"));
    workloads::assert_secret_is_encrypted(world);
    assert_workloads_work(world, "after-restore");
}

fn rotation_keeps_secrets_and_revokes_kubeconfigs(world: &TestCluster) {
    let url = format!("https://{}:6443/api/v1/nodes", world.address("masters-1"));
    // With `--insecure`, only the server can refuse.
    let old_admin = ["--insecure", "--cert", admin_certificate(world), &url];
    assert_eq!(curl(world, &old_admin).status, 200);
    let old_key = workloads::assert_secret_is_encrypted(world);
    world.run_ok(&approved_repair("AuthorityExpiresSoon"));
    assert_eq!(curl(world, &old_admin).status, 401);
    assert_ne!(workloads::assert_secret_is_encrypted(world), old_key);
    assert_workloads_work(world, "after-rotation");
}

fn cluster_returns_after_a_power_cut(world: &TestCluster) {
    let nodes: Vec<_> = world.nodes().iter().map(String::as_str).collect();
    for node in &nodes {
        world.cut_power(node);
    }
    world.set_power(&nodes, PowerState::On);
    assert_workloads_work(world, "after-power-cut");
    world.await_healthy(SETTLE_TIMEOUT, &nodes, |_| true);
}

fn recovered_cluster_accepts_a_new_node(world: &TestCluster) {
    let key = UserSshKey::new();
    world.set("access.authorizedKeys", json!([key.public]));
    apply(world);
    delete_local_state(world);
    let ran = recover(world, &key, &["--yes", "--accept-host-keys"]);
    assert_eq!(ran.code, 0, "{}", ran.tail());
    scale_agents(world, 2);
    workloads::assert_secret_is_encrypted(world);
    assert_workloads_work(world, "after-recover");
}
