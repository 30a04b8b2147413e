//! Machines that fail preflight checks are reported before anything is installed on them, and do not block
//! other nodes. Once they are fixed, the next `apply` completes them.

use std::collections::BTreeMap;
use std::fs;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use castrum_model::preflight::PreflightCategory;
use serde_json::Value;

use super::DESTROY;
use crate::world::{APPLY_TIMEOUT, TestCluster, poll_fast_until, run_scenarios, scenario, setup};

const GROUPS: &[(&str, &str, u32)] = &[("masters", "master", 1), ("agents", "agent", 4)];
const COMMAND_TIMEOUT: Duration = Duration::from_mins(2);
const CREATE_TIMEOUT: Duration = Duration::from_mins(2);
/// Shell expression for the name of a machine's network interface.
const LINK: &str = "$(ip -o link | awk -F': ' '$2 !~ /^lo/ {print $2}' | cut -d@ -f1 | head -n1)";
/// The directory on `agents-1` that gets a file system that is too small.
const SMALL_MOUNT: &str = "/var/lib/castrum/web";

#[test]
fn machines_that_fail_preflight_get_no_components_until_they_are_fixed() {
    let world = TestCluster::new("preflight", GROUPS, "");
    let requirements = format!("diskMiB: 512, mtu: 1500}}\ndirectories: [{{path: {SMALL_MOUNT}}}]");
    world.edit_stack("web/component.yaml", "memoryMiB: 16}", &requirements);
    world.edit_stack("web/component.yaml", "from: outside", "from: cluster");
    // The MTU is probed on a UDP port.
    let with_udp = "ports:\n  - {number: 443, protocol: udp, from: cluster, purpose: QUIC}";
    world.edit_stack("web/component.yaml", "ports:", with_udp);

    run_scenarios(
        "preflight",
        &world,
        &[
            setup("apply", &apply_fails_on_broken_machines),
            scenario("status", &only_suitable_machines_get_components),
            scenario("report", &report_names_every_failure),
            scenario("fix", &fixed_machines_are_completed),
            DESTROY,
        ],
    );
}

fn apply_fails_on_broken_machines(world: &TestCluster) {
    let applying = world.start(&["apply", "--yes"]);
    Machines::await_created(world).break_requirements(world);
    let ran = applying.wait(APPLY_TIMEOUT);
    assert_eq!(ran.code, 11, "{}", ran.tail());
}

fn node_statuses(world: &TestCluster) -> BTreeMap<String, Value> {
    by_name(&run_json(world, &["status", "-o", "json"])["nodes"])
}

/// Of the two nodes that cannot reach each other, the first one checked passes. Returns that node, then the other.
fn separated_peers(nodes: &BTreeMap<String, Value>) -> (&'static str, &'static str) {
    if nodes["agents-2"]["healthy"] == true { ("agents-2", "agents-3") } else { ("agents-3", "agents-2") }
}

fn only_suitable_machines_get_components(world: &TestCluster) {
    let nodes = node_statuses(world);
    let (first, unreachable_peer) = separated_peers(&nodes);
    for node in ["masters-1", first] {
        assert_eq!(nodes[node]["healthy"], true, "{node} should meet all requirements");
    }
    for node in ["agents-1", unreachable_peer, "agents-4"] {
        assert_eq!(nodes[node]["components"]["healthy"], 0, "nothing should be installed on {node}");
    }
}

fn report_names_every_failure(world: &TestCluster) {
    let (first, unreachable_peer) = separated_peers(&node_statuses(world));
    let reports = by_name(&run_json(world, &["preflight", "-o", "json"])["nodes"]);
    let assert_failure = |node: &str, subject: PreflightCategory, expected_texts: &[&str]| {
        let failure = reports[node]["failures"].as_array().expect("a list").iter().find(|failure| {
            let text = failure["message"].as_str().unwrap_or_default();
            failure["category"] == subject.to_string()
                && expected_texts.iter().all(|expected| text.contains(expected))
        });
        let failure =
            failure.unwrap_or_else(|| panic!("{node} has no preflight failure for {subject}: {reports:#?}"));
        assert!(failure["hint"].as_str().is_some_and(|hint| !hint.is_empty()), "{failure:#}");
    };
    assert_failure("agents-1", PreflightCategory::Ports, &["80/tcp", "python3", "pid "]);
    assert_failure("agents-1", PreflightCategory::Disk, &[SMALL_MOUNT]);
    assert_failure(unreachable_peer, PreflightCategory::Reach, &[first]);
    assert_failure("agents-4", PreflightCategory::Mtu, &["1500", "masters-1"]);
}

fn fixed_machines_are_completed(world: &TestCluster) {
    Machines::await_created(world).fix(world);
    world.apply_ok();
    assert_eq!(world.start(&["preflight"]).wait(COMMAND_TIMEOUT).code, 0);
}

/// The PID 1 of each machine.
struct Machines(BTreeMap<String, u64>);

impl Machines {
    /// Waits until all machines are created. They may still be booting when this returns.
    fn await_created(world: &TestCluster) -> Self {
        poll_fast_until(CREATE_TIMEOUT, "a lock file", || {
            let exists = world.dir().join("castrum.lock").is_file();
            exists.ok_or_else(String::new)
        });
        let dir = format!("/var/lib/castrum/local/{}/here/machine", world.id());
        let pid = |node: &String| {
            let mut pid = None;
            poll_fast_until(CREATE_TIMEOUT, "a machine", || {
                let text = fs::read(format!("{dir}/{node}/init.json")).map_err(|error| error.to_string())?;
                let init: Value = serde_json::from_slice(&text).map_err(|error| error.to_string())?;
                pid = init["pid"].as_u64();
                pid.map(drop).ok_or_else(|| init.to_string())
            });
            (node.clone(), pid.expect("a machine has a PID 1"))
        };
        Self(world.nodes().iter().map(pid).collect())
    }

    fn enter(&self, node: &str, namespaces: &[&str], line: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.0[node].to_string()]).args(namespaces).args(["sh", "-ec", line]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command
    }

    /// Builds a command that runs `line` as root inside a machine.
    fn inside(&self, node: &str, line: &str) -> Command {
        self.enter(node, &["--net", "--mount", "--pid", "--root", "--wdns=/"], line)
    }

    /// Runs `line` in a machine's network namespace, with the host's tools.
    fn network(&self, node: &str, line: &str) {
        poll_fast_until(COMMAND_TIMEOUT, line, || {
            let ran = self.enter(node, &["--net"], line).status().map_err(|error| error.to_string())?;
            ran.success().ok_or_else(|| ran.to_string())
        });
    }

    /// Breaks a requirement on every agent but one. `agents-2` can no longer reach `agents-3`.
    fn break_requirements(&self, world: &TestCluster) {
        let unreachable_peer = world.address("agents-3");
        // When systemd-networkd starts, it deletes all foreign routes but the kernel's.
        self.network("agents-2", &format!("ip route replace unreachable {unreachable_peer} proto kernel"));
        self.network("agents-4", &format!("ip link set dev {LINK} mtu 1300"));
        let script = format!("mkdir -p {SMALL_MOUNT}; mount -t tmpfs -o size=64m tmpfs {SMALL_MOUNT}");
        assert!(self.inside("agents-1", &script).status().expect("`nsenter` starts").success());
        let mut port_blocker = self.inside("agents-1", "cd /; exec python3 -m http.server 80");
        // Restarts the listener if the booting machine kills it early. It ends for real when `fix` kills it
        // or the machine is deleted.
        std::thread::spawn(move || {
            loop {
                let begun = Instant::now();
                port_blocker.status().expect("`nsenter` starts");
                if begun.elapsed() > Duration::from_secs(5) {
                    return;
                }
                std::thread::sleep(Duration::from_millis(200));
            }
        });
    }

    fn fix(&self, world: &TestCluster) {
        let unreachable_peer = world.address("agents-3");
        self.network("agents-2", &format!("ip route del unreachable {unreachable_peer}"));
        self.network("agents-4", &format!("ip link set dev {LINK} mtu 1500"));
        let free = format!("pkill -f 'http.server 8[0]'; umount {SMALL_MOUNT}");
        assert!(self.inside("agents-1", &free).status().expect("`nsenter` starts").success());
    }
}

fn run_json(world: &TestCluster, args: &[&str]) -> Value {
    let ran = world.start(args).wait(COMMAND_TIMEOUT);
    serde_json::from_str(&ran.stdout).unwrap_or_else(|error| panic!("{error}\n{}", ran.tail()))
}

fn by_name(nodes: &Value) -> BTreeMap<String, Value> {
    let nodes = nodes.as_array().expect("a list").iter();
    nodes
        .map(|node| (node["name"].as_str().expect("the name is a string").to_owned(), node.clone()))
        .collect()
}
