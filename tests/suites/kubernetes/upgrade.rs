//! A cluster grows to three masters, is upgraded and has a master replaced, while clients keep using it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::Duration;

use serde_json::json;

use super::{apply, await_ready_nodes, printed, second_apply_changes_nothing, workloads};
use crate::outages::client::{Client, Traffic};
use crate::outages::{MASTERS, address_holder};
use crate::world::{Scenario, TestCluster, run_scenarios, scenario, setup, teardown};

const GROUPS: &[(&str, &str, u32)] =
    &[("masters", "master", 1), ("agents", "agent", 2), ("public", "public-agent", 1)];
/// The number of nodes with three masters.
const NODES: usize = 6;
/// The cluster starts with the oldest version, because only that one can skip a minor version.
const OLDEST: &str = "1.32.3";
const PREVIOUS: &str = "1.33.4";
const NEWEST: &str = "1.34.3";
/// Exit code of a command that a safety check refused.
const REFUSED: i32 = 24;

const SCENARIOS: &[Scenario] = &[
    setup("apply", &apply),
    setup("deploy StatefulSet", &workloads::deploy_store),
    setup("write to volume", &workloads::write_to_volume),
    setup("push image", &workloads::push_image),
    scenario("skipped minor version", &|world| assert_version_is_refused(world, NEWEST)),
    setup("upgrade with one master", &|world| upgrade(world, PREVIOUS, world.nodes().len())),
    scenario("downgrade", &|world| assert_version_is_refused(world, OLDEST)),
    setup("three masters", &grow_to_three_masters_with_a_virtual_address),
    setup("deploy app", &workloads::deploy_app),
    setup("webhook for Ingresses", &|world| workloads::add_failing_webhook(world, &["ingresses"])),
    setup("disruption budget", &|world| workloads::add_disruption_budget(world, 1)),
    setup("Ingress", &workloads::await_ingress),
    scenario("upgrade under load", &upgrade_follows_the_version_skew_policy),
    scenario("replace a master under load", &replace_the_master_with_the_virtual_address),
    scenario("volume", &workloads::assert_volume_has_data).needs(&["upgrade under load"]),
    scenario("replicated image", &every_master_has_the_image).needs(&["replace a master under load"]),
    scenario("second apply", &second_apply_changes_nothing),
    teardown("destroy", &TestCluster::destroy_ok),
];

#[test]
fn service_stays_available_during_an_upgrade_and_a_master_replacement() {
    let world = TestCluster::kubernetes("upgrade", GROUPS);
    world.set("stack.version", json!(OLDEST));
    run_scenarios("upgrade", &world, SCENARIOS);
}

fn every_master_has_the_image(world: &TestCluster) {
    let tag =
        "/var/lib/castrum/registry/docker/registry/v2/repositories/team/test/_manifests/tags/1/current/link";
    let digests: BTreeSet<_> =
        MASTERS.iter().map(|master| world.exec(master, &format!("cat {tag}"))).collect();
    assert_eq!(digests.len(), 1, "{digests:?}");
    workloads::run_job(
        world,
        &workloads::job("pushed", "registry.castrum.internal/team/test:1", "busybox cat /origin"),
    );
}

fn assert_version_is_refused(world: &TestCluster, version: &str) {
    let read = |file: &str| fs::read_to_string(world.dir().join(file)).expect("the file is readable");
    let blueprint = read("cluster.yaml");
    let lock = read("castrum.lock");
    let units = world.units();
    world.set("stack.version", json!(version));
    let ran = world.apply();
    assert!(ran.code == REFUSED && printed(&ran, "one minor version at a time"), "{}", ran.tail());
    assert_eq!(read("castrum.lock"), lock, "the refused version changed the lock file");
    assert_eq!(world.units(), units, "the refused version restarted something");
    fs::write(world.blueprint(), blueprint).expect("the file is written");
}

fn upgrade(world: &TestCluster, version: &str, nodes: usize) {
    world.set("stack.version", json!(version));
    world.run_ok(&["apply", "--yes", "--commit"]);
    let versions = ["get", "nodes", "--output=jsonpath={.items[*].status.nodeInfo.kubeletVersion}"];
    world.await_kubectl(&versions, |printed| printed.matches(version).count() == nodes);
    await_ready_nodes(world, nodes);
}

/// An address at the end of the nodes' /24, which the provider does not reach with so few machines.
fn unused_address(world: &TestCluster) -> Ipv4Addr {
    let IpAddr::V4(node) = world.address("public-1") else { panic!("`local` nodes have IPv4 addresses") };
    Ipv4Addr::from_bits((node.to_bits() & !0xff) + 250)
}

fn grow_to_three_masters_with_a_virtual_address(world: &TestCluster) {
    let address = unused_address(world);
    world.set("groups.masters.count", json!(3));
    world.set("stack.settings.keepalived.address", json!(address));
    apply(world);
    await_ready_nodes(world, NODES);
    let written = world.run_ok(&["kubeconfig", "--out", "stable.yaml"]);
    assert!(printed(&written, &format!("https://{address}:6443")), "{}", written.tail());
    world.kubectl(&["--kubeconfig=stable.yaml", "get", "nodes"]);
}

fn upgrade_follows_the_version_skew_policy(world: &TestCluster) {
    let cluster = world.id();
    let mut known = BTreeMap::new();
    let mut samples = BTreeSet::new();
    let sample = || {
        // Versions only rise, so reading the API servers last cannot report a skew that never existed.
        let clients = ["kubelet", "kube-proxy", "kube-controller", "kube-scheduler"];
        let newest_client = running_minor_versions(cluster.as_str(), &clients, &mut known).pop_last();
        let oldest_server =
            running_minor_versions(cluster.as_str(), &["kube-apiserver"], &mut known).pop_first();
        samples.extend(newest_client.zip(oldest_server));
    };
    assert_stays_available(world, || {
        repeat_during(Duration::from_millis(500), sample, || upgrade(world, NEWEST, NODES));
    });
    assert!(samples.iter().all(|(client, server)| client <= server), "(client, API server): {samples:?}");
    assert!(samples.contains(&(33, 33)) && samples.contains(&(34, 34)), "{samples:?}");
}

fn replace_the_master_with_the_virtual_address(world: &TestCluster) {
    let master = address_holder(world);
    world.exec(master, "touch /root/old-machine");
    assert_stays_available(world, || {
        world.run_ok(&["node", "replace", master, "--yes"]);
    });
    world.exec(master, "test ! -e /root/old-machine");
    await_ready_nodes(world, NODES);
}

fn assert_stays_available(world: &TestCluster, operation: impl FnOnce()) {
    let client = Client::start(world);
    operation();
    let traffic = client.stop();

    let Traffic { api, app, .. } = &traffic;
    assert!(app.failures.len() * 1000 <= app.total, "more than 0.1 % of the calls failed: {app:#?}");
    assert!(api.failures.len() * 2 < api.total, "the API was mostly unavailable at the virtual address");
    traffic.assert_no_write_lost(world);
}

/// Repeats `task` in another thread, with a pause in between, until `operation` returns or panics.
fn repeat_during(pause: Duration, mut task: impl FnMut() + Send, operation: impl FnOnce()) {
    let done = AtomicBool::new(false);
    scope(|threads| {
        threads.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                task();
                sleep(pause);
            }
        });
        let result = catch_unwind(AssertUnwindSafe(operation));
        done.store(true, Ordering::Relaxed);
        if let Err(panic) = result {
            resume_unwind(panic);
        }
    });
}

/// The effective minor versions of the cluster's running processes with these names, which Linux cuts to 15 characters.
/// `known` caches the version of each executable by its path and size.
fn running_minor_versions(
    cluster: &str,
    names: &[&str],
    known: &mut BTreeMap<(PathBuf, u64), u32>,
) -> BTreeSet<u32> {
    let mut version = |process: &Path| {
        let read = |file: &str| fs::read_to_string(process.join(file)).ok();
        if !names.contains(&read("comm")?.trim()) || !read("cgroup")?.contains(cluster) {
            return None;
        }
        let program = process.join("exe");
        let key = (fs::read_link(&program).ok()?, fs::metadata(&program).ok()?.len());
        if let Some((_, emulated)) =
            read("cmdline").filter(|line| !line.is_empty())?.split_once("--emulated-version=1.")
        {
            return emulated.split('\0').next()?.parse().ok();
        }
        if let Some(minor) = known.get(&key) {
            return Some(*minor);
        }
        // It prints `Kubernetes v1.MINOR.PATCH`.
        let output = Command::new(program).arg("--version").output().ok()?;
        let minor = String::from_utf8_lossy(&output.stdout).split('.').nth(1)?.parse().ok()?;
        known.insert(key, minor);
        Some(minor)
    };
    fs::read_dir("/proc")
        .expect("the process list")
        .flatten()
        .filter_map(|entry| version(&entry.path()))
        .collect()
}
