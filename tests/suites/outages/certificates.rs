//! Certificates that last minutes are renewed without the CLI, and expire while the cluster is off. No clock is changed.

use std::collections::BTreeSet;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use castrum_tests::{number_from_env, print_uncaptured};
use serde_json::json;

use super::client::Client;
use super::{MASTERS, SETUP, await_healthy, cluster_with_software, database};
use crate::kubernetes::workloads;
use crate::world::{Scenario, TestCluster, ok_if, poll_until, run_scenarios, scenario, teardown};

const LIFETIME: Duration = Duration::from_mins(8);
/// Every certificate from the start expires within one lifetime. A process that still uses one then has this long to fail.
const GRACE: Duration = Duration::from_mins(2);
/// Nodes renew this often, so the API serves a new certificate in each such period of the observation.
const RENEWAL_INTERVAL: Duration = Duration::from_mins(2);
/// Fewer requests cannot show a failure rate of 0.1 %.
const MIN_REQUESTS: usize = 1000;
const API_PORT: u16 = 6443;
const NODE_EXPORTER_PORT: u16 = 19100;

const SCENARIOS: &[Scenario] = &[
    scenario("one lifetime", &lifetime_passes_unnoticed),
    scenario("second apply", &TestCluster::assert_converged),
    scenario("off past the expiry", &cluster_returns_after_the_expiry),
    teardown("destroy", &TestCluster::destroy_ok),
];

#[test]
fn certificates_renew_themselves() {
    let world = cluster_with_software("renewal", json!({ "db": { "chart": "castrum/postgresql" } }));
    world.set("certificates.lifetime", json!(format!("{}m", LIFETIME.as_secs() / 60)));
    run_scenarios("certificates", &world, &[SETUP, SCENARIOS].concat());
}

fn lifetime_passes_unnoticed(world: &TestCluster) {
    let lifetimes = number_from_env("CASTRUM_LIFETIMES").unwrap_or(1);
    let observation = Duration::from_secs(lifetimes * LIFETIME.as_secs()) + GRACE;
    let min_certificates = observation.as_secs() / RENEWAL_INTERVAL.as_secs();

    let containers = app_containers(world);
    let units = invocations(world);
    database::start_writer(world);
    let client = Client::start(world);

    let started = Instant::now();
    let mut served = BTreeSet::new();
    while started.elapsed() < observation {
        served.extend(served_certificate(world, "masters-1", API_PORT));
        sleep(Duration::from_secs(30));
    }
    // The database's writer is the slowest client.
    world.await_kubectl(&["logs", "writer"], |log| log.lines().count() >= MIN_REQUESTS);
    let traffic = client.stop();
    let inserts = database::stop_writer(world);

    traffic.assert_no_write_lost(world);
    assert_eq!(app_containers(world), containers);
    workloads::assert_service_answers(world, "after-renewals");
    await_healthy(world);

    assert!(served.len() as u64 >= min_certificates, "the API served {} certificates", served.len());
    assert_eq!(invocations(world), units);
    for requests in [&traffic.api, &traffic.app, &inserts] {
        assert!(requests.total >= MIN_REQUESTS, "{requests:?}");
        assert!(requests.failures.len() * 1000 <= requests.total, "{:#?}", requests.failures);
    }
}

fn cluster_returns_after_the_expiry(world: &TestCluster) {
    let client = Client::start(world);
    client.await_write();

    // Without these two masters, etcd and the API are down.
    for master in &MASTERS[1..] {
        world.cut_power(master);
    }
    let read = || served_certificate(world, "agents-1", NODE_EXPORTER_PORT);
    let before = poll_until(LIFETIME, "an agent's certificate", read);
    let last = poll_until(LIFETIME / 2, "a renewal without the API", || {
        let current = read()?;
        ok_if(current != before).map(|()| current)
    });
    assert!(is_valid(world, &last));

    for node in world.nodes().iter().filter(|node| !MASTERS[1..].contains(&node.as_str())) {
        world.cut_power(node);
    }
    sleep(LIFETIME + Duration::from_secs(5));
    assert!(!is_valid(world, &last));

    let powered_on = Instant::now();
    for node in world.nodes() {
        world.power_on(node);
    }
    client.await_write();
    poll_until(LIFETIME, "the API and the app to answer", || {
        client.check_since(jiff::Timestamp::now() - Duration::from_secs(5))
    });
    print_uncaptured(format!("the API and the app answered {:.0?} after the power-on", powered_on.elapsed()));

    client.stop().assert_no_write_lost(world);
    await_healthy(world);
    workloads::assert_service_answers(world, "after-expiry");
}

/// Identifies the processes of all units.
fn invocations(world: &TestCluster) -> BTreeSet<String> {
    let mut units = BTreeSet::new();
    for node in world.nodes() {
        let shown = world.exec(node, "systemctl show 'castrum-*.service' --property=Id,InvocationID");
        units.extend(shown.trim().split("\n\n").map(|unit| format!("{node} {unit}")));
    }

    assert!(units.iter().any(|unit| unit.contains("castrum-etcd.service")), "{units:?}");
    units
}

fn app_containers(world: &TestCluster) -> String {
    let ids = world.kubectl_line("get pods --output=jsonpath={..containerID}");
    assert!(ids.contains("containerd://"), "{ids}");
    ids
}

/// The certificate that a new connection gets, in PEM.
pub(crate) fn served_certificate(world: &TestCluster, node: &str, port: u16) -> Result<String, String> {
    let script = format!(
        "timeout 10 openssl s_client -connect {}:{port} </dev/null | openssl x509",
        world.address(node)
    );
    let ran = Command::new("sh").args(["-c", &script]).output().expect("`sh` starts");

    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if ran.status.success() { Ok(text(&ran.stdout)) } else { Err(text(&ran.stderr)) }
}

pub(crate) fn is_valid(world: &TestCluster, pem: &str) -> bool {
    world.write("served.crt", pem);
    let mut openssl = Command::new("openssl");
    openssl.args(["x509", "-checkend", "0", "-in"]).arg(world.dir().join("served.crt"));
    openssl.output().expect("`openssl` starts").status.success()
}
