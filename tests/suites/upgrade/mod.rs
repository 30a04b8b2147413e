//! A cluster that Castrum 0.2.0 created is upgraded with one `apply` of the current build.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use crate::e2e::backup::name_of;
use crate::kubernetes::forgery::{ISSUE_KUBECONFIG, declare_tenant};
use crate::kubernetes::http::through_ingress;
use crate::kubernetes::workloads::await_page;
use crate::kubernetes::{apply, assert_printed, await_ready_nodes, second_apply_changes_nothing};
use crate::outages::MASTERS;
use crate::volumes::assert_keeps_acknowledged_rows;
use crate::world::{
    APPLY_TIMEOUT, RunningProcess, Scenario, TestCluster, run_scenarios, scenario, setup, teardown,
};

/// Files in the project, which carry the results of the old version to later scenarios.
const OLD_VERSIONS: &str = "old-versions";
const OLD_BACKUPS: &str = "old-backups.json";
const OLD_TOKEN: &str = "old-token";
const OLD_JOBS: &str = "old-jobs";

const SCENARIOS: &[Scenario] = &[
    setup("old version", &create_with_old_version),
    setup("old backups", &|world| {
        run_old_version(world, &["backup", "create"]);
        world.write(OLD_BACKUPS, &run_old_version(world, &["backup", "list", "-o", "json"]));
    }),
    setup("old credentials", &|world| {
        run_old_version(world, ISSUE_KUBECONFIG);
        world.write(OLD_TOKEN, &world.kubectl_line("create token default --duration=24h"));
    }),
    setup("upgrade", &|world| assert_keeps_acknowledged_rows(world, || apply(world))),
    scenario("pins", &|world| assert_eq!(node_versions(world), read(world, OLD_VERSIONS))),
    scenario("workloads", &workloads_answer),
    scenario("finished jobs", &|world| assert_eq!(job_runs(world), read(world, OLD_JOBS))),
    scenario("tokens", &old_token_stays_valid),
    scenario("teams", &old_user_keeps_access),
    scenario("new Ingress", &ingress_follows_new_rules),
    scenario("second apply", &second_apply_changes_nothing),
    scenario("restore", &old_backups_are_restorable),
    scenario("new backup", &|world| {
        world.run_ok(&["backup", "create"]);
        world.run_ok(&["backup", "verify"]);
    }),
];

#[test]
fn previous_release_upgrades_in_place() {
    let world =
        TestCluster::kubernetes("from-old", &[("masters", "master", 3), ("public", "public-agent", 1)]);
    world.set("groups.masters.schedulable", json!(true));
    declare_tenant(&world);
    // Only the lock file then keeps the cluster from the default version of the current build.
    world.remove("stack.version");

    let values = json!({
        "image": "castrum.internal/system:1",
        "port": 8080,
        "host": "web.test",
        "command": ["sh", "-c", "trap exit TERM; busybox httpd -f -p 8080 -h /www & wait"],
        "files": { "/www/index.html": "hello" },
    });
    world.set("software.web", json!({ "chart": "castrum/app", "namespace": "tenant", "values": values }));
    world.set("software.db", json!({ "chart": "castrum/postgresql" }));

    // The two versions render each of these differently.
    world.write("seed.key", "first line\nsecond line\n");
    let values = json!({
        "image": "castrum.internal/system:1",
        "command": ["sh", "-c", "echo $$"],
        "env": { "ID": 1_234_567_890_123_456_789_u64, "WORD": "pa$$word" },
    });
    let secrets = json!({ "secrets.KEY": "file:seed.key" });
    world.set("software.seed", json!({ "chart": "castrum/job", "values": values, "secrets": secrets }));

    let mut scenarios = SCENARIOS.to_vec();
    if world.upstream.is_some() {
        scenarios.push(scenario("next minor version", &moves_to_upstream_under_a_writer));
    }
    scenarios.push(teardown("destroy", &TestCluster::destroy_ok));
    run_scenarios("upgrade", &world, &scenarios);
}

/// Returns the standard output of a command, which must succeed.
#[track_caller]
fn run_old_version(world: &TestCluster, args: &[&str]) -> String {
    let program = std::env::var_os("CASTRUM_OLD_BIN").expect("`make test-upgrade` sets CASTRUM_OLD_BIN");
    let current = world.castrum_in(world.dir());
    let mut old = Command::new(program);
    old.envs(current.get_envs().filter_map(|(name, value)| Some((name, value?))));
    old.args(args).current_dir(world.dir());

    let ran = RunningProcess::start(old, world.dir()).wait(2 * APPLY_TIMEOUT);
    assert_eq!(ran.code, 0, "{}", ran.tail());
    ran.stdout
}

fn read(world: &TestCluster, file: &str) -> String {
    fs::read_to_string(world.dir().join(file)).expect("an earlier scenario wrote the file")
}

fn sql(world: &TestCluster, statement: &str) -> String {
    world.kubectl(&["exec", "db-0", "--", "psql", "-qtAc", statement])
}

/// The versions of the kubelet and of containerd, as each Node reports them.
fn node_versions(world: &TestCluster) -> String {
    world.kubectl_line(
        "get nodes --no-headers --output=custom-columns=\
         NODE:.metadata.name,KUBELET:.status.nodeInfo.kubeletVersion,RUNTIME:.status.nodeInfo.containerRuntimeVersion",
    )
}

/// Another run would have another UID or time. The pod is left out, because a drain deletes it.
fn job_runs(world: &TestCluster) -> String {
    world.kubectl_line(
        "get jobs --selector=app.kubernetes.io/instance=seed --no-headers \
         --output=custom-columns=NAME:.metadata.name,UID:.metadata.uid,END:.status.completionTime",
    )
}

fn create_with_old_version(world: &TestCluster) {
    run_old_version(world, &["apply", "cluster.yaml", "--yes"]);
    sql(world, "CREATE TABLE earlier AS SELECT generate_series(1, 1000) AS n");
    await_page(Some("hello"), || through_ingress(world, "web.test", "/"));
    world.write(OLD_VERSIONS, &node_versions(world));

    let runs = job_runs(world);
    assert!(runs.lines().count() == 1 && !runs.contains("<none>"), "{runs}");
    world.write(OLD_JOBS, &runs);
}

fn workloads_answer(world: &TestCluster) {
    await_ready_nodes(world, 4);
    assert_eq!(sql(world, "SELECT sum(n) FROM earlier").trim(), "500500");
    await_page(Some("hello"), || through_ingress(world, "web.test", "/"));
}

fn old_token_stays_valid(world: &TestCluster) {
    let token = read(world, OLD_TOKEN);
    let review = json!({ "apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": { "token": token.trim() } });
    world.write("review.json", &review.to_string());

    let user = world.kubectl_line("create --filename=review.json --output=jsonpath={.status.user.username}");
    assert_eq!(user, "system:serviceaccount:default:default");
}

/// The old version has issued the user's kubeconfig.
fn old_user_keeps_access(world: &TestCluster) {
    let top = ["--kubeconfig=mallory.yaml", "top", "pods", "--namespace=tenant"];
    world.await_kubectl(&top, |table| table.contains("web"));

    let status =
        world.start(&["status", "--kubeconfig=mallory.yaml", "--namespace=tenant"]).wait(APPLY_TIMEOUT);
    assert_printed(&status, &["web"]);
    world.run_ok(&["logs", "--kubeconfig=mallory.yaml", "--namespace=tenant"]);
}

/// Traefik would keep serving its old rules if it had lost the gateway in the upgrade.
fn ingress_follows_new_rules(world: &TestCluster) {
    world.kubectl_line("create -n tenant ingress later --rule=later.test/*=web:http");
    await_page(Some("hello"), || through_ingress(world, "later.test", "/"));
}

fn old_backups_are_restorable(world: &TestCluster) {
    let listed: Value = serde_json::from_str(&read(world, OLD_BACKUPS)).expect("JSON");
    let items = listed["items"].as_array().expect("a list");
    let [etcd, images, database] = ["etcd-", "images-", "default--data-db-0-"].map(|prefix| {
        let name = items.iter().map(name_of).find(|name| name.starts_with(prefix));
        name.unwrap_or_else(|| panic!("no backup's name begins with {prefix}: {listed:#}"))
    });
    world.run_ok(&["backup", "verify", etcd, images, database]);

    sql(world, "DROP TABLE earlier");
    world.run_ok(&["backup", "restore", database, "--yes"]);
    let sum = ["exec", "db-0", "--", "psql", "-qtAc", "SELECT sum(n) FROM earlier"];
    world.await_kubectl(&sum, |sum| sum.trim() == "500500");
}

/// The packaged 1.34 becomes upstream's 1.35, with upstream's containerd and etcd.
fn moves_to_upstream_under_a_writer(world: &TestCluster) {
    assert_keeps_acknowledged_rows(world, || {
        for command in [&["upgrade", "--yes"][..], &["apply", "--commit", "--yes"]] {
            let ran = world.start(command).wait(3 * APPLY_TIMEOUT);
            assert_eq!(ran.code, 0, "{}", ran.tail());
        }
    });

    let versions = node_versions(world);
    let is_upgraded = |line: &&str| line.contains("v1.35.") && line.contains("containerd://2.");
    assert_eq!(versions.lines().filter(is_upgraded).count(), 4, "{versions}");
    for master in MASTERS {
        let etcd = world.exec(master, "/proc/$(systemctl show -P MainPID castrum-etcd)/exe --version");
        assert!(etcd.contains("etcd Version: 3.6."), "{master} runs {etcd}");
    }

    workloads_answer(world);
    second_apply_changes_nothing(world);
}
