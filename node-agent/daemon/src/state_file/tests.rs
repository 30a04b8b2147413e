//! Which signed manifests a node accepts, and what it reads back from its state file after a restart.

use std::assert_matches;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use castrum_agent_core::Rejection;
use castrum_model::manifest::Blob;
use castrum_model::names::{Digest, Role, Timestamp};
use castrum_model::trust::signing_input;
use ring::rand::SystemRandom;
use ring::signature::{Ed25519KeyPair, KeyPair as _};

use super::*;

const NOW: Timestamp = Timestamp(0);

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
        self.dir.path().join("var/lib/castrum/state.json")
    }

    fn manifest(&self, node: &str, generation: u64, name: &str) -> SignedManifest {
        self.manifest_for(node, None, generation, name)
    }

    fn manifest_for(&self, node: &str, machine: Option<&str>, generation: u64, name: &str) -> SignedManifest {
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
            failed_peers: std::collections::BTreeSet::new(),
            authorized_keys: Vec::new(),
            certificate_lifetime: None,
            other_agents: Vec::new(),
            hooks: None,
            bake: None,
            member_operations: std::collections::BTreeMap::new(),
            batch_rollback: std::collections::BTreeMap::new(),
            prefetch: std::collections::BTreeMap::new(),
            availability: castrum_model::availability::Availability::Active,
            credentials: None,
            components: Vec::new(),
        }
        .with_digest();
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

    /// Adds a field that this agent does not know, and signs the manifest again.
    fn with_unknown_field(&self, signed: SignedManifest) -> SignedManifest {
        let manifest = signed.manifest.replacen('{', "{\"tides\":1,", 1);
        self.sign(SignedManifest { manifest, ..signed })
    }
}

fn rejection_kind(result: Result<bool, Rejection<StateFile>>) -> String {
    match result {
        Err(Rejection::Unverified(_)) => "unverified".into(),
        Err(Rejection::OtherNode(_)) => "other node".into(),
        Err(Rejection::OtherMachine(_)) => "other machine".into(),
        Err(Rejection::Older { .. }) => "older".into(),
        Err(Rejection::OtherContent(_)) => "other content".into(),
        other => format!("{other:?}"),
    }
}

#[test]
fn older_generations_are_rejected_even_after_a_restart() {
    let cluster = Cluster::new();
    let identity = cluster.identity();
    let mut machine = StateFile::open(&cluster.path(), &identity).unwrap();
    assert!(machine.accept(cluster.manifest("agents-1", 2, "demo"), NOW).unwrap());
    for _ in 0..2 {
        assert!(
            !machine.accept(cluster.manifest("agents-1", 2, "demo"), NOW).unwrap(),
            "a repeated manifest is not reported as new"
        );
        assert_eq!(rejection_kind(machine.accept(cluster.manifest("agents-1", 1, "demo"), NOW)), "older");
        assert_eq!(
            rejection_kind(machine.accept(cluster.manifest("agents-1", 2, "other"), NOW)),
            "other content"
        );
        machine = StateFile::open(&cluster.path(), &identity).unwrap();
    }
    assert!(machine.accept(cluster.manifest("agents-1", 3, "other"), NOW).unwrap());
    assert_eq!(machine.manifest().unwrap().generation, 3);
}

#[test]
fn manifest_for_another_machine_with_the_same_node_name_is_ignored() {
    let cluster = Cluster::new();
    let identity = cluster.identity();
    let mut machine = StateFile::open(&cluster.path(), &identity).unwrap();
    let offered = |generation, incarnation| cluster.manifest_for("agents-1", incarnation, generation, "demo");
    for incarnation in ["0", "2", "01", ""] {
        assert_eq!(rejection_kind(machine.accept(offered(5, Some(incarnation)), NOW)), "other machine");
    }
    assert!(machine.manifest().is_none() && !cluster.path().exists());
    assert!(
        machine.accept(offered(2, Some("1")), NOW).unwrap(),
        "a manifest for this incarnation is accepted"
    );
    assert!(machine.accept(offered(3, None), NOW).unwrap(), "a manifest for any incarnation is accepted");
}

#[test]
fn manifest_stored_by_a_newer_agent_still_blocks_older_generations() {
    let cluster = Cluster::new();
    let identity = cluster.identity();
    let stored = cluster.with_unknown_field(cluster.manifest("agents-1", 5, "demo"));
    let state = serde_json::json!({
        "format_version": 1, "manifest": stored, "units_loaded": null, "tides": 1,
        "components": { "etcd": { "wave": 1, "applied": null, "started": null, "intent": null, "member": false,
            "healthy_with": null, "moon": "full" } },
    });
    std::fs::write(cluster.path(), state.to_string()).unwrap();
    let mut machine = StateFile::open(&cluster.path(), &identity).unwrap();
    assert!(machine.manifest().is_none() && machine.state().components.len() == 1);
    assert_eq!(
        rejection_kind(machine.accept(stored, NOW)),
        "unverified",
        "the manifest has an unknown field"
    );
    assert_eq!(rejection_kind(machine.accept(cluster.manifest("agents-1", 4, "demo"), NOW)), "older");
    assert_eq!(
        rejection_kind(machine.accept(cluster.manifest("agents-1", 5, "other"), NOW)),
        "other content"
    );
    assert!(machine.accept(cluster.manifest("agents-1", 6, "demo"), NOW).unwrap());
}

#[test]
fn foreign_and_tampered_manifests_are_rejected() {
    let cluster = Cluster::new();
    let foreign = Cluster::new();
    let identity = cluster.identity();
    let mut machine = StateFile::open(&cluster.path(), &identity).unwrap();
    assert_eq!(rejection_kind(machine.accept(foreign.manifest("agents-1", 9, "demo"), NOW)), "unverified");
    assert_eq!(rejection_kind(machine.accept(cluster.manifest("agents-2", 9, "demo"), NOW)), "other node");
    let mut tampered = cluster.manifest("agents-1", 1, "demo");
    tampered.generation = 9;
    assert_eq!(rejection_kind(machine.accept(tampered, NOW)), "unverified");
    assert!(machine.manifest().is_none() && !cluster.path().exists());
}

#[test]
fn only_the_stored_manifest_can_be_re_signed() {
    let cluster = Cluster::new();
    let recovered = Cluster::new();
    let identity = cluster.identity();
    let mut machine = StateFile::open(&cluster.path(), &identity).unwrap();
    machine.accept(cluster.manifest("agents-1", 7, "demo"), NOW).unwrap();
    let identity = recovered.identity();
    let mut machine = StateFile::open(&cluster.path(), &identity).unwrap();
    assert!(machine.manifest().is_none(), "the old key is no longer trusted");
    let resigned = |machine: &mut NodeMachine<StateFile>, signed| {
        rejection_kind(machine.replace_signature(signed).map(|()| true))
    };
    assert_eq!(resigned(&mut machine, cluster.manifest("agents-1", 7, "demo")), "unverified");
    assert_eq!(resigned(&mut machine, recovered.manifest("agents-2", 7, "demo")), "other node");
    assert_eq!(resigned(&mut machine, recovered.manifest("agents-1", 6, "demo")), "older");
    assert_eq!(resigned(&mut machine, recovered.manifest("agents-1", 7, "other")), "other content");
    assert_eq!(resigned(&mut machine, recovered.manifest("agents-1", 8, "demo")), "other content");
    machine.replace_signature(recovered.manifest("agents-1", 7, "demo")).unwrap();
    let mut machine = StateFile::open(&cluster.path(), &identity).unwrap();
    assert_eq!(machine.manifest().unwrap().generation, 7);
    assert_eq!(rejection_kind(machine.accept(recovered.manifest("agents-1", 6, "demo"), NOW)), "older");
    assert!(machine.accept(recovered.manifest("agents-1", 8, "other"), NOW).unwrap());
}

#[test]
fn failed_save_leaves_the_state_unchanged() {
    let cluster = Cluster::new();
    let identity = cluster.identity();
    let mut machine = StateFile::open(Path::new("/proc/castrum/state.json"), &identity).unwrap();
    let accepted = machine.accept(cluster.manifest("agents-1", 1, "demo"), NOW);
    assert_matches!(accepted, Err(Rejection::Save(StateFileError::File(_))));
    assert!(machine.manifest().is_none() && machine.state().manifest.is_none());
}

#[test]
fn corrupt_or_newer_state_file_is_an_error() {
    let cluster = Cluster::new();
    let identity = cluster.identity();
    std::fs::write(cluster.path(), "{\"format_ver").unwrap();
    assert!(matches!(StateFile::open(&cluster.path(), &identity), Err(StateFileError::Parse { .. })));
    let newer = r#"{"format_version":2,"manifest":null,"units_loaded":null,"components":{}}"#;
    std::fs::write(cluster.path(), newer).unwrap();
    assert!(matches!(StateFile::open(&cluster.path(), &identity), Err(StateFileError::Format { found: 2 })));
}
