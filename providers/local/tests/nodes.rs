//! Tests with real nodes on this host. The test binary is also the node launcher, so it has its own `main`.
//!
//! Without root the tests fail instead of being skipped.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod fixture;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use castrum_model::names::{ClusterId, ResourceKind};
use castrum_provider::{Change, FailureClass, PowerState, Provider, RemoveOutcome};
use castrum_provider_local::{leftovers, maybe_run_node_init};

use fixture::{TestCluster, TestHarness, fresh_cluster, machine_request, path};

const TESTS: [(&str, fn()); 9] = [
    ("host_passes_preflight", host_passes_preflight),
    ("two_clusters_run_independently_on_one_host", two_clusters_run_independently_on_one_host),
    ("nodes_can_be_paused_stopped_killed_and_restarted", nodes_can_be_paused_stopped_killed_and_restarted),
    ("interrupted_create_is_completed_by_the_next_run", interrupted_create_is_completed_by_the_next_run),
    ("concurrent_ensure_creates_each_resource_once", concurrent_ensure_creates_each_resource_once),
    ("a_recreated_machine_has_a_new_incarnation", a_recreated_machine_has_a_new_incarnation),
    ("killed_image_build_leaves_no_processes_or_mounts", killed_image_build_leaves_no_processes_or_mounts),
    ("resources_of_another_cluster_are_not_modified", resources_of_another_cluster_are_not_modified),
    ("resource_without_a_record_is_found_and_removed", resource_without_a_record_is_found_and_removed),
];

fn main() -> ExitCode {
    if let Some(code) = maybe_run_node_init() {
        return code;
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.first().is_some_and(|argument| argument == "maker") {
        return fixture::run_creator(&arguments[1..]);
    }
    if arguments.iter().any(|argument| argument == "--list") {
        for (name, _) in TESTS {
            println!("{name}: test");
        }
        return ExitCode::SUCCESS;
    }
    let filters: Vec<&String> = arguments.iter().filter(|argument| !argument.starts_with('-')).collect();
    let chosen =
        |name: &str| filters.is_empty() || filters.iter().any(|filter| name.contains(filter.as_str()));
    let mut failed = 0;
    for (name, test) in TESTS.into_iter().filter(|(name, _)| chosen(name)) {
        let started = Instant::now();
        let passed = fixture::is_root() && std::panic::catch_unwind(test).is_ok();
        println!("test {name} ... {} ({:.1?})", if passed { "ok" } else { "FAILED" }, started.elapsed());
        failed += i32::from(!passed);
    }
    if failed > 0 && !fixture::is_root() {
        println!("these tests create real namespaces, bridges and mounts: run them as root");
    }
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn host_passes_preflight() {
    let test = TestHarness::new();
    let fixture = test.fixture(fresh_cluster());
    assert_eq!(test.run(fixture.provider.preflight(&[])), []);
}

fn two_clusters_run_independently_on_one_host() {
    let test = TestHarness::new();
    let one = test.fixture(fresh_cluster());
    let two = test.fixture(fresh_cluster());
    let started = Instant::now();
    test.run(async { tokio::join!(one.create(3), two.create(2)) });
    println!("  5 nodes launched after {:.1?}", started.elapsed());
    let nodes: Vec<_> = (1..=3).map(|node| (&one, node)).chain((1..=2).map(|node| (&two, node))).collect();
    for (fixture, node) in &nodes {
        fixture.wait_banner(*node);
    }
    println!("  5 nodes with sshd banner after {:.1?}", started.elapsed());
    for (fixture, node) in &nodes {
        fixture.wait_cloud_init(*node);
    }
    println!("  5 nodes with cloud-init done after {:.1?}", started.elapsed());
    assert_ne!(one.address(1).octets()[..3], two.address(1).octets()[..3], "each cluster has its own range");
    for (fixture, node) in &nodes {
        let output = fixture
            .in_node(*node, "cat /etc/hostname /root/marker; grep -c . /etc/ssh/ssh_host_ed25519_key.pub");
        assert_eq!(output, format!("node-{node}\nuser data of node-{node}\n1\n"));
        let address = fixture.address(*node);
        let name = format!("node-{node}");
        let named = fixture.in_node(*node, &format!("getent ahosts {name} >&2 && getent hosts {address}"));
        assert!(named.split_whitespace().any(|field| field == name), "{named}");
        assert_eq!(fixture.in_node(*node, "systemctl --failed --no-legend"), "");
        assert_ne!(fixture.in_node(*node, "findmnt -no FSTYPE /var/lib/castrum").trim(), "overlay");
    }
    let to = one.address(2);
    assert_eq!(one.in_node(1, &format!("head -c 4 < /dev/tcp/{to}/22")), "SSH-", "nodes reach each other");
    assert!(two.in_node(1, "touch /proc/sys/kernel/panic 2>&1 || true").contains("Read-only"));
    assert_eq!(test.run(one.ensure_all(3)), vec![Change::Unchanged; 5], "a second run changes nothing");
    let observed = test.run(one.provider.observe());
    assert!(observed.unobserved.is_empty(), "{:?}", observed.unobserved);
    assert_eq!(observed.resources.len(), 5);
    assert!(observed.resources.values().all(|resource| resource.ready && resource.spec.is_some()));
    test.run(one.remove_all(3));
    assert_eq!(leftovers(&one.cluster, &test.options), Vec::<String>::new());
    two.wait_banner(1);
    test.run(two.remove_all(2));
    assert_eq!(leftovers(&two.cluster, &test.options), Vec::<String>::new());
    assert!(!test.options.state_root.exists());
}

fn nodes_can_be_paused_stopped_killed_and_restarted() {
    let test = TestHarness::new();
    let fixture = test.fixture(fresh_cluster());
    let machine = path(ResourceKind::Machine, "node-1");
    let power = fixture.provider.power().unwrap();
    let is = |expected: PowerState| assert_eq!(test.run(power.state(&machine)).unwrap(), expected);
    assert_eq!(test.run(power.state(&machine)).unwrap_err().class, FailureClass::Invalid);
    test.run(fixture.create(1));
    fixture.wait_cloud_init(1);
    is(PowerState::On);

    test.run(power.set(&machine, PowerState::Paused)).unwrap();
    is(PowerState::Paused);
    assert!(!fixture.has_banner(1), "a paused node must not respond");
    test.run(power.set(&machine, PowerState::On)).unwrap();
    is(PowerState::On);
    fixture.wait_banner(1);

    fixture.in_node(1, "echo kept > /root/kept; echo data > /var/lib/castrum/kept; sync");
    let started = Instant::now();
    test.run(power.set(&machine, PowerState::Off)).unwrap();
    println!("  clean stop in {:.1?}", started.elapsed());
    assert!(started.elapsed() < Duration::from_secs(20), "the node was killed after the shutdown timeout");
    is(PowerState::Off);
    assert!(!fixture.has_banner(1));
    let refused = test.run(power.set(&machine, PowerState::Paused)).unwrap_err();
    assert_eq!(refused.class, FailureClass::Invalid);
    test.run(power.set(&machine, PowerState::On)).unwrap();
    fixture.wait_banner(1);
    assert_eq!(
        fixture.in_node(1, "cat /root/kept /var/lib/castrum/kept"),
        "kept\ndata\n",
        "the disk keeps its files across a restart"
    );

    test.run(power.set(&machine, PowerState::Paused)).unwrap();
    test.run(power.kill(&machine)).unwrap();
    is(PowerState::Off);
    test.run(power.kill(&machine)).unwrap();
    assert_eq!(
        test.run(fixture.ensure_all(1)).last(),
        Some(&Change::Changed),
        "`ensure` restarts a stopped machine"
    );
    fixture.wait_banner(1);
    test.run(fixture.remove_all(1));
    assert_eq!(test.run(fixture.provider.remove(&machine)).unwrap(), RemoveOutcome::Absent);
    assert_eq!(leftovers(&fixture.cluster, &test.options), Vec::<String>::new());
}

fn interrupted_create_is_completed_by_the_next_run() {
    let test = TestHarness::new();
    let most = 250;
    let mut interrupted = false;
    let later = std::iter::successors(Some(2 * most), |millis| Some(2 * millis)).take(5);
    for millis in [3, 10, 20, 30, 45, 60, 80, 110, 150, most].into_iter().chain(later) {
        // Use the longer delays only on a slow host, where no kill has interrupted a creation yet.
        if millis > most && interrupted {
            break;
        }
        let fixture = test.fixture(fresh_cluster());
        test.interrupt_creation(&fixture.cluster, Duration::from_millis(millis));
        let dir = test.options.state_root.join(fixture.cluster.as_str());
        let before = test.run(fixture.provider.observe());
        assert!(before.unobserved.is_empty(), "{:?}", before.unobserved);
        let changes = test.run(fixture.ensure_all(2));
        interrupted |=
            !before.resources.is_empty() && changes.iter().any(|change| *change != Change::Unchanged);
        println!("  killed after {millis} ms: {} seen, then {changes:?}", before.resources.len());
        fixture.wait_banner(1);
        fixture.wait_banner(2);
        fixture.wait_cloud_init(1);
        assert_eq!(fixture.in_node(1, "cat /root/marker"), "user data of node-1\n", "after {millis} ms");
        assert_eq!(fixture.inits(), 2, "no node is duplicated after {millis} ms");
        test.run(fixture.remove_all(2));
        assert_eq!(leftovers(&fixture.cluster, &test.options), Vec::<String>::new(), "after {millis} ms");
        assert!(!dir.exists());
    }
    assert!(interrupted, "no run was killed during creation");
}

fn concurrent_ensure_creates_each_resource_once() {
    let test = TestHarness::new();
    let fixture = test.fixture(fresh_cluster());
    let again = TestCluster::new(&test, fixture.cluster.clone());
    let (one, two) = test.run(async { tokio::join!(fixture.ensure_all(2), again.ensure_all(2)) });
    for (one, two) in one.into_iter().zip(two) {
        let created = [one, two].iter().filter(|change| **change == Change::Created).count();
        assert_eq!(created, 1, "{one:?} {two:?}");
    }
    assert_eq!(fixture.inits(), 2);
    assert_ne!(fixture.address(1), fixture.address(2));
    let (one, two) = test.run(async { tokio::join!(fixture.remove_machines(2), again.remove_machines(2)) });
    assert_eq!(one.into_iter().chain(two).filter(|removed| *removed == RemoveOutcome::Removed).count(), 2);
    test.run(fixture.remove_all(2));
    assert_eq!(leftovers(&fixture.cluster, &test.options), Vec::<String>::new());
}

fn a_recreated_machine_has_a_new_incarnation() {
    let test = TestHarness::new();
    let fixture = test.fixture(fresh_cluster());
    test.run(fixture.create(1));
    let machine = path(ResourceKind::Machine, "node-1");
    let before = test.run(fixture.provider.observe()).resources.remove(&machine).unwrap();
    let address = fixture.address(1);
    assert_eq!(test.run(fixture.provider.remove(&machine)).unwrap(), RemoveOutcome::Removed);
    let ensured = test.run(fixture.provider.ensure(&machine_request(1))).unwrap();
    assert_eq!(ensured.change, Change::Created);
    assert_ne!(ensured.resource.machine.unwrap().incarnation, before.machine.unwrap().incarnation);
    assert_eq!(fixture.address(1), address);
    fixture.wait_banner(1);
    assert_eq!(fixture.inits(), 1);
    test.run(fixture.remove_all(1));
    assert_eq!(leftovers(&fixture.cluster, &test.options), Vec::<String>::new());
}

fn killed_image_build_leaves_no_processes_or_mounts() {
    let mut test = TestHarness::new();
    let cache = test.options.state_root.with_file_name("images");
    test.options.image_cache.clone_from(&cache);
    let one = test.fixture(fresh_cluster());
    let two = test.fixture(fresh_cluster());
    test.interrupt_creation(&one.cluster, Duration::from_secs(8));
    let entries = || {
        let names =
            std::fs::read_dir(&cache).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.collect::<Vec<_>>()
    };
    assert!(entries().iter().all(|name| name.starts_with('.')) && !entries().is_empty(), "{:?}", entries());
    fixture::wait_no_process(cache.to_str().unwrap());
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
    assert!(!mounts.contains(cache.to_str().unwrap()));
    let observed = test.run(one.provider.observe()).resources;
    assert!(observed.len() == 1 && observed.values().all(|image| !image.ready), "{observed:?}");
    for path in observed.keys() {
        assert_eq!(test.run(one.provider.remove(path)).unwrap(), RemoveOutcome::Removed);
    }
    assert_eq!(leftovers(&one.cluster, &test.options), Vec::<String>::new());
    test.run(async { tokio::join!(one.ensure_all(0), two.ensure_all(0)) });
    assert!(matches!(entries().as_slice(), [name] if name.len() == 64), "built once: {:?}", entries());
    assert!(test.run(one.provider.observe()).resources.values().all(|resource| resource.ready));
    test.run(one.remove_all(0));
    test.run(two.remove_all(0));
    assert_eq!(entries().len(), 1, "the shared image stays in the cache");
}

fn resources_of_another_cluster_are_not_modified() {
    let test = TestHarness::new();
    let ours = test.fixture(fresh_cluster());
    let theirs = test.fixture(fresh_cluster());
    test.run(theirs.create(1));
    // Put the other cluster's records in this cluster's directory.
    let own = test.options.state_root.join(ours.cluster.as_str());
    std::fs::rename(test.options.state_root.join(theirs.cluster.as_str()), &own).unwrap();
    let machine = path(ResourceKind::Machine, "node-1");
    assert_eq!(test.run(ours.provider.remove(&machine)).unwrap_err().class, FailureClass::NotOwned);
    assert_eq!(
        test.run(ours.provider.ensure(&machine_request(1))).unwrap_err().class,
        FailureClass::NotOwned
    );
    let observed = test.run(ours.provider.observe());
    assert!(
        observed.resources.is_empty() && !observed.unobserved.is_empty(),
        "records of another owner are reported as unobserved: {observed:?}"
    );
    std::fs::rename(&own, test.options.state_root.join(theirs.cluster.as_str())).unwrap();
    theirs.wait_banner(1);
    let network = path(ResourceKind::Network, "main");
    assert_eq!(test.run(theirs.provider.remove(&network)).unwrap_err().class, FailureClass::NotReady);
    test.run(theirs.remove_all(1));
}

fn resource_without_a_record_is_found_and_removed() {
    let test = TestHarness::new();
    let fixture = test.fixture(fresh_cluster());
    test.run(fixture.create(1));
    let range = fixture.address(1);
    let records = test.options.state_root.join(fixture.cluster.as_str());
    // Retry, because the running node keeps writing to its disk during the removal.
    let gone = (0..100).any(|_| std::fs::remove_dir_all(&records).is_ok());
    assert!(gone, "{} cannot be removed", records.display());
    let observed = test.run(fixture.provider.observe()).resources;
    assert_eq!(
        observed.len(),
        2,
        "the bridge and the cgroup reveal the network and the machine: {observed:?}"
    );
    assert!(observed.values().all(|resource| !resource.ready && resource.note.is_some()));
    let machine = path(ResourceKind::Machine, "node-1");
    assert_eq!(test.run(fixture.provider.remove(&machine)).unwrap(), RemoveOutcome::Removed);
    test.run(fixture.create(1));
    assert_eq!(fixture.address(1), range, "the range is found again from the bridge");
    test.run(fixture.remove_all(1));
    assert_eq!(leftovers(&fixture.cluster, &test.options), Vec::<String>::new());
    let other: ClusterId = fresh_cluster();
    assert_eq!(leftovers(&other, &test.options), Vec::<String>::new());
}
