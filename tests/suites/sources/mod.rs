//! Clusters whose programs come from upstream's releases, or whose packages Debian has removed. `make test-sources` runs these tests.

use std::fs;
use std::process::Command;

use castrum_tests::stack::packaged_version;
use serde_json::{Value, json};

use crate::kubernetes::{apply, await_ready_nodes, printed, workloads};
use crate::world::{
    APPLY_TIMEOUT, RunningProcess, SETTLE_TIMEOUT, Scenario, TestCluster, UpstreamMirror, run_scenarios,
    scenario, setup, teardown,
};

#[test]
fn upstream_releases_upgrade_a_packaged_cluster_and_create_a_new_one() {
    const SCENARIOS: &[Scenario] = &[
        setup("apply", &apply),
        setup("deploy app", &workloads::deploy_app),
        setup("deploy StatefulSet", &workloads::deploy_store),
        setup("write to volume", &workloads::write_to_volume),
        setup("fill mirror", &fill_mirror),
        scenario("wrong checksum", &damaged_download_changes_nothing),
        setup("upgrade Kubernetes", &upgrade_kubernetes),
        setup("commit", &commit_upgrades_the_nodes_and_then_etcd),
        scenario("workloads", &assert_workloads_run_on_containerd_2),
        scenario("volume", &workloads::assert_volume_has_data),
        setup("destroy", &TestCluster::destroy_ok),
        setup("new cluster", &apply),
        setup("new app", &workloads::deploy_app),
        scenario("new workloads", &assert_workloads_run_on_containerd_2),
        teardown("second destroy", &TestCluster::destroy_ok),
    ];
    let mut world =
        TestCluster::kubernetes("upstream", &[("masters", "master", 1), ("public", "public-agent", 1)]);
    world.set("groups.masters.schedulable", json!(true));
    world.set("sites.here.os", json!("debian-13"));
    world.set("stack.version", json!(packaged_version()));
    world.upstream = Some(UpstreamMirror::new(world.dir().join("mirror")));
    run_scenarios("upstream", &world, SCENARIOS);
}

fn fill_mirror(world: &TestCluster) {
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/suites/sources/mirror.sh"));
    command.current_dir(world.dir());
    command.args(world.nodes().iter().map(|node| world.root(node).join("opt/castrum/store")));
    let ran = RunningProcess::start(command, world.dir()).wait(SETTLE_TIMEOUT);
    assert_eq!(ran.code, 0, "{}", ran.tail());
}

fn damaged_download_changes_nothing(world: &TestCluster) {
    let state = || (world.units(), fs::read(world.dir().join("castrum.lock")).expect("a lock file"));
    let before = state();
    let path = world.dir().join("mirror/kubernetes/v1.35.2/bin/linux/amd64/kube-apiserver.sha256");
    let checksum = fs::read(&path).expect("a checksum");
    fs::write(&path, "0".repeat(64)).expect("the file is written");

    world.set("stack.version", json!("1.35"));
    let ran = world.apply();
    assert!(ran.code != 0 && printed(&ran, "checksum mismatch for `kube-apiserver`"), "{}", ran.tail());
    assert!(state() == before, "the run changed a unit or the lock file");
    fs::write(path, checksum).expect("the file is written");
}

fn upgrade_kubernetes(world: &TestCluster) {
    world.set("stack.version", json!("1.35"));
    apply(world);
    assert_has_package(world, "pkg:golang/k8s.io/kubernetes@v1.35.2");
}

fn commit_upgrades_the_nodes_and_then_etcd(world: &TestCluster) {
    let ran = world.run_ok(&["apply", "--commit", "--yes"]);
    assert!(printed(&ran, "created backup") && printed(&ran, "3.5.32 -> 3.6.18"), "{}", ran.tail());
    assert_has_package(world, "pkg:golang/go.etcd.io/etcd/v3@v3.6.18");
}

fn assert_workloads_run_on_containerd_2(world: &TestCluster) {
    world.await_kubectl(&["get", "nodes", "--output=wide"], |table| {
        table.matches("containerd://2.").count() == 2
    });
    workloads::assert_service_answers(world, "client");
    workloads::await_ingress(world);
}

#[track_caller]
fn assert_has_package(world: &TestCluster, part_of_url: &str) {
    let sbom: Value = serde_json::from_str(&world.run_ok(&["sbom"]).stdout).expect("JSON");
    let entries = sbom["components"].as_array().expect("a list");
    let urls: Vec<_> = entries.iter().filter_map(|entry| entry["purl"].as_str()).collect();
    assert!(urls.iter().any(|url| url.contains(part_of_url)), "{part_of_url} is not in {urls:?}");
}

#[test]
fn lock_file_works_with_an_empty_cache_and_an_empty_mirror() {
    let world = TestCluster::kubernetes("stale", &[("masters", "master", 1), ("agents", "agent", 1)]);
    world.set("software.db.chart", json!("castrum/postgresql"));

    run_scenarios(
        "stale",
        &world,
        &[
            setup("apply", &apply),
            scenario("SBOM", &sbom_lists_the_sources),
            setup("empty mirror", &|world| world.set("stack.debianMirror", json!("file:///nowhere/debian"))),
            scenario("second apply", &another_machine_finds_no_change),
            scenario("new nodes", &another_machine_adds_nodes),
            teardown("destroy", &TestCluster::destroy_ok),
        ],
    );
}

fn sbom_lists_the_sources(world: &TestCluster) {
    assert_has_package(world, "?arch=amd64&distro=debian-13&upstream=postgresql-17");
    assert_has_package(world, "pkg:golang/github.com/opencontainers/runc@v1.4.");

    let sbom: Value = serde_json::from_str(&world.run_ok(&["sbom"]).stdout).expect("JSON");
    let distribution =
        json!({ "type": "operating-system", "bom-ref": "os/debian", "name": "debian", "version": "13" });
    assert!(sbom["components"].as_array().expect("a list").contains(&distribution), "{sbom}");
}

fn another_machine_finds_no_change(world: &TestCluster) {
    run_on_another_machine(world, &["apply", "--yes"]);
    assert_eq!(world.journal().last_steps(), Vec::<String>::new());
    run_on_another_machine(world, &["kubectl", "--", "get", "nodes"]);
}

fn another_machine_adds_nodes(world: &TestCluster) {
    world.set("groups.agents.count", json!(2));
    world.set("groups.masters.count", json!(3));
    run_on_another_machine(world, &["apply", "--yes"]);
    await_ready_nodes(world, 5);
}

/// Runs `castrum` with a cache of its own, which is empty at first.
#[track_caller]
fn run_on_another_machine(world: &TestCluster, args: &[&str]) {
    let mut command = world.castrum_in(world.dir());
    command.env("XDG_CACHE_HOME", world.dir().join("cache")).args(args);
    let ran = RunningProcess::start(command, world.dir()).wait(APPLY_TIMEOUT);
    assert_eq!(ran.code, 0, "{args:?}: {}", ran.tail());
}
