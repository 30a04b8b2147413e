//! Measures artifact distribution and `castrum status` on `local` nodes with slow links. Needs root.
//!
//! The artifact belongs to a component that is enabled in the running cluster. A new component reaches all nodes
//! at once, so canaries and batches add no time.

use std::error::Error;
use std::fs;
use std::io::Write as _;
use std::net::{IpAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use castrum_planner::record::ClusterRecord;
use ring::rand::{SecureRandom as _, SystemRandom};
use serde_json::Value;

use crate::local_cluster::{median, run};

type Outcome<T> = Result<T, Box<dyn Error>>;

/// The number of nodes that download the artifact. The cluster also has one master.
pub const AGENTS: usize = 50;
const ARTIFACT_BYTES: usize = 2 << 20;
const QDISC: [&str; 8] = ["root", "tbf", "rate", "10mbit", "burst", "16kb", "latency", "50ms"];
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const REPEATS: usize = 5;

const STACK: &str = r#"
apiVersion: castrum.stack/v2
name: fleet
version: 1.0.0
description: Distributes one file.
components:
  base:
    category: cluster-management
    description: Gives each node a component to report.
    roles: [master, agent]
    task: task.sh.hbs
    checks: [{name: ready, description: Always passes., every: 60, assert: {exec: ["true"]}}]
  payload:
    category: cluster-management
    description: The file.
    roles: [agent]
    enabledBy: enabled
    settings: {enabled: {description: Whether to install the file., type: boolean, default: false}}
    source: {file: {path: payload, target: payload}}
    task: task.sh.hbs
    checks: [{name: ready, description: Always passes., every: 60, assert: {exec: ["true"]}}]
"#;

/// Wall times in seconds.
#[derive(Debug, Clone, Copy)]
pub struct FleetTimes {
    /// One copy of the artifact over one link, with plain TCP.
    pub one_copy: f64,
    /// From the moment that the master has the artifact until every agent has verified and stored it.
    pub distribution: f64,
    /// The median of `REPEATS` runs of `castrum status`.
    pub status: f64,
}

/// Creates a cluster, limits each node's link to 10 Mbit/s, measures it, and destroys it.
pub fn times(castrum: &Path) -> Outcome<FleetTimes> {
    let dir = tempfile::tempdir()?;
    let measured = measure(castrum, dir.path());
    // The queueing disciplines are deleted with the nodes' links.
    if let Err(error) = run(castrum, dir.path(), &["destroy", "--yes"]) {
        eprintln!("the cluster in `{}` may still exist: {error}", dir.keep().display());
        return measured.and(Err(error));
    }
    measured
}

fn measure(castrum: &Path, dir: &Path) -> Outcome<FleetTimes> {
    let mut artifact = vec![0; ARTIFACT_BYTES];
    SystemRandom::new().fill(&mut artifact).map_err(|_| "failed to generate random data")?;
    fs::create_dir(dir.join("stack"))?;
    fs::write(dir.join("stack/stack.yaml"), STACK)?;
    fs::write(dir.join("stack/task.sh.hbs"), "true\n")?;
    // Stack files are text. The bundle's compression shrinks the text back to the size of the random data.
    fs::write(dir.join("stack/payload"), BASE64.encode(&artifact))?;
    declare(dir, false)?;
    run(castrum, dir, &["apply", "--yes"])?;

    let master = Node::find(dir, "masters-1")?;
    let agents = (1..=AGENTS).map(|number| Node::find(dir, &format!("agents-{number}")));
    let agents = agents.collect::<Outcome<Vec<_>>>()?;
    for node in agents.iter().chain([&master]) {
        node.limit_link(dir)?;
    }
    let one_copy = copy_once(dir, &master, artifact)?;
    let status = (0..REPEATS).map(|_| run(castrum, dir, &["status"])).collect::<Outcome<_>>().map(median)?;

    declare(dir, true)?;
    let distribution = thread::scope(|scope| {
        let apply = scope.spawn(|| run(castrum, dir, &["apply", "--yes"]).map_err(|error| error.to_string()));
        let distribution = watch_distribution(dir, &master, &agents, || apply.is_finished());
        apply.join().map_err(|_| "the thread of `apply` panicked")??;
        distribution
    })?;
    Ok(FleetTimes { one_copy, distribution, status })
}

/// Writes the blueprint. The timeouts allow all nodes to boot at once on a small machine.
fn declare(dir: &Path, with_artifact: bool) -> Outcome<()> {
    let blueprint = format!(
        "apiVersion: castrum/v1\nname: fleet\nsites: {{ here: {{ provider: local }} }}\ngroups:\n  \
         masters: {{ role: master, count: 1 }}\n  agents: {{ role: agent, count: {AGENTS} }}\n\
         timeouts: {{ boot: 15m, ready: 10m }}\n\
         stack: {{ name: ./stack, settings: {{ payload: {{ enabled: {with_artifact} }} }} }}\n"
    );
    Ok(fs::write(dir.join("cluster.yaml"), blueprint)?)
}

/// Polls the nodes' artifact stores while `apply` runs, and returns [`FleetTimes::distribution`].
fn watch_distribution(dir: &Path, master: &Node, agents: &[Node], ended: impl Fn() -> bool) -> Outcome<f64> {
    let wait = |goal: &str, is_reached: &mut dyn FnMut() -> bool| loop {
        let has_ended = ended();
        if is_reached() {
            return Ok(Instant::now());
        }
        if has_ended {
            return Err(format!("`apply` ended before {goal}"));
        }
        thread::sleep(POLL_INTERVAL);
    };
    let mut bundle = None;
    wait("the artifact was pinned", &mut || {
        let components = read_record(dir).map_or_default(|record| record.pins.components);
        let payload = components.into_iter().find(|(name, _)| name.as_str() == "payload");
        bundle = payload.and_then(|(_, pin)| pin.bundle);
        bundle.is_some()
    })?;
    let bundle =
        bundle.filter(|bundle| bundle.size >= ARTIFACT_BYTES as u64).ok_or("the bundle is too small")?;
    let has_bundle = |node: &Node| node.artifact_store().join(bundle.digest.to_string()).exists();
    let start = wait("the master had the artifact", &mut || has_bundle(master))?;
    let end = wait("all agents had the artifact", &mut || agents.iter().all(has_bundle))?;
    Ok((end - start).as_secs_f64())
}

/// Sends `bytes` from the host to `node`, and returns the time in seconds.
fn copy_once(dir: &Path, node: &Node, bytes: Vec<u8>) -> Outcome<f64> {
    // Connecting a UDP socket sends nothing, but selects the host's address on the nodes' bridge.
    let route = std::net::UdpSocket::bind("0.0.0.0:0")?;
    route.connect((node.address, 1))?;
    let listener = TcpListener::bind((route.local_addr()?.ip(), 0))?;
    let address = listener.local_addr()?;
    let sender = thread::spawn(move || listener.accept()?.0.write_all(&bytes));
    let receive = format!("cat </dev/tcp/{}/{} >/dev/null", address.ip(), address.port());
    let seconds = node.run_in_network(dir, &["bash", "-c", &receive])?;
    sender.join().map_err(|_| "the sending thread panicked")??;
    Ok(seconds)
}

fn read_record(dir: &Path) -> Outcome<ClusterRecord> {
    Ok(ClusterRecord::from_text(&fs::read_to_string(dir.join(".castrum/state.json"))?)?)
}

/// A running machine of the `local` provider.
struct Node {
    /// The host's PID of the machine's init process.
    pid: String,
    /// The host's end of the machine's link.
    veth: String,
    address: IpAddr,
}

impl Node {
    fn find(dir: &Path, name: &str) -> Outcome<Self> {
        let cluster = Path::new("/var/lib/castrum/local").join(read_record(dir)?.pins.cluster_id.as_str());
        let field = |file: &str, pointer: &str| -> Outcome<Value> {
            let path = cluster.join("here/machine").join(name).join(file);
            let document: Value = serde_json::from_slice(&fs::read(&path)?)?;
            let value = document.pointer(pointer).cloned();
            Ok(value.ok_or_else(|| format!("`{}` has no `{pointer}`", path.display()))?)
        };
        Ok(Self {
            pid: field("init.json", "/pid")?.to_string(),
            veth: serde_json::from_value(field("record.json", "/details/machine/veth")?)?,
            address: serde_json::from_value(field("record.json", "/details/machine/address")?)?,
        })
    }

    fn artifact_store(&self) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root/var/lib/castrum/artifacts", self.pid))
    }

    /// Limits both directions. A queueing discipline affects only the packets that its end of the link sends.
    fn limit_link(&self, dir: &Path) -> Outcome<()> {
        let limit = |device| [["tc", "qdisc", "replace", "dev", device].as_slice(), &QDISC].concat();
        run(Path::new("/usr/bin/env"), dir, &limit(&self.veth))?;
        self.run_in_network(dir, &limit("eth0")).map(drop)
    }

    /// Runs one of the host's programs in the machine's network namespace, and returns its wall time in seconds.
    fn run_in_network(&self, dir: &Path, command: &[&str]) -> Outcome<f64> {
        let args = [["nsenter", "--net", "--target", &self.pid].as_slice(), command].concat();
        run(Path::new("/usr/bin/env"), dir, &args)
    }
}
