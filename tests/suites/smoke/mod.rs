//! The smoke test of `make test`: every platform category works on one small cluster.

mod cis;
mod isolation;
mod name_lookup;

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};

use self::isolation::TLS_SECRET;
use crate::e2e::backup::take_backup;
use crate::kubernetes::http::{create_server_certificate, curl};
use crate::kubernetes::workloads::{self, SECRET, SECRET_VALUE};
use crate::kubernetes::{await_log_line, printed, second_apply_changes_nothing};
use crate::world::{
    APPLY_TIMEOUT, SETTLE_TIMEOUT, SMALL, Scenario, TestCluster, poll_until, run_scenarios, scenario, setup,
    teardown,
};

const PUSHED_LINE: &str = "from the pushed image";

const SCENARIOS: &[Scenario] = &[
    setup("apply", &apply_warns_if_limits_are_not_enforced),
    scenario("second apply", &second_apply_changes_nothing),
    scenario("labels and taints", &nodes_are_ready_with_labels_and_taints),
    scenario("deploy app", &workloads::deploy_app),
    scenario("deploy StatefulSet", &workloads::deploy_store),
    scenario("pushed image", &pushed_image_runs),
    scenario("Job, DNS and Service", &|world| workloads::assert_service_answers(world, "client"))
        .needs(&["deploy app"]),
    scenario("Ingress", &workloads::await_ingress).needs(&["deploy app"]),
    scenario("Ingress with TLS", &ingress_serves_the_certificate_that_it_names).needs(&["deploy app"]),
    scenario("volume", &volume_survives_a_pod_restart).needs(&["deploy StatefulSet"]),
    scenario("backup", &claim_returns_to_its_backup).needs(&["deploy StatefulSet"]),
    scenario("user", &user_has_only_the_declared_rights),
    scenario("Secrets", &secret_is_encrypted_and_audited).needs(&["deploy StatefulSet"]),
    scenario("root on the public agent", &isolation::root_on_the_public_agent_gains_nothing)
        .needs(&["deploy StatefulSet", "Ingress with TLS"]),
    scenario("etcd", &isolation::firewall_and_tls_each_protect_etcd),
    scenario("anonymous access", &isolation::only_health_and_ingress_answer_without_credentials)
        .needs(&["Ingress"]),
    scenario("CIS benchmark", &cis::published_results_are_true),
    scenario("metrics", &all_prometheus_targets_are_up),
    scenario("logs", &|world| {
        await_log_line(world, &["--namespace", "default", "--pod", "pushed"], PUSHED_LINE);
    })
    .needs(&["pushed image"]),
    scenario("no drift", &no_object_of_the_stack_is_written_again),
    scenario("software", &app_serves_rows_that_jobs_wrote),
    scenario("blocked drain", &drain_names_the_blocking_budget).needs(&["deploy app"]),
    teardown("destroy", &TestCluster::destroy_ok),
];

#[test]
fn every_platform_category_works() {
    let world = TestCluster::kubernetes("smoke", SMALL);
    world.set("groups.agents.labels", json!({ "tier": "gold" }));
    world.set("groups.agents.taints", json!(["dedicated=shop:PreferNoSchedule"]));
    let alice = json!({ "groups": ["dev"], "roles": [{ "role": "edit", "namespace": "shop" }] });
    world.set("stack.settings.rbac.users.alice", alice);
    world.set("stack.settings.rbac.groups.dev.roles", json!([{ "role": "view", "namespace": "default" }]));
    world.set("software", software());
    run_scenarios("smoke", &world, SCENARIOS);
}

/// A database, a one-off job and a scheduled job that write to it, and an app that reads from it.
fn software() -> Value {
    let client = |chart: &str, needs: &str, mut values: Value| {
        values["image"] = json!("registry.castrum.internal/castrum/postgresql:17");
        values["envFromSecrets"] = json!(["db"]);
        json!({ "chart": chart, "needs": [needs], "values": values })
    };
    let psql = |sql: &str| json!(["psql", "--command", sql]);
    let migrate = json!({ "command": psql("CREATE TABLE runs AS SELECT 'once' AS job") });
    let tick = json!({ "command": psql("INSERT INTO runs VALUES ('scheduled')"), "schedule": "* * * * *" });
    let page = "#!/bin/sh\nprintf 'Content-Type: text/plain\\r\\n\\r\\n'\npsql -Atc 'TABLE runs'\n";
    let shop = json!({
        "command": ["sh", "-c", "trap exit TERM; httpd -f -p 8080 -h /www & wait"],
        "files": { "/www/cgi-bin/index.cgi": page },
        "host": "shop.test",
    });
    json!({
        "db": { "chart": "castrum/postgresql" },
        "migrate": client("castrum/job", "db", migrate),
        "tick": client("castrum/job", "migrate", tick),
        "shop": client("castrum/app", "db", shop),
    })
}

fn app_serves_rows_that_jobs_wrote(world: &TestCluster) {
    let url = format!("http://{}/", world.address("public-1"));
    poll_until(SETTLE_TIMEOUT, "the app to show the rows of both jobs", || {
        let body = curl(world, &["--header", "Host: shop.test", &url]).into_result()?;
        if body.starts_with("once\nscheduled\n") { Ok(()) } else { Err(body) }
    });
}

fn apply_warns_if_limits_are_not_enforced(world: &TestCluster) {
    let ran = world.apply_ok();
    let controllers = world.exec("agents-1", "cat /sys/fs/cgroup/cgroup.controllers");
    let warned = printed(&ran, "the memory limits of pods are not enforced");
    assert_eq!(
        warned,
        !controllers.contains("memory"),
        "the controllers are `{controllers}`\n{}",
        ran.tail()
    );
}

/// Does not wait, because `apply` succeeds only when the cluster is usable.
fn nodes_are_ready_with_labels_and_taints(world: &TestCluster) {
    let template = "--output=jsonpath={range .items[*]}{.metadata.name} \
        {.status.conditions[?(@.type==\"Ready\")].status} tier={.metadata.labels.tier} \
        {.spec.taints[*].key}:{.spec.taints[*].effect}{\"\\n\"}{end}";
    let expected = [
        "agents-1 True tier=gold dedicated:PreferNoSchedule",
        "masters-1 True tier= node-role.kubernetes.io/control-plane:NoSchedule",
        "public-1 True tier= node-role.kubernetes.io/public-agent:NoSchedule",
    ];
    assert_eq!(world.kubectl(&["get", "nodes", template]).lines().collect::<Vec<_>>(), expected);
}

fn pushed_image_runs(world: &TestCluster) {
    workloads::push_image(world);
    let job = workloads::job("pushed", "registry.castrum.internal/team/test:1", "busybox cat /origin");
    assert_eq!(workloads::run_job(world, &job).trim(), PUSHED_LINE);
}

fn ingress_serves_the_certificate_that_it_names(world: &TestCluster) {
    create_server_certificate(world, "DNS:hello.test");
    world.kubectl(&["create", "secret", "tls", TLS_SECRET, "--cert=server.crt", "--key=server.key"]);
    world.kubectl(&[
        "create",
        "ingress",
        "secure",
        &format!("--rule=hello.test/*=hello:http,tls={TLS_SECRET}"),
    ]);
    let resolve = format!("hello.test:443:{}", world.address("public-1"));
    let body = poll_until(SETTLE_TIMEOUT, "the ingress to present the certificate", || {
        curl(world, &["--cacert", "server.crt", "--resolve", &resolve, "https://hello.test/"]).into_result()
    });
    assert!(body.starts_with("hello from hello-"), "{body}");
}

fn volume_survives_a_pod_restart(world: &TestCluster) {
    workloads::write_to_volume(world);
    world.kubectl(&["delete", "pod", "store-0"]);
    workloads::assert_volume_has_data(world);
}

fn claim_returns_to_its_backup(world: &TestCluster) {
    let claim = "--claim=default/data-store-0";
    workloads::write_to_volume(world);
    let created = take_backup(world, &[claim]);
    assert_eq!(created["items"][0]["content"]["consistency"]["method"], "frozen", "{created:#}");

    world.kubectl(&["exec", "store-0", "--", "/bin/sh", "-c", "echo changed >/data/file; echo >/data/later"]);
    world.run_ok(&["backup", "restore", claim, "--yes"]);

    workloads::assert_volume_has_data(world);
    assert_eq!(world.kubectl_line("exec store-0 -- busybox ls -A /data"), "file\n");
}

fn user_has_only_the_declared_rights(world: &TestCluster) {
    world.run_ok(&["kubeconfig", "--user", "alice", "--out", "alice.yaml"]);
    let as_alice = |line: &str| {
        let args: Vec<_> = line.split(' ').chain(["--kubeconfig=alice.yaml"]).collect();
        world.try_kubectl(&args)
    };
    for allowed in ["create configmap cart --namespace=shop", "get pods --namespace=default"] {
        assert_eq!(as_alice(allowed).err(), None, "{allowed}");
    }
    for forbidden in
        ["create configmap cart --namespace=default", "get secrets --namespace=default", "get nodes"]
    {
        let error = as_alice(forbidden).expect_err(forbidden);
        assert!(error.contains("castrum-users:alice\" cannot"), "{forbidden}: {error}");
    }
}

fn secret_is_encrypted_and_audited(world: &TestCluster) {
    workloads::assert_secret_is_encrypted(world);
    let log = world.exec("masters-1", "cat /var/log/kubernetes/audit/audit*.log");
    let mut events = log.lines().filter(|line| line.contains(SECRET)).flat_map(serde_json::from_str::<Value>);
    let created =
        events.find(|event| event["verb"] == "create" && event["objectRef"]["resource"] == "secrets");
    let user = created.expect("the audit log has the creation of the Secret")["user"]["username"].to_string();
    assert!(user.contains("castrum:admin:"), "{user}");
    for value in [SECRET_VALUE, &BASE64.encode(SECRET_VALUE)] {
        assert!(!log.contains(value), "the audit log contains the value of the Secret");
    }
}

fn no_object_of_the_stack_is_written_again(world: &TestCluster) {
    let log =
        world.exec("masters-1", "journalctl --unit='castrum-*' --output=cat --grep='INFO (Apply|Revert) '");
    assert!(log.contains("Apply ") && !log.contains("Revert "), "{log}");
}

fn all_prometheus_targets_are_up(world: &TestCluster) {
    world.run_ok(&["keys", "admin-cert", "--out", "admin"]);
    let url = format!("https://{}:8443/prometheus/api/v1/targets?state=active", world.address("masters-1"));
    let args = ["--cacert", "admin/ca.crt", "--cert", "admin/admin.crt", "--key", "admin/admin.key", &url];
    let scraped: BTreeSet<String> = poll_until(SETTLE_TIMEOUT, "all targets to be up", || {
        let response: Value = serde_json::from_str(&curl(world, &args).into_result()?).expect("JSON");
        let targets = response["data"]["activeTargets"].as_array().expect("a list");
        if let Some(down) = targets.iter().find(|target| target["health"] != "up") {
            return Err(down.to_string());
        }
        let label =
            |target: &Value, name: &str| target["labels"][name].as_str().unwrap_or_default().to_owned();
        Ok(targets
            .iter()
            .map(|target| format!("{} {}", label(target, "job"), label(target, "node")))
            .collect())
    });
    let control_plane = ["etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"];
    let per_node =
        world.nodes().iter().flat_map(|node| ["kubelet", "node"].map(|job| format!("{job} {node}")));
    for target in per_node.chain(control_plane.map(|job| format!("{job} masters-1"))) {
        assert!(scraped.contains(&target), "`{target}` is not among {scraped:#?}");
    }
}

fn drain_names_the_blocking_budget(world: &TestCluster) {
    workloads::add_disruption_budget(world, 2);
    let pods = || world.kubectl(&["get", "pods", "--selector=app=hello", "--output=name"]);
    let before = pods();
    let ran = world.start(&["node", "drain", "agents-1", "--timeout", "20", "--yes"]).wait(APPLY_TIMEOUT);
    let texts = ["PodDisruptionBudget blocks the eviction of default/hello-", "budget hello-budget needs 2"];
    assert!(ran.code != 0 && texts.iter().all(|text| printed(&ran, text)), "{}", ran.tail());
    assert_eq!(pods(), before, "a protected pod was evicted");
}
