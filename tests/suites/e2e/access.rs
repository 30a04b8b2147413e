//! Which ports and API routes accept an agent's certificate and an admin certificate, on real nodes.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use castrum_model::boot::{BOOT_FILE, BootConfig};
use castrum_model::names::Role;
use castrum_model::network::AGENT_PORT;
use castrum_model::trust::{node_dns, role_dns};
use serde_json::{Value, json};

use crate::world::{RunningProcess, TestCluster, poll_until};

const LIMIT: Duration = Duration::from_mins(3);
const SSH: u16 = 22;
const WEB: u16 = 80;
const ETCD: u16 = 2379;
const ROUTER: u16 = 8443;
const EXPORTER: u16 = 19100;

/// Tries every listening port of every node, and the node agent's routes, with a public agent's keys from its
/// network namespace.
pub fn assert_agent_key_opens_only_its_own_api(world: &TestCluster) {
    let nodes = Node::all(world);
    let master = first(&nodes, Role::Master);
    let agent = first(&nodes, Role::PublicAgent);
    let ports = listening_ports(world, &nodes);
    let client = agent.client("node.crt", "node.key");
    assert_accepted_only(&client, &ports, |request| request.port == AGENT_PORT);
    // As a control, the same requests succeed with a master's key.
    assert_accepted_only(&master.client("node.crt", "node.key"), &ports, |_| true);

    let statuses = world.statuses();
    let mut forbidden = Vec::new();
    for node in &nodes {
        let calls = [
            "GET /v1/watch?wait=0",
            "GET /v1/self",
            "GET /v1/host-keys",
            "PUT /v1/manifests",
            "PUT /v1/joins",
        ];
        forbidden.extend(calls.map(|call| node.request(AGENT_PORT, call)));
        forbidden.push(master.request(AGENT_PORT, &format!("PUT /v1/leave/{}", node.name)));
        if node.name != agent.name {
            let calls = ["GET /v1/manifest", "PUT /v1/availability/web"];
            forbidden.extend(calls.map(|call| master.request(AGENT_PORT, &format!("{call}/{}", node.name))));
            let body = serde_json::to_string(&statuses[&node.name].status).expect("JSON");
            forbidden.push(Request { body, ..master.request(AGENT_PORT, "PUT /v1/status") });
        }
    }
    assert_outcome(&client, &forbidden, "403");
    let own = [format!("GET /v1/manifest/{}", agent.name)];
    assert_outcome(&client, &own.map(|call| master.request(AGENT_PORT, &call)), "200");
    assert_cannot_serve_as(agent, master);
}

/// Issues an admin certificate, and uses it on a Kubernetes master's router and its other ports with mutual TLS.
pub fn assert_admin_certificate_opens_the_router(world: &TestCluster) {
    let issue = |args: &[&str]| {
        let ran = world.start(&[&["keys", "admin-cert", "--user", "alice"], args].concat()).wait(LIMIT);
        assert_eq!(ran.code, 0, "{}", ran.tail());
        ran
    };
    let client = |dir: &str| {
        let dir = world.dir().join(dir);
        Client { certificate: dir.join("admin.crt"), key: dir.join("admin.key"), namespace: None }
    };
    issue(&["--out", "expired", "--ttl", "1s"]);
    let ran = issue(&["--out", "admin"]);
    let line = ran.stderr.lines().find(|line| line.trim().starts_with("curl ")).expect("a curl command");
    let mut curl = Command::new("sh");
    curl.args(["-c", line]).current_dir(world.dir()).env("no_proxy", "*");
    let health = RunningProcess::start(curl, world.dir()).wait(LIMIT);
    assert!(health.stdout.contains(r#""status":"ok""#), "{line}\n{}", health.tail());

    let nodes = Node::all(world);
    let admin = client("admin");
    assert_eq!(fs::metadata(&admin.key).expect("the key").mode() & 0o777, 0o600);
    let master = first(&nodes, Role::Master);
    let ports = [AGENT_PORT, ETCD, EXPORTER, ROUTER].map(|port| master.request(port, "GET /"));
    assert_accepted_only(&admin, &ports, |request| request.port == ROUTER);
    let calls = ["GET /health", "GET /alertmanager/api/v2/alerts", "GET /prometheus/api/v1/query?query=up"];
    assert_outcome(&admin, &calls.map(|call| master.request(ROUTER, call)), "200");
    poll_until(LIMIT, "the router to reject an expired certificate", || {
        let outcomes = client("expired").send(&[master.request(ROUTER, "GET /health")]);
        if outcomes == ["rejected"] { Ok(()) } else { Err(outcomes.concat()) }
    });
}

/// Asserts that the TLS ports selected by `accepts` accept the client's certificate, and that all others
/// reject it.
#[track_caller]
fn assert_accepted_only(client: &Client, ports: &[Request<'_>], accepts: impl Fn(&Request<'_>) -> bool) {
    let outcomes = client.send(ports);
    let unexpected = ports.iter().zip(&outcomes).filter(|(request, outcome)| {
        if request.loopback_only {
            *outcome != "closed"
        } else if [SSH, WEB].contains(&request.port) {
            *outcome != "plain"
        } else if accepts(request) {
            outcome.parse::<u16>().is_err()
        } else {
            *outcome != "rejected"
        }
    });
    let unexpected: Vec<_> = unexpected
        .map(|(request, outcome)| format!("{}:{}: {outcome}", request.node.name, request.port))
        .collect();
    assert!(unexpected.is_empty(), "with {}: {unexpected:#?}", client.certificate.display());
}

#[track_caller]
fn assert_outcome(client: &Client, requests: &[Request<'_>], expected: &str) {
    for (request, outcome) in requests.iter().zip(client.send(requests)) {
        assert_eq!(outcome, expected, "{} on {}", request.call, request.node.name);
    }
}

/// Asserts that the agent node cannot impersonate a master: a client that expects the master's name, role or
/// address rejects the agent's certificate.
fn assert_cannot_serve_as(agent: &Node, master: &Node) {
    let identities = [
        ("-verify_hostname", node_dns(&master.name.parse().expect("a valid name"))),
        ("-verify_hostname", role_dns(Role::Master)),
        ("-verify_ip", master.address.to_string()),
    ];
    for (option, identity) in identities {
        let is_valid = |node: &Node| {
            let mut verify = Command::new("openssl");
            verify.args(["verify", "-purpose", "sslserver", option, &identity, "-CAfile"]);
            verify.arg(master.pki("ca.crt")).arg(node.pki("node.crt"));
            verify.output().expect("`openssl` starts").status.success()
        };
        assert!(is_valid(master) && !is_valid(agent), "{identity}");
    }
}

/// One request for each TCP port that a node listens on. No certificate applies to UDP, so nothing may
/// listen there.
fn listening_ports<'a>(world: &TestCluster, nodes: &'a [Node]) -> Vec<Request<'a>> {
    let mut requests = Vec::new();
    for node in nodes {
        let mut all = BTreeSet::new();
        let mut exposed = BTreeSet::new();
        for line in world.exec(&node.name, "ss --no-header --listening --numeric --tcp --udp").lines() {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let (address, port) = fields[4].rsplit_once(':').expect("a local address");
            let port: u16 = port.parse().expect("a port");
            let loopback = address.starts_with("127.") || address == "[::1]";
            if fields[0] == "udp" {
                assert!(loopback, "{}: {line}", node.name);
            } else {
                all.insert(port);
                exposed.extend((!loopback).then_some(port));
            }
        }
        let least: &[u16] = if node.role == Role::Master { &[AGENT_PORT, ETCD] } else { &[AGENT_PORT] };
        assert!(least.iter().all(|port| exposed.contains(port)), "{} listens on {exposed:?}", node.name);
        let request =
            |port| Request { loopback_only: !exposed.contains(&port), ..node.request(port, "GET /") };
        requests.extend(all.into_iter().map(request));
    }
    requests
}

fn first(nodes: &[Node], role: Role) -> &Node {
    nodes.iter().find(|node| node.role == role).unwrap_or_else(|| panic!("the cluster has no {role}"))
}

struct Node {
    name: String,
    role: Role,
    address: IpAddr,
    /// `/proc/PID/root` of the node's init process.
    root: PathBuf,
}

impl Node {
    fn all(world: &TestCluster) -> Vec<Self> {
        let nodes = world.machines().into_iter().map(|(name, (address, _))| {
            let boot = world.exec(&name, &format!("cat {BOOT_FILE}"));
            let boot: BootConfig = serde_json::from_str(&boot).expect("a boot config");
            Self { role: boot.role, address, root: world.root(&name), name }
        });
        nodes.collect()
    }

    fn pki(&self, file: &str) -> PathBuf {
        self.root.join("var/lib/castrum/pki").join(file)
    }

    fn client(&self, certificate: &str, key: &str) -> Client {
        let namespace = Some(self.root.with_file_name("ns/net"));
        Client { certificate: self.pki(certificate), key: self.pki(key), namespace }
    }

    fn request(&self, port: u16, call: &str) -> Request<'_> {
        Request { node: self, port, loopback_only: false, call: call.to_owned(), body: String::new() }
    }
}

struct Request<'a> {
    node: &'a Node,
    port: u16,
    /// Whether the port is bound to a loopback address only.
    loopback_only: bool,
    /// Method and path.
    call: String,
    body: String,
}

struct Client {
    certificate: PathBuf,
    key: PathBuf,
    /// The network namespace to connect from; `None` for the host's.
    namespace: Option<PathBuf>,
}

impl Client {
    /// Returns the outcome of each request, as `access.py` defines it.
    fn send(&self, requests: &[Request<'_>]) -> Vec<String> {
        let requests: Value = requests
            .iter()
            .map(|r| json!({ "address": r.node.address, "port": r.port, "call": r.call, "body": r.body }))
            .collect();
        let namespace = self.namespace.as_deref().unwrap_or(Path::new("/proc/self/ns/net"));
        let mut python = Command::new("nsenter");
        python.arg(format!("--net={}", namespace.display())).args([
            "python3",
            "-c",
            include_str!("access.py"),
        ]);
        let ran = python.args([&self.certificate, &self.key]).arg(requests.to_string()).output();
        let ran = ran.expect("`nsenter` starts");
        serde_json::from_slice(&ran.stdout)
            .unwrap_or_else(|_| panic!("{}", String::from_utf8_lossy(&ran.stderr)))
    }
}
