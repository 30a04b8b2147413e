//! Sends request bodies to a master's relay, and runs the manifests that it accepts on a node's state machine.
//!
//! Each line of the input is the name of a request and its JSON. HTTP, TLS and the Ed25519 check are left out: every
//! manifest counts as signed.

#![no_main]

#[path = "../../../node-agent/daemon/src"]
mod daemon {
    pub mod backoff;
    pub mod error;
    pub mod paths;
    pub mod relay;
    pub mod sync;

    pub mod host {
        pub mod files;

        mod accounts {
            pub type OwnerIds = (u32, u32);
        }
    }
}

mod identity {
    use castrum_model::manifest::{ManifestHeader, SignedManifest};

    pub use castrum_model::manifest::HeaderError as ManifestError;

    #[derive(Debug)]
    pub struct Identity {
        pub root: std::path::PathBuf,
    }

    impl Identity {
        pub fn paths(&self) -> crate::paths::Paths {
            crate::paths::Paths::new(&self.root)
        }

        pub fn verify_signature(&self, signed: &SignedManifest) -> Result<ManifestHeader, ManifestError> {
            signed.header()
        }
    }
}

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use castrum_agent_core::{
    Action, Backend, ComponentObservation, NodeFacts, NodeMachine, NodeState, Now, Observation, UnitSnapshot,
    UnitState, apply_to_files,
};
use castrum_fuzz::{mutate_json_lines, paused_runtime, tagged_lines, write_seeds};
use castrum_model::manifest::{Manifest, SignedManifest};
use castrum_model::names::{ClusterId, ComponentName, Digest, NodeName, Timestamp};
use castrum_model::status::{CheckResult, NodeStatus, Verdict};
use castrum_model::trust::{JoinRequest, JoinToken};
use castrum_model::wire::{JoinDecision, ProbeRequest, StateCopy, WatchResponse, parse_relayed_status};
use daemon::relay::Relay;
use daemon::{backoff, error, host, paths, sync};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

const CALLER: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// Enough rounds to install the seeds, and to keep or roll back a change.
const ROUNDS: usize = 16;

libfuzzer_sys::fuzz_target!(init: write_seeds(seeds()), |input: &[u8]| paused_runtime().block_on(run(input)));
libfuzzer_sys::fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    mutate_json_lines(data, size, max_size, seed)
});

async fn run(input: &[u8]) {
    let root = tempfile::tempdir().unwrap();
    let relay = Relay::open(Arc::new(identity::Identity { root: root.path().to_owned() }), 4, 2).unwrap();
    let mut node = Node::new();
    for (request, body) in tagged_lines(input).take(8) {
        match request {
            // After `failing`, the node's checks fail.
            b"manifest" | b"failing" => {
                let Some(signed) = envelope(body) else { continue };
                if relay.publish(&signed).is_ok() {
                    let served = relay.wait_for_manifest(&signed.node, 0, Duration::ZERO).await;
                    assert!(served.is_none_or(|served| served.unwrap().generation == signed.generation));
                }
                node.converge(signed, if request == b"manifest" { Verdict::Ok } else { Verdict::Critical });
            }
            b"status" => {
                if let Ok(status) = parse_relayed_status(body) {
                    drop(relay.record_status(&status, body.to_vec().into(), Some(CALLER)));
                }
            }
            b"join" => {
                let Some(join) = parse::<JoinRequest>(body) else { continue };
                assert!(join.verify(&JoinToken::parse(&"7".repeat(64)).unwrap()).is_err(), "a forged proof");
                drop(relay.join(join, CALLER, Duration::ZERO).await);
            }
            b"joins" => relay.decide(parse::<Vec<JoinDecision>>(body).unwrap_or_default()),
            b"state" => {
                let Some(copy) = parse::<StateCopy>(body) else { continue };
                let before = relay.state_copy().map(|stored| stored.serial);
                relay.store_state_copy(&copy).unwrap();
                assert_eq!(relay.state_copy().map(|stored| stored.serial), before.max(Some(copy.serial)));
            }
            b"probe" => drop(parse::<ProbeRequest>(body)),
            _ => {}
        }
    }
    let response = relay.watch(0, Duration::ZERO).await.unwrap();
    let response: WatchResponse =
        serde_json::from_slice(&response).expect("no caller can break the CLI's watch");
    assert!(response.joins.len() <= 4);
}

/// Parses a body, and checks that the value survives being passed on.
fn parse<T: Serialize + DeserializeOwned + PartialEq + Debug>(body: &[u8]) -> Option<T> {
    let value = serde_json::from_slice(body).ok()?;
    assert_eq!(serde_json::from_slice::<T>(&serde_json::to_vec(&value).unwrap()).unwrap(), value);
    Some(value)
}

fn envelope(manifest: &[u8]) -> Option<SignedManifest> {
    #[derive(serde::Deserialize)]
    struct Copies {
        node: NodeName,
        generation: u64,
        content: Digest,
    }
    let Copies { node, generation, content } = serde_json::from_slice(manifest).ok()?;
    let manifest = String::from_utf8(manifest.to_vec()).ok()?;
    Some(SignedManifest { node, generation, content, manifest, signature: String::new() })
}

#[derive(Debug)]
struct TrustingBackend(NodeName);

impl Backend for TrustingBackend {
    type Envelope = SignedManifest;
    type VerifyError = serde_json::Error;
    type SaveError = !;

    fn node(&self) -> &NodeName {
        &self.0
    }

    fn incarnation(&self) -> String {
        "1".to_owned()
    }

    fn is_trusted(&self, _: &SignedManifest) -> bool {
        true
    }

    fn verify(&self, signed: &SignedManifest) -> serde_json::Result<Arc<Manifest>> {
        serde_json::from_str(&signed.manifest)
    }

    fn save(&mut self, _: &NodeState<SignedManifest>) -> Result<(), !> {
        Ok(())
    }
}

/// A node on which every action succeeds.
struct Node {
    machine: NodeMachine<TrustingBackend>,
    files: NodeFacts,
    units: BTreeMap<ComponentName, UnitSnapshot>,
    status: NodeStatus,
    now: Timestamp,
}

impl Node {
    fn new() -> Self {
        let name: NodeName = "agents-1".parse().unwrap();
        let now = Timestamp(1_000_000);
        Self {
            machine: NodeMachine::new(TrustingBackend(name.clone()), NodeState::default()),
            files: NodeFacts::default(),
            units: BTreeMap::new(),
            status: NodeStatus::initial(ClusterId::from_bytes([7; 6]), name, "1".into(), "boot".into(), now),
            now,
        }
    }

    fn converge(&mut self, signed: SignedManifest, verdict: Verdict) {
        let before = self.machine.generation();
        let accepted = self.machine.accept(signed, self.now);
        assert!(self.machine.generation() >= before, "an older manifest was accepted");
        if !matches!(accepted, Ok(true)) {
            return;
        }
        for _ in 0..ROUNDS {
            self.now = self.now.plus(5_000);
            self.round(verdict);
        }
        // A restarted node agent must read its state, and a master the status.
        parse::<NodeState<SignedManifest>>(&serde_json::to_vec(self.machine.state()).unwrap()).unwrap();
        assert_eq!(parse_relayed_status(&serde_json::to_vec(&self.status).unwrap()).unwrap(), self.status);
    }

    fn round(&mut self, verdict: Verdict) {
        let manifest = Arc::clone(self.machine.manifest().unwrap());
        let result =
            CheckResult { verdict, since: self.now, at: self.now, output: "out".into(), is_leader: false };
        let observe = |name: ComponentName| {
            let inactive = || UnitSnapshot { state: UnitState::Inactive, ..UnitSnapshot::default() };
            let unit = self.units.get(&name).cloned().unwrap_or_else(inactive);
            let checks = manifest.component(&name).into_iter().flat_map(|component| &component.checks);
            let checks = checks.map(|check| (check.name.clone(), result.clone())).collect();
            let workloads = Some(Default::default());
            (name, ComponentObservation { unit, checks, workloads, recount_workload: false })
        };
        let components = self.machine.watched_components().into_iter().map(observe).collect();
        let observation =
            Observation { manifest, files: self.files.clone(), components, reading_logs: false };
        let now = Now { monotonic: self.now, wall: self.now };
        let Ok(Some(round)) = self.machine.reconcile(observation, now) else { return };

        for action in &round.decision.actions {
            if self.machine.begin_action(&round, action) != Ok(true) {
                continue;
            }
            apply_to_files(&round.manifest, &mut self.files, action);
            match action {
                Action::Start { component, .. } | Action::Restart { component, .. } => {
                    let active = UnitSnapshot { state: UnitState::Active, ..UnitSnapshot::default() };
                    self.units.insert(component.clone(), active);
                }
                Action::Stop { component } => drop(self.units.remove(component)),
                _ => {}
            }
            self.machine.finish_action(action, Ok(None), now);
        }
        self.machine.write_status(&round, &mut self.status, self.now);
    }
}

fn seeds() -> Vec<String> {
    let digest = Digest::of(b"");
    let port = json!({ "number": 80, "protocol": "tcp" });
    let blob = json!({ "digest": digest, "size": 1 });
    let served = json!({ "port": port, "component": "base", "from": ["agent"] });
    let component = |name: &str, wave: u32, requires: &[&str], version: u8| {
        json!({
            "name": name, "wave": wave, "requires": requires, "bundle": blob, "account": name,
            "directories": [{ "path": "/data", "owner": name, "mode": 448 }],
            "config": { "version": version.to_string() }, "live_config": { "peers": version.to_string() },
            "unit": "[Service]\nExecReload=x\n", "digest": Digest::of(&[version]),
            "checks": [{ "name": "open", "assert": { "tcp": "a:1" }, "every": 1, "timeout": 1 }],
        })
    };
    let manifest = |generation: u8| {
        let mut top = component("top", 2, &["base"], generation);
        top["availability"] = json!({ "set": "x", "remove": "x" });
        json!({
            "format_version": 1, "cluster": "070707070707", "cluster_name": "demo", "node": "agents-1", "role": "agent",
            "generation": generation, "content": Digest::of(&[generation]), "agent": blob,
            "masters": [{ "name": "masters-1", "address": "10.0.0.1" }],
            "bake": { "ready_timeout": 20, "min_healthy": 5, "drain_timeout": 30, "batch": { "name": "one" } },
            "hooks": { "before": "x", "after": "x", "timeout_seconds": 5 },
            "components": [component("base", 1, &[], 1), top],
        })
    };
    let mut other = manifest(3);
    other["availability"] = json!("drained");
    other["batch_rollback"] = json!({ "top": Digest::of(&[1]) });
    other["preflight"] = json!({ "digest": digest, "requirements": { "ports": [served] } });
    other["member_operations"] = json!({ "base": { "serial": 1, "kind": "add", "node": "masters-2", "address": "10.0.0.2", "script": "x" } });
    other["components"][0]["restore"] = json!({ "id": "a", "snapshot": blob, "script": "x" });
    other["components"][0]["os_update"] = json!(1);

    let mut node = Node::new();
    for (generation, verdict) in [(1, Verdict::Ok), (2, Verdict::Critical)] {
        node.converge(envelope(manifest(generation).to_string().as_bytes()).unwrap(), verdict);
    }
    assert!(node.status.rolled_back.is_some(), "the seeds must reach a rollback: {:#?}", node.status);
    serde_json::from_value::<Manifest>(other.clone()).expect("a valid seed");

    let statement = json!({ "node": "agents-1", "incarnation": 1, "csr": "", "host_keys": ["ssh-ed25519 AAAA"], "nonce": digest });
    let decision =
        json!({ "node": "agents-1", "csr": digest, "response": { "decision": "refused", "reason": "x" } });
    let sessions: [&[(&str, Value)]; 6] = [
        &[("manifest", manifest(1)), ("failing", manifest(2))],
        &[("manifest", manifest(1)), ("manifest", manifest(2)), ("manifest", other.clone())],
        &[("manifest", other)],
        &[("status", json!(node.status)), ("status", json!(Node::new().status))],
        &[("join", json!({ "statement": statement, "proof": digest })), ("joins", json!([decision]))],
        &[
            ("state", json!({ "serial": 1, "text": "x" })),
            ("probe", json!({ "ports": [served], "mtu": 1400 })),
        ],
    ];
    sessions
        .map(|lines| lines.iter().map(|(request, body)| format!("{request} {body}\n")).collect::<String>())
        .to_vec()
}
