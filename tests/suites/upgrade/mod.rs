//! A cluster that Castrum 0.1.0 created is upgraded with one `apply` of the current build.

mod expired;

use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;

use serde_json::{Value, json};

use crate::e2e::backup::name_of;
use crate::kubernetes::forgery::{
    ISSUE_KUBECONFIG, assert_no_harm, create_victim, declare_tenant, forged_secret, tampered_secret,
    try_as_tenant, undecodable,
};
use crate::kubernetes::http::{curl_from, through_ingress};
use crate::kubernetes::workloads::await_page;
use crate::kubernetes::{apply, assert_printed, await_ready_nodes, second_apply_changes_nothing};
use crate::volumes::assert_keeps_acknowledged_rows;
use crate::world::{
    APPLY_TIMEOUT, RunningProcess, Scenario, TestCluster, run_scenarios, scenario, setup, teardown,
};

const API_PORT: u16 = 6443;
/// The ports of etcd, the node agent and the kubelet.
const INTERNAL_PORTS: [u16; 4] = [2379, 2380, 7443, 10250];

const SCENARIOS: &[Scenario] = &[
    setup("old version", &create_with_old_version),
    setup("old backups", &back_up_with_old_version),
    setup("old token", &|world| {
        world.write("token", &world.kubectl_line("create token default --duration=24h"));
    }),
    setup("attack", &forge_releases),
    scenario("plan", &plan_names_what_is_no_longer_trusted),
    scenario("open ports", &plan_names_the_open_ports_that_it_closes),
    scenario("changed namespace", &plan_warns_of_a_release_that_would_stay_behind),
    setup("upgrade", &|world| assert_keeps_acknowledged_rows(world, || apply(world))),
    scenario("workloads", &workloads_answer),
    scenario("tokens", &old_token_stays_valid),
    scenario("teams", &old_user_gets_the_new_apis),
    scenario("new Ingress", &ingress_follows_new_rules),
    scenario("closed ports", &only_the_api_stays_open),
    scenario("kube-proxy", &kube_proxy_stays_on_iptables),
    scenario("second apply", &second_apply_changes_nothing),
    scenario("new backup", &|world| drop(only_backups(world))),
    scenario("retention", &retention_spares_the_old_backups),
    scenario("verify", &new_backups_are_restorable),
    scenario("records", &forged_records_stay_harmless),
    teardown("destroy", &TestCluster::destroy_ok),
];

#[test]
fn first_release_upgrades_in_place() {
    let world =
        TestCluster::kubernetes("from-first", &[("masters", "master", 3), ("public", "public-agent", 1)]);
    world.set("groups.masters.schedulable", json!(true));
    declare_tenant(&world);

    world.set(
        "software.web",
        json!({ "chart": "castrum/app", "namespace": "tenant", "values": web_values() }),
    );
    world.set("software.db", json!({ "chart": "castrum/postgresql" }));
    run_scenarios("upgrade", &world, SCENARIOS);
}

fn web_values() -> Value {
    json!({
        "image": "castrum.internal/system:1",
        "port": 8080,
        "host": "web.test",
        "command": ["sh", "-c", "trap exit TERM; busybox httpd -f -p 8080 -h /www & wait"],
        "files": { "/www/index.html": "hello" },
    })
}

#[track_caller]
fn run_in_project(world: &TestCluster, mut command: Command) {
    command.current_dir(world.dir());
    let ran = RunningProcess::start(command, world.dir()).wait(2 * APPLY_TIMEOUT);
    assert_eq!(ran.code, 0, "{}", ran.tail());
}

#[track_caller]
fn run_shell(world: &TestCluster, script: &str) {
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]);
    run_in_project(world, shell);
}

fn run_old_version(world: &TestCluster, args: &[&str]) {
    let program = std::env::var_os("CASTRUM_OLD_BIN").expect("`make test-upgrade` sets CASTRUM_OLD_BIN");
    let current = world.castrum_in(world.dir());
    let mut old = Command::new(program);
    old.envs(current.get_envs().filter_map(|(name, value)| Some((name, value?))));
    old.args(args);
    run_in_project(world, old);
}

fn create_with_old_version(world: &TestCluster) {
    run_old_version(world, &["apply", "cluster.yaml", "--yes"]);
    sql(world, "CREATE TABLE earlier AS SELECT generate_series(1, 1000) AS n");

    // The old version serves this Ingress to everyone.
    world.kubectl_line(
        "create -n tenant ingress private --rule=private.test/*=web:http \
         --annotation=nginx.ingress.kubernetes.io/whitelist-source-range=192.0.2.0/24",
    );
    await_page(Some("hello"), || through_ingress(world, "private.test", "/"));
}

fn back_up_with_old_version(world: &TestCluster) {
    run_old_version(world, &["backup", "create", "--no-verify"]);
    run_shell(
        world,
        "ls .castrum/backups/etcd-* .castrum/backups/db-*
        find .castrum/backups -type f -exec sha256sum {} + >old-backups.sha256",
    );
}

fn sql(world: &TestCluster, statement: &str) -> String {
    world.kubectl(&["exec", "db-0", "--", "psql", "-qtAc", statement])
}

fn forge_releases(world: &TestCluster) {
    run_old_version(world, ISSUE_KUBECONFIG);
    create_victim(world);
    let attacks = [
        ("create", forged_secret("old-cache", 1)),
        ("create", undecodable(forged_secret("junk", 1))),
        ("replace", tampered_secret(world, "site")),
        ("create", undecodable(forged_secret("web", 7))),
    ];
    for (verb, secret) in attacks {
        try_as_tenant(world, verb, &secret).expect("the old version has no guard");
    }
    world.kubectl_line("create -n tenant service externalname all --external-name=any.any.svc.cluster.local");
}

fn plan_names_what_is_no_longer_trusted(world: &TestCluster) {
    let expected = [
        "adopt db",
        "adopt site",
        "adopt web",
        "tenant/junk, tenant/old-cache",
        "whitelist-source-range",
        "namespace tenant: Service/all is an alias",
        "the backups of Castrum 0.1.0 are not readable by this version, and are never pruned",
        "the run ends with a new backup",
    ];
    assert_printed(&world.run_ok(&["plan"]), &expected);
}

fn plan_names_the_open_ports_that_it_closes(world: &TestCluster) {
    let plan = world.run_ok(&["plan"]);
    assert_printed(&plan, &["closes 2379/tcp", "stays open to everyone until"]);

    for port in INTERNAL_PORTS {
        assert!(neighbour_connects(world, port), "the old version closes port {port}");
        assert_printed(&plan, &[&format!("{port}/tcp")]);
    }
}

/// Connects to a master from an address of no node. The firewall would admit this machine, which hosts the network.
fn neighbour_connects(world: &TestCluster, port: u16) -> bool {
    let IpAddr::V4(master) = world.address("masters-1") else { panic!("nodes have IPv4 addresses") };
    let neighbour = Ipv4Addr::from_bits(master.to_bits() + 100);
    let script = format!(
        "ip address add {neighbour}/32 dev lo
        python3 -c 'import socket; s = socket.socket(); s.bind((\"{neighbour}\", 0)); print(s.connect_ex((\"{master}\", {port})))'
        ip address delete {neighbour}/32 dev lo"
    );

    let errno: i32 = world.exec("public-1", &script).trim().parse().expect("an error number");
    errno == 0
}

fn plan_warns_of_a_release_that_would_stay_behind(world: &TestCluster) {
    world.set("software.site.namespace", json!("victim"));
    let plan = world.start(&["plan"]).wait(APPLY_TIMEOUT);
    world.set("software.site.namespace", json!("tenant"));

    assert_printed(&plan, &["may have installed `site` in the namespace `tenant`"]);
}

fn old_token_stays_valid(world: &TestCluster) {
    let token = std::fs::read_to_string(world.dir().join("token")).expect("a token");
    let review = json!({ "apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": { "token": token.trim() } });
    world.write("review.json", &review.to_string());

    let user = world.kubectl_line("create --filename=review.json --output=jsonpath={.status.user.username}");
    assert_eq!(user, "system:serviceaccount:default:default");
}

/// The user's kubeconfig has a certificate from the old version.
fn old_user_gets_the_new_apis(world: &TestCluster) {
    let top = ["--kubeconfig=mallory.yaml", "top", "pods", "--namespace=tenant"];
    world.await_kubectl(&top, |table| table.contains("web"));

    let status =
        world.start(&["status", "--kubeconfig=mallory.yaml", "--namespace=tenant"]).wait(APPLY_TIMEOUT);
    assert_printed(&status, &["web"]);
    world.run_ok(&["logs", "--kubeconfig=mallory.yaml", "--namespace=tenant"]);
    world.run_ok(&["kubeconfig", "--user", "mallory", "--out", "token.yaml"]);
    world.kubectl_line("--kubeconfig=token.yaml get pods");
}

fn workloads_answer(world: &TestCluster) {
    await_ready_nodes(world, 4);
    assert_eq!(sql(world, "SELECT sum(n) FROM earlier").trim(), "500500");

    await_page(Some("hello"), || through_ingress(world, "web.test", "/"));
    await_page(None, || through_ingress(world, "private.test", "/"));
}

/// Traefik would keep serving its old rules if it had lost the gateway, whose local port changes in the upgrade.
fn ingress_follows_new_rules(world: &TestCluster) {
    world.kubectl_line("create -n tenant ingress later --rule=later.test/*=web:http");
    await_page(Some("hello"), || through_ingress(world, "later.test", "/"));
}

fn only_the_api_stays_open(world: &TestCluster) {
    assert!(neighbour_connects(world, API_PORT), "the upgrade has closed the API");
    for port in INTERNAL_PORTS {
        assert!(!neighbour_connects(world, port), "port {port} is still open");
    }
}

fn kube_proxy_stays_on_iptables(world: &TestCluster) {
    for node in world.nodes() {
        assert_eq!(curl_from(world, node, &["http://127.0.0.1:10249/proxyMode"]).body, "iptables", "{node}");
    }
}

/// The names of the backups of etcd and of the database. Each must have exactly one, apart from any from before a change.
fn only_backups(world: &TestCluster) -> [String; 2] {
    let listed: Value =
        serde_json::from_str(&world.run_ok(&["backup", "list", "-o", "json"]).stdout).expect("JSON");
    let items = listed["items"].as_array().expect("a list");

    ["etcd-", "default--data-db-0-"].map(|prefix| {
        let regular = items.iter().filter(|item| item["reason"] != "before_change");
        let names: Vec<_> = regular.map(name_of).filter(|name| name.starts_with(prefix)).collect();
        assert_eq!(names.len(), 1, "{prefix}: {listed:#}");
        names[0].to_owned()
    })
}

fn new_backups_are_restorable(world: &TestCluster) {
    let [etcd, database] = only_backups(world);
    world.run_ok(&["backup", "verify", &etcd, &database]);
}

fn retention_spares_the_old_backups(world: &TestCluster) {
    let before = only_backups(world);
    world.run_ok(&["backup", "create", "--keep", "1"]);

    let after = only_backups(world);
    assert!(before.iter().all(|name| !after.contains(name)), "{before:?} were not replaced: {after:?}");
    run_shell(world, "sha256sum --check --quiet old-backups.sha256");
}

fn forged_records_stay_harmless(world: &TestCluster) {
    assert_no_harm(world);
    assert!(try_as_tenant(world, "replace", &tampered_secret(world, "site")).is_err());

    // An uninstall would run the forged hook, if the upgrade had kept it.
    world.remove("software.site");
    apply(world);
    assert!(world.try_kubectl_line("get -n tenant configmap/site").is_err());
    assert_no_harm(world);
}
