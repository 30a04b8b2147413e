//! Tests key rotation during continuous etcd writes.

use std::time::Duration;

use serde_json::Value;

use super::recover::KeyringCopy;
use super::releases::{assert_no_write_lost, copy_master_key_to_agent, python, start_writing, stop_writing};
use super::with_cleanup;
use crate::world::{APPLY_TIMEOUT, Partition, TestCluster};

const COMMAND_TIMEOUT: Duration = Duration::from_mins(1);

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

pub(super) fn rotate_under_writes(world: &TestCluster) {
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
}

/// Blocks direct access, so that the CLI must reach the agent through a master.
pub(super) fn new_key_opens_a_private_agent(world: &TestCluster) {
    world.partition("agents-1", Partition::Outside);
    let log_in = || world.start(&["node", "ssh", "agents-1", "--", "hostname"]).wait(COMMAND_TIMEOUT);
    let ran = with_cleanup(log_in, || world.heal_partitions());

    assert_eq!((ran.code, ran.stdout.trim()), (0, "agents-1"), "{}", ran.tail());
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
