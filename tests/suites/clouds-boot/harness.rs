//! An emulated cloud whose instances are real nodes, and whose network rules apply to their packets.
//!
//! ```text
//!   namespace "internet"          namespace "cloud"                 this machine
//!   the test and the CLI ───────▶ NAT, firewall, HAProxy ◀───────── enforcer.py ──▶ emulator
//!                                   └──▶ one `local` node per instance
//! ```
//!
//! Neither namespace has a route out. The enforcer relays the emulator's loopback ports into the first one.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::net::Ipv4Addr;
use std::os::fd::AsFd as _;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use castrum_provider::NetworkSpec;
use castrum_tests::cloud::{Account, Cloud, Instance, Inventory};
use castrum_tests::print_uncaptured;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::world::{ExistingHosts, TestCluster};

/// The source address of the test and of the CLI. It is in the `admin` range of every emulator's site.
pub const ADMIN_ADDRESS: &str = "100.64.113.10";
/// A second address of the test, outside that range.
pub const NON_ADMIN_ADDRESS: &str = "100.64.200.10";
/// A range on the emulated internet that is routed to the cloud's network, as through a VPN.
pub const PEERED_RANGE: &str = "10.77.0.0/24";
const ENFORCER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/emulators/clouds/network/enforcer.py");

/// An account for one cluster. Its instances boot, whichever program creates them.
///
/// While this value exists, the thread that created it is on the emulated internet, and so are the threads and processes
/// that this thread starts.
pub struct BootedCloud {
    /// The project, with the cloud's example blueprint as JSON. Use [`Self::exec`] instead of its methods for `local` nodes.
    pub world: TestCluster,
    pub account: Account,
    runtime: Runtime,
    /// The nodes of the instances, under their node names.
    pub hosts: ExistingHosts,
    enforcer: Child,
    node_thread: Option<JoinHandle<()>>,
    host_namespace: File,
    namespaces: Namespaces,
}

/// The enforcer's first line of output.
#[derive(Deserialize)]
struct Namespaces {
    internet: PathBuf,
    cloud: PathBuf,
}

/// Each further line: the instances whose rules are in force.
#[derive(Deserialize)]
struct Enforced {
    range: String,
    mtu: u16,
    instances: Vec<Instance>,
}

/// The part of `/_test/network` that tests need.
#[derive(Deserialize)]
struct Network {
    listeners: Vec<Listener>,
}

#[derive(Deserialize)]
struct Listener {
    address: Ipv4Addr,
    dns_name: Option<String>,
    port: u16,
}

impl BootedCloud {
    /// Starts an empty account, and writes the cloud's example blueprint with one node in each of `masters`, `agents` and
    /// `public`. Edit it with `world.set`, and call [`Self::fill_cache`] before `apply`.
    pub fn start(cloud: Cloud) -> Self {
        let runtime = Runtime::new().expect("a runtime");
        let account = runtime.block_on(Account::start(cloud));
        let world = example_project(&account);
        let hosts = ExistingHosts::prepare(world.dir());

        let mut enforcer = Command::new("python3")
            .args(["-B", ENFORCER, "--emulator", &account.emulator_url(), "--proxy", &account.proxy.url()])
            .args(["--admin", ADMIN_ADDRESS, "--non-admin", NON_ADMIN_ADDRESS, "--peered", PEERED_RANGE])
            .current_dir(world.dir())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the enforcer starts");
        let mut lines = BufReader::new(enforcer.stdout.take().expect("a pipe")).lines().map_while(Result::ok);
        let namespaces: Namespaces = parse(&lines.next().expect("the enforcer creates its namespaces"));

        let cloud_namespace = open(&namespaces.cloud);
        let nodes = hosts.clone();
        let node_thread = Some(thread::spawn(move || {
            enter(&cloud_namespace);
            mirror_instances(&nodes, lines.map(|line| parse(&line)));
        }));

        let host_namespace = open(Path::new("/proc/thread-self/ns/net"));
        enter(&open(&namespaces.internet));
        Self { world, account, runtime, hosts, enforcer, node_thread, host_namespace, namespaces }
    }

    /// Downloads everything that the blueprint needs now.
    pub fn fill_cache(&self) {
        let world = &self.world;
        self.on_host_network(|| world.fill_caches());
    }

    /// Runs `download` with this machine's routes. It must not contact the cluster, whose addresses may exist in reality.
    pub fn on_host_network<T: Send>(&self, download: impl FnOnce() -> T + Send) -> T {
        run_in(&self.host_namespace, download)
    }

    /// Runs `work` in the namespace that has the nodes' bridge.
    pub fn in_cloud_network<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        run_in(&open(&self.namespaces.cloud), work)
    }

    /// A command with the CLI's directory, environment and network, including the account's credentials.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.namespaces.internet.display())).arg(program);
        command.current_dir(self.world.dir());
        for (name, value) in self.world.castrum_in(self.world.dir()).get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        command
    }

    /// Calls the emulator's `/_test/ENDPOINT`.
    pub fn ask<T: DeserializeOwned>(&self, endpoint: &str, body: Value) -> T {
        self.runtime.block_on(self.account.ask(endpoint, body))
    }

    pub fn inventory(&self) -> Inventory {
        self.runtime.block_on(self.account.inventory())
    }

    pub fn instance(&self, node: &str) -> Instance {
        self.runtime.block_on(self.account.instances()).remove(node).expect("the node has an instance")
    }

    /// `HOST:PORT` of the load balancer that listens on `port`.
    pub fn balancer(&self, port: u16) -> String {
        let Network { listeners } = self.ask("network", json!({}));
        let listener = listeners.into_iter().find(|listener| listener.port == port).expect("a listener");
        format!("{}:{port}", listener.dns_name.unwrap_or_else(|| listener.address.to_string()))
    }

    /// Runs a shell command as root on a node, bypassing the network. Returns its stdout, or all output if it fails.
    pub fn exec(&self, node: &str, line: &str) -> Result<String, String> {
        self.hosts.exec_on(node, line)
    }

    /// Prints the network's state. With `CASTRUM_KEEP_FAILED`, also waits, because the account ends with this process.
    fn report_failure(&self) {
        let mut report = Command::new("nsenter");
        report.arg(format!("--net={}", self.namespaces.cloud.display())).current_dir(self.world.dir());
        report.args(["sh", "-c", "nft list set ip cloud dropped; tail -n 20 balancer-*.log"]);
        if let Ok(output) = report.output() {
            eprintln!("{}", String::from_utf8_lossy(&output.stdout));
        }

        if std::env::var_os("CASTRUM_KEEP_FAILED").is_some() {
            let script = self.world.dir().join("shell.sh");
            let _ = fs::write(&script, format!("{:?} \"$@\"\n", self.command("bash")));
            print_uncaptured(format!("FAILED: run `sh {}`, and delete that file to go on", script.display()));
            while script.exists() {
                thread::sleep(Duration::from_secs(1));
            }
        }
    }
}

impl Drop for BootedCloud {
    fn drop(&mut self) {
        if thread::panicking() {
            self.report_failure();
        }

        enter(&self.host_namespace);
        // `wait` closes the enforcer's standard input, which ends the enforcer and then the thread.
        let enforced = self.enforcer.wait().is_ok_and(|status| status.success());
        let booted = self.node_thread.take().is_some_and(|nodes| nodes.join().is_ok());
        assert!(thread::panicking() || (enforced && booted), "the enforcer or the start of a node failed");
    }
}

fn example_project(account: &Account) -> TestCluster {
    // Concurrent tests of one cloud need separate directories.
    static NUMBER: AtomicU32 = AtomicU32::new(0);
    let project = format!("{}-{}", account.cloud.name(), NUMBER.fetch_add(1, Ordering::Relaxed));

    let example = fs::read_to_string(account.cloud.example()).expect("the example is readable");
    let example: Value = serde_saphyr::from_str(&example).expect("the example is YAML");
    let mut world = TestCluster::with_blueprint(&project, &format!("{example:#}"));
    for (name, value) in account.settings.iter().filter(|(name, _)| *name != "zones") {
        world.set(&format!("sites.cloud.settings.{name}"), value.clone());
    }
    for group in ["masters", "agents", "public"] {
        world.set(&format!("groups.{group}.count"), json!(1));
    }
    world.set("timeouts", json!({ "boot": "10m", "ready": "8m", "heartbeat": "2m" }));
    if let Some(version) = crate::world::test_version() {
        world.set("stack.version", json!(version));
    }
    if let Ok(stack) = std::env::var("CASTRUM_TEST_STACK") {
        world.set("stack.name", json!(stack));
    }

    world.environment.clone_from(&account.environment);
    // For OpenStack, these route the API calls through the test's proxy. They would keep the CLI from its packages and cache.
    world.environment.retain(|name, _| !["HOME", "HTTP_PROXY", "NO_PROXY"].contains(&name.as_str()));
    world
}

/// Boots a node when an instance first runs, and deletes the node when the instance is gone.
fn mirror_instances(hosts: &ExistingHosts, updates: impl Iterator<Item = Enforced>) {
    let mut booted: Vec<Instance> = Vec::new();
    for Enforced { range, mtu, instances } in updates {
        for gone in booted.extract_if(.., |old| instances.iter().all(|instance| instance.id != old.id)) {
            hosts.remove(&gone.node);
        }

        for instance in instances {
            if let Instance { running: true, address: Some(address), user_data: Some(text), .. } = &instance
                && booted.iter().all(|old| old.id != instance.id)
            {
                hosts.ensure_network(NetworkSpec {
                    nodes: 1,
                    cidr: Some(range.clone()),
                    ..NetworkSpec::default()
                });
                hosts.launch(&instance.node, *address, mtu, text.clone());
                booted.push(instance);
            }
        }
    }
}

fn parse<T: DeserializeOwned>(line: &str) -> T {
    serde_json::from_str(line).expect("the enforcer prints JSON")
}

fn open(namespace: &Path) -> File {
    File::open(namespace).expect("the namespace exists")
}

/// Runs `work` on a thread in a network namespace.
pub fn run_in<T: Send>(namespace: &File, work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|threads| {
        let worker = threads.spawn(|| {
            enter(namespace);
            work()
        });
        worker.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}

/// Moves the calling thread into a network namespace.
fn enter(namespace: &File) {
    move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
        .expect("root may enter it");
}
