//! What the ledger takes, refuses, and still knows after a restart.

use std::path::Path;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use castrum_model::manifest::Blob;
use castrum_model::names::Role;
use castrum_model::trust::signing_input;
use ring::rand::SystemRandom;
use ring::signature::{Ed25519KeyPair, KeyPair as _};

use super::*;

struct Cluster {
    dir: tempfile::TempDir,
    key: Ed25519KeyPair,
}

impl Cluster {
    fn new() -> Self {
        let pkcs8 = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).unwrap();
        Self { dir: tempfile::tempdir().unwrap(), key: Ed25519KeyPair::from_pkcs8(pkcs8.as_ref()).unwrap() }
    }

    fn identity(&self) -> Arc<Identity> {
        let ca = rcgen::generate_simple_self_signed(vec!["ca".to_owned()]).unwrap().cert.pem();
        let boot = serde_json::json!({
            "format_version": 1, "cluster": "0123456789ab", "node": "agents-1", "role": "agent", "incarnation": 1,
            "expires": 1, "masters": [], "ca": ca, "agent": null, "api_port": 7443,
            "verify_key": STANDARD.encode(self.key.public_key().as_ref()),
        });
        let state = self.dir.path().join("var/lib/castrum");
        std::fs::create_dir_all(&state).unwrap();
        std::fs::write(state.join("boot.json"), boot.to_string()).unwrap();
        Identity::load(self.dir.path()).unwrap()
    }

    fn path(&self) -> PathBuf {
        self.dir.path().join("var/lib/castrum/ledger.json")
    }

    fn manifest(&self, node: &str, generation: u64, name: &str) -> SignedManifest {
        self.manifest_for((node, None), generation, name)
    }

    fn manifest_for(
        &self,
        (node, machine): (&str, Option<&str>),
        generation: u64,
        name: &str,
    ) -> SignedManifest {
        let manifest = Manifest {
            format_version: 1,
            cluster: "0123456789ab".parse().unwrap(),
            cluster_name: name.parse().unwrap(),
            node: node.parse().unwrap(),
            role: Role::Agent,
            generation,
            content: Digest::of(b""),
            agent: Blob { digest: Digest::of(b"agent"), size: 1 },
            masters: Vec::new(),
            preflight: None,
            incarnation: machine.map(str::to_owned),
            excused: std::collections::BTreeSet::new(),
            probation: None,
            orders: std::collections::BTreeMap::new(),
            recall: std::collections::BTreeMap::new(),
            availability: castrum_model::availability::Availability::Active,
            credentials: None,
            components: Vec::new(),
        }
        .sealed();
        let text = serde_json::to_string(&manifest).unwrap();
        self.sign(SignedManifest {
            node: manifest.node,
            generation,
            content: manifest.content,
            signature: String::new(),
            manifest: text,
        })
    }

    fn sign(&self, signed: SignedManifest) -> SignedManifest {
        let signature = self.key.sign(&signing_input("manifest", signed.manifest.as_bytes()));
        SignedManifest { signature: STANDARD.encode(signature), ..signed }
    }

    /// The same with something in it that this agent does not understand.
    fn later(&self, signed: SignedManifest) -> SignedManifest {
        let manifest = signed.manifest.replacen('{', "{\"tides\":1,", 1);
        self.sign(SignedManifest { manifest, ..signed })
    }
}

fn refused(result: Result<bool, Refusal>) -> String {
    match result {
        Err(Refusal::Unverified(_)) => "unverified".into(),
        Err(Refusal::OtherNode(_)) => "other node".into(),
        Err(Refusal::OtherMachine(_)) => "other machine".into(),
        Err(Refusal::Older { .. }) => "older".into(),
        Err(Refusal::OtherContent(_)) => "other content".into(),
        other => format!("{other:?}"),
    }
}

#[test]
fn generations_only_grow_also_over_a_restart() {
    let cluster = Cluster::new();
    let identity = cluster.identity();
    let mut book = Book::open(&cluster.path(), &identity).unwrap();
    assert!(book.accept(cluster.manifest("agents-1", 2, "demo"), &identity).unwrap());
    for _ in 0..2 {
        assert!(
            !book.accept(cluster.manifest("agents-1", 2, "demo"), &identity).unwrap(),
            "the same is nothing new"
        );
        assert_eq!(refused(book.accept(cluster.manifest("agents-1", 1, "demo"), &identity)), "older");
        assert_eq!(
            refused(book.accept(cluster.manifest("agents-1", 2, "other"), &identity)),
            "other content"
        );
        book = Book::open(&cluster.path(), &identity).unwrap();
    }
    assert!(book.accept(cluster.manifest("agents-1", 3, "other"), &identity).unwrap());
    assert_eq!(book.manifest().unwrap().generation, 3);
}

#[test]
fn what_is_for_another_machine_of_the_name_is_passed_over_and_does_not_bind() {
    let cluster = Cluster::new();
    let identity = cluster.identity();
    let mut book = Book::open(&cluster.path(), &identity).unwrap();
    let offered = |generation, machine| cluster.manifest_for(("agents-1", machine), generation, "demo");
    for machine in ["0", "2", "01", ""] {
        assert_eq!(refused(book.accept(offered(5, Some(machine)), &identity)), "other machine");
    }
    assert!(book.manifest().is_none() && !cluster.path().exists());
    assert!(book.accept(offered(2, Some("1")), &identity).unwrap(), "what is for this one");
    assert!(book.accept(offered(3, None), &identity).unwrap(), "what is for any");
}

#[test]
fn what_a_later_agent_took_up_is_kept_and_binds_this_one() {
    let cluster = Cluster::new();
    let identity = cluster.identity();
    let held = cluster.later(cluster.manifest("agents-1", 5, "demo"));
    let ledger = serde_json::json!({
        "format_version": 1, "manifest": held, "units_loaded": null, "tides": 1,
        "components": { "etcd": { "wave": 1, "applied": null, "started": null, "intent": null, "member": false,
            "settled": null, "moon": "full" } },
    });
    std::fs::write(cluster.path(), ledger.to_string()).unwrap();
    let mut book = Book::open(&cluster.path(), &identity).unwrap();
    assert!(book.manifest().is_none() && book.ledger().components.len() == 1);
    assert_eq!(refused(book.accept(held, &identity)), "unverified", "it is not understood");
    assert_eq!(refused(book.accept(cluster.manifest("agents-1", 4, "demo"), &identity)), "older");
    assert_eq!(refused(book.accept(cluster.manifest("agents-1", 5, "other"), &identity)), "other content");
    assert!(book.accept(cluster.manifest("agents-1", 6, "demo"), &identity).unwrap());
}

#[test]
fn what_is_not_for_this_node_by_this_cluster_is_refused_first() {
    let (cluster, stranger) = (Cluster::new(), Cluster::new());
    let identity = cluster.identity();
    let mut book = Book::open(&cluster.path(), &identity).unwrap();
    assert_eq!(refused(book.accept(stranger.manifest("agents-1", 9, "demo"), &identity)), "unverified");
    assert_eq!(refused(book.accept(cluster.manifest("agents-2", 9, "demo"), &identity)), "other node");
    let mut bent = cluster.manifest("agents-1", 1, "demo");
    bent.generation = 9;
    assert_eq!(refused(book.accept(bent, &identity)), "unverified");
    assert!(book.manifest().is_none() && !cluster.path().exists());
}

#[test]
fn what_is_held_is_signed_anew_and_nothing_else_is_taken_for_it() {
    let (cluster, successor) = (Cluster::new(), Cluster::new());
    let identity = cluster.identity();
    let mut book = Book::open(&cluster.path(), &identity).unwrap();
    book.accept(cluster.manifest("agents-1", 7, "demo"), &identity).unwrap();
    let identity = successor.identity();
    let mut book = Book::open(&cluster.path(), &identity).unwrap();
    assert!(book.manifest().is_none(), "the key before is not trusted any more");
    let resigned = |book: &mut Book, signed| refused(book.resign(signed, &identity).map(|()| true));
    assert_eq!(resigned(&mut book, cluster.manifest("agents-1", 7, "demo")), "unverified");
    assert_eq!(resigned(&mut book, successor.manifest("agents-2", 7, "demo")), "other node");
    assert_eq!(resigned(&mut book, successor.manifest("agents-1", 6, "demo")), "older");
    assert_eq!(resigned(&mut book, successor.manifest("agents-1", 7, "other")), "other content");
    assert_eq!(resigned(&mut book, successor.manifest("agents-1", 8, "demo")), "other content");
    book.resign(successor.manifest("agents-1", 7, "demo"), &identity).unwrap();
    let mut book = Book::open(&cluster.path(), &identity).unwrap();
    assert_eq!(book.manifest().unwrap().generation, 7);
    assert_eq!(refused(book.accept(successor.manifest("agents-1", 6, "demo"), &identity)), "older");
    assert!(book.accept(successor.manifest("agents-1", 8, "other"), &identity).unwrap());
}

#[test]
fn a_ledger_that_cannot_be_written_is_not_changed() {
    let cluster = Cluster::new();
    let identity = cluster.identity();
    let mut book = Book::open(Path::new("/proc/castrum/ledger.json"), &identity).unwrap();
    let accepted = book.accept(cluster.manifest("agents-1", 1, "demo"), &identity);
    assert!(matches!(accepted, Err(Refusal::Ledger(LedgerError::File(_)))), "{accepted:?}");
    assert!(book.manifest().is_none() && book.ledger().manifest.is_none());
}

#[test]
fn a_torn_or_unknown_ledger_is_an_error_and_not_an_empty_one() {
    let cluster = Cluster::new();
    let identity = cluster.identity();
    std::fs::write(cluster.path(), "{\"format_ver").unwrap();
    assert!(matches!(Book::open(&cluster.path(), &identity), Err(LedgerError::Form { .. })));
    let newer = r#"{"format_version":2,"manifest":null,"units_loaded":null,"components":{}}"#;
    std::fs::write(cluster.path(), newer).unwrap();
    assert!(matches!(Book::open(&cluster.path(), &identity), Err(LedgerError::Format { found: 2 })));
}

#[test]
fn an_intended_start_is_told_by_the_invocation() {
    let process = Digest::of(b"new");
    let unit = |state, invocation: Option<&str>| UnitSnapshot {
        state,
        invocation: invocation.map(str::to_owned),
        ..UnitSnapshot::default()
    };
    let started = |before: Option<&str>, now: &UnitSnapshot| {
        let intent = Intent { process: process.clone(), before: before.map(str::to_owned) };
        let mut entry = Entry { intent: Some(intent), ..Entry::default() };
        entry.resolve(now);
        (entry.started.is_some(), entry.intent.is_some())
    };
    assert_eq!(started(None, &unit(UnitState::Inactive, None)), (false, false), "never asked for");
    assert_eq!(started(None, &unit(UnitState::Active, Some("a"))), (true, false));
    assert_eq!(started(Some("a"), &unit(UnitState::Active, Some("a"))), (false, false), "not restarted yet");
    assert_eq!(started(Some("a"), &unit(UnitState::Activating, Some("b"))), (true, false));
    assert_eq!(started(Some("a"), &unit(UnitState::Deactivating, Some("a"))), (false, true), "still to come");
}

mod kept;
mod offers;
