//! Keys of a running cluster: rotated while the store is written to, and brought back after certificates have ended.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use castrum_engine::keyring::{EnrolError, NodeIdentity};
use castrum_model::names::Role;
use ring::rand::SystemRandom;
use serde_json::Value;

use crate::expired_certificates::certificates_last;
use crate::recover::Lost;
use crate::releases::{READER, lend_master_key, python, start_writing, stop_writing};
use crate::world::{APPLY, Cut, World};

const GROUPS: &[(&str, &str, u32)] = &[("masters", "master", 3), ("agents", "agent", 1)];
const LOOK: Duration = Duration::from_mins(1);
/// What reads the node's certificate when it starts.
const READING: &str = "castrum-etcd castrum-prometheus castrum-router castrum-node-exporter";

/// Asks the store with the certificate that a master had before: whether it is let in.
const WITH_THE_OLD: &str = r#"
import ssl, sys, urllib.request
context = ssl.create_default_context(cafile="/var/lib/castrum/pki/ca.crt")
context.load_cert_chain("/run/old.pem")
try:
    urllib.request.urlopen("https://%s:2379/health" % sys.argv[1], timeout=5, context=context).read()
    print("let in")
except OSError as error:
    print("refused: %s" % error)
"#;

#[test]
fn keys_are_rotated_under_writes_and_nodes_come_back_after_their_certificates_have_ended() {
    let world = World::new("keys", GROUPS, "rollout: { minReady: 1s }\n");
    eprintln!("made in {:?}", world.apply_well().took);
    certificates_last(&world);
    let old = Lost::aside(&world);
    lend_master_key(&world, "/run/old.pem");
    let masters = start_writing(&world);
    let rotated = world.start(&["keys", "rotate", "--yes"]).wait(APPLY);
    assert_eq!(rotated.code, 0, "{}", rotated.tail());
    let (written, gap) = stop_writing(&world);
    eprintln!("rotated in {:?}; {written} writes, none for {gap} ms at the longest", rotated.took);
    every_write_is_there(&world, &masters, written);
    old.is_refused(&world);
    assert!(Lost::aside(&world).logs_in(&world, "masters-2"), "the new keyring logs in");
    let asked = python(&world, WITH_THE_OLD, &masters[0]);
    assert!(asked.contains("refused"), "the store lets in who shows the old CA's certificate: {asked}");
    the_list_shows_the_new_ones(&world);
    world.apply_well();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "there was something left to do");

    let_certificates_end(&world);
    let looked = world.start(&["status"]).wait(LOOK);
    assert!(
        looked.stdout.contains("agents-1: the certificate for") && looked.stdout.contains("has ended"),
        "{}",
        looked.tail()
    );
    assert!(world.statuses().is_empty(), "a node is heard by a certificate that has ended");
    // A private agent is reached from here through a master only.
    world.cut("agents-1", Cut::Outside);
    let back = world.apply_well();
    let logged_in = world.start(&["node", "ssh", "agents-1", "--", "hostname"]).wait(LOOK);
    assert_eq!((logged_in.code, logged_in.stdout.trim()), (0, "agents-1"), "{}", logged_in.tail());
    world.heal();
    eprintln!("back after their certificates had ended in {:?}", back.took);
    every_write_is_there(&world, &masters, written);
    world.apply_well();
    assert_eq!(world.journal().last_steps(), Vec::<String>::new(), "there was something left to do");
    world.destroy_well();
}

fn every_write_is_there(world: &World, masters: &[String], written: u64) {
    for master in masters {
        let found: u64 = python(world, READER, master).trim().parse().expect("a number");
        assert!(written > 10 && found >= written, "{found} of {written} keys by {master}");
    }
}

fn the_list_shows_the_new_ones(world: &World) {
    let listed = world.start(&["keys", "--output", "json"]).wait(LOOK);
    assert_eq!(listed.code, 0, "{}", listed.tail());
    let listed: Value = serde_json::from_str(&listed.stdout).expect("json");
    assert_eq!(
        (&listed["stage"], listed["authorities"].as_array().map(Vec::len)),
        (&"steady".into(), Some(1))
    );
    assert_eq!(listed["authorities"][0]["certificates"], 4);
    let nodes = listed["nodes"].as_array().expect("nodes");
    assert!(nodes.iter().all(|node| node["shows"] == "this one"), "{nodes:#?}");
}

/// Lets every node show a certificate that ended a year ago, and everything that reads it be started with that.
fn let_certificates_end(world: &World) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs();
    let keyring = world.keyring();
    for node in world.nodes() {
        let role = if node.starts_with("masters-") { Role::Master } else { Role::Agent };
        let identity =
            NodeIdentity { node: node.parse().expect("a name"), role, addresses: vec![world.address(node)] };
        let rng = SystemRandom::new();
        let ended = keyring.update(|keyring| {
            keyring.renew(&identity, now - 2 * 365 * 24 * 3600, &rng).map(|issued| issued.pem)
        });
        let ended = ended.map_err(|error: EnrolError| error.to_string()).expect("a certificate");
        world.on(node, &format!("sudo tee /var/lib/castrum/pki/node.crt >/dev/null <<'END'\n{ended}END"));
    }
    for node in world.nodes() {
        world.on(node, &format!("sudo systemctl restart --no-block castrum-agent; sudo systemctl try-restart --no-block {READING}; true"));
    }
}
