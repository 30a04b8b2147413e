//! Tests key rotation during continuous etcd writes, and recovery after node certificates have expired.

use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use castrum_model::names::Role;
use castrum_state::keyring::{EnrollError, KeyringFile, NodeIdentity};
use ring::rand::SystemRandom;
use serde_json::Value;

use super::recover::KeyringCopy;
use super::releases::{assert_no_write_lost, copy_master_key_to_agent, python, start_writing, stop_writing};
use super::with_cleanup;
use crate::world::{APPLY_TIMEOUT, Partition, TestCluster};

const COMMAND_TIMEOUT: Duration = Duration::from_mins(1);
/// The units that read the node's certificate at startup, in the example stack and in Kubernetes.
const CERTIFICATE_READERS: &str = "castrum-etcd castrum-admin-router";

/// Queries etcd with a master's old certificate and prints whether etcd accepts it.
const QUERY_WITH_OLD_CERTIFICATE: &str = r#"
import ssl, sys, urllib.request
context = ssl.create_default_context(cafile="/var/lib/castrum/pki/ca.crt")
context.load_cert_chain("/run/old.pem")
try:
    urllib.request.urlopen("https://%s:2379/health" % sys.argv[1], timeout=5, context=context).read()
    print("accepted")
except OSError as error:
    print("refused: %s" % error)
"#;

/// Returns the number of acknowledged writes.
pub(super) fn rotate_under_writes(world: &TestCluster) -> u64 {
    let old = KeyringCopy::capture(world);
    copy_master_key_to_agent(world, "/run/old.pem");

    let masters = start_writing(world);
    let rotated = world.start(&["keys", "rotate", "--yes"]).wait(APPLY_TIMEOUT);
    assert_eq!(rotated.code, 0, "{}", rotated.tail());
    let (written, gap) = stop_writing(world);
    eprintln!("rotated in {:?}; {written} writes, longest gap {gap} ms", rotated.took);
    assert_no_write_lost(world, written);

    old.assert_rejected(world);
    assert!(KeyringCopy::capture(world).logs_in(world, "masters-2"), "SSH should accept the new keyring");
    let response = python(world, QUERY_WITH_OLD_CERTIFICATE, &masters[0]);
    assert!(response.contains("refused"), "etcd accepts a certificate from the old CA: {response}");
    world.assert_converged();
    written
}

pub(super) fn renewal_loses_no_write(world: &TestCluster, written: u64) {
    assert_expired_certificates_are_renewed(world);
    assert_no_write_lost(world, written);
    world.assert_converged();
}

/// Lets the certificates of all nodes expire. `status` must say so, and `apply` must renew them.
pub(crate) fn assert_expired_certificates_are_renewed(world: &TestCluster) {
    expire_node_certificates(world);
    let status = world.start(&["status"]).wait(COMMAND_TIMEOUT);
    assert!(
        status.stdout.contains("the node certificate of agents-1") && status.stdout.contains("has expired"),
        "{}",
        status.tail()
    );
    assert!(world.statuses().is_empty(), "a heartbeat with an expired certificate was accepted");
    // Blocks direct access, so that the CLI must reach the private agent through a master.
    world.partition("agents-1", Partition::Outside);
    let renew = || {
        let renewal = world.apply_ok();
        let logged_in = world.start(&["node", "ssh", "agents-1", "--", "hostname"]).wait(COMMAND_TIMEOUT);
        assert_eq!((logged_in.code, logged_in.stdout.trim()), (0, "agents-1"), "{}", logged_in.tail());
        renewal
    };
    let renewal = with_cleanup(renew, || world.heal_partitions());
    eprintln!("renewed the expired certificates in {:?}", renewal.took);
}

pub(super) fn assert_key_list_shows_new_ca(world: &TestCluster) {
    let listed = world.start(&["keys", "list", "--output", "json"]).wait(COMMAND_TIMEOUT);
    assert_eq!(listed.code, 0, "{}", listed.tail());
    let listed: Value = serde_json::from_str(&listed.stdout).expect("json");
    assert_eq!(
        (&listed["stage"], listed["authorities"].as_array().map(Vec::len)),
        (&"steady".into(), Some(1))
    );
    assert_eq!(listed["authorities"][0]["certificates"], 4);
    let nodes = listed["nodes"].as_array().expect("nodes");
    assert!(nodes.iter().all(|node| node["in_use"] == "current"), "{nodes:#?}");
}

/// Replaces the node's certificate with one as version 0.1.0 issued it, `age_days` ago. The node reads it when its agent restarts.
pub(crate) fn backdate_certificate(world: &TestCluster, node: &str, age_days: u64) {
    let issued = issue_old_certificate(&world.keyring(), node, world.address(node), age_days);
    world.ssh(node, &format!("sudo tee /var/lib/castrum/pki/node.crt >/dev/null <<'END'\n{issued}END"));
}

pub(super) fn issue_old_certificate(
    file: &KeyringFile,
    node: &str,
    address: IpAddr,
    age_days: u64,
) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs();
    let role = if node.starts_with("masters-") { Role::Master } else { Role::Agent };
    let identity = NodeIdentity { node: node.parse().expect("a valid name"), role, addresses: vec![address] };
    let rng = SystemRandom::new();
    let issued = file.update(|keyring| {
        keyring.renew(&identity, 365 * 24 * 3600, now - age_days * 24 * 3600, &rng).map(|issued| issued.pem)
    });
    issued.map_err(|error: EnrollError| error.to_string()).expect("a certificate")
}

/// Installs a certificate that expired a year ago on every node, and restarts the units that read it.
fn expire_node_certificates(world: &TestCluster) {
    for node in world.nodes() {
        backdate_certificate(world, node, 2 * 365);
    }
    for node in world.nodes() {
        world.ssh(node, &format!("sudo systemctl restart --no-block castrum-agent; sudo systemctl try-restart --no-block {CERTIFICATE_READERS}; true"));
    }
}
