//! Machines that lack something are found before anything is laid down on them, each with what it lacks, and hold up nobody
//! else; once they are mended, the next apply goes on.

use std::collections::BTreeMap;
use std::fs;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use castrum_model::preflight::Subject;
use serde_json::Value;

use crate::world::{APPLY, World, catch};

const GROUPS: &[(&str, &str, u32)] = &[("masters", "master", 1), ("agents", "agent", 4)];
const COMMAND: Duration = Duration::from_mins(2);
const MADE: Duration = Duration::from_mins(2);
/// In a machine's network: its link to all others.
const LINK: &str = "$(ip -o link | awk -F': ' '$2 !~ /^lo/ {print $2}' | cut -d@ -f1 | head -n1)";
/// On `agents-1`.
const SMALL: &str = "/var/lib/castrum/containerd";
/// What it looks up names in instead of its own file.
const NAMELESS: &str = "/var/lib/castrum/hosts";

#[test]
fn what_machines_lack_is_found_with_its_remedy_and_mended_machines_are_taken() {
    let world = World::new("preflight", GROUPS, "");
    let applying = world.start(&["apply", "--yes"]);
    let machines = Machines::just_made(&world);
    let unreachable = machines.spoil(&world);
    let ran = applying.wait(APPLY);
    println!("lacks found after {:?}", ran.took);
    assert_eq!(ran.code, 11, "{}", ran.tail());
    let nodes = by_name(&told(&world, &["status", "-o", "json"])["nodes"]);
    // Of two that do not reach each other, whoever has looked first is taken.
    let is_first = nodes["agents-2"]["healthy"] == true;
    let (first, far) = if is_first { ("agents-2", "agents-3") } else { ("agents-3", "agents-2") };
    for node in ["masters-1", first] {
        assert_eq!(nodes[node]["healthy"], true, "{node} has all that is asked for");
    }
    for node in ["agents-1", far, "agents-4"] {
        assert_eq!(nodes[node]["components"]["healthy"], 0, "nothing is on {node}");
    }
    let lacks = by_name(&told(&world, &["preflight", "-o", "json"])["nodes"]);
    let said = |node: &str, subject: Subject, words: &[&str]| {
        let lack = lacks[node]["lacks"].as_array().expect("a list").iter().find(|lack| {
            let text = lack["said"].as_str().unwrap_or_default();
            lack["subject"] == subject.as_str() && words.iter().all(|word| text.contains(word))
        });
        let lack = lack.unwrap_or_else(|| panic!("{node} lacks no {subject}: {lacks:#?}"));
        assert!(lack["remedy"].as_str().is_some_and(|remedy| !remedy.is_empty()), "{lack:#}");
    };
    said("agents-1", Subject::Ports, &["9100/tcp", "python3", "pid "]);
    said("agents-1", Subject::Disk, &[SMALL]);
    said("agents-1", Subject::Names, &["its own address", &world.address("agents-1").to_string()]);
    said(far, Subject::Reach, &[first]);
    said("agents-4", Subject::Mtu, &["1500", "masters-1"]);

    machines.mend(&unreachable);
    let mended = world.apply_well();
    println!("mended after {:?}", mended.took);
    assert_eq!(world.start(&["preflight"]).wait(COMMAND).code, 0);
    world.destroy_well();
}

/// The PID 1 of each machine.
struct Machines(BTreeMap<String, u64>);

impl Machines {
    /// Waits until all are made; their systems are still booting then.
    fn just_made(world: &World) -> Self {
        catch(MADE, "a lock file", || {
            let there = world.dir().join("castrum.lock").is_file();
            there.then_some(()).ok_or_else(String::new)
        });
        let folder = format!("/var/lib/castrum/local/{}/here/machine", world.id());
        let pid = |node: &String| {
            let mut pid = None;
            catch(MADE, "a machine", || {
                let text =
                    fs::read(format!("{folder}/{node}/init.json")).map_err(|error| error.to_string())?;
                let init: Value = serde_json::from_slice(&text).map_err(|error| error.to_string())?;
                pid = init["pid"].as_u64();
                pid.map(drop).ok_or_else(|| init.to_string())
            });
            (node.clone(), pid.expect("a machine has a PID 1"))
        };
        Self(world.nodes().iter().map(pid).collect())
    }

    fn enter(&self, node: &str, what: &[&str], line: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.0[node].to_string()]).args(what).args(["sh", "-ec", line]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command
    }

    /// As root in a machine.
    fn inside(&self, node: &str, line: &str) -> Command {
        self.enter(node, &["--net", "--mount", "--pid", "--root", "--wd=/"], line)
    }

    /// In a machine's network, with the tools of this machine.
    fn network(&self, node: &str, line: &str) {
        catch(COMMAND, line, || {
            let ran = self.enter(node, &["--net"], line).status().map_err(|error| error.to_string())?;
            ran.success().then_some(()).ok_or_else(|| ran.to_string())
        });
    }

    /// Takes something from each agent but one; the address of `agents-3`, which `agents-2` cannot reach any more.
    fn spoil(&self, world: &World) -> String {
        let far = world.address("agents-3").to_string();
        self.network("agents-2", &format!("ip route replace unreachable {far}"));
        self.network("agents-4", &format!("ip link set dev {LINK} mtu 1300"));
        let poor = format!(
            "mkdir -p {SMALL}; mount -t tmpfs -o size=64m tmpfs {SMALL}; touch {NAMELESS}; mount --bind {NAMELESS} /etc/hosts"
        );
        assert!(self.inside("agents-1", &poor).status().expect("`nsenter` starts").success());
        let mut squatter = self.inside("agents-1", "cd /; exec python3 -m http.server 9100");
        // A machine that boots may not let it live at first. Later it ends when it is ended in the machine, or with it.
        std::thread::spawn(move || {
            loop {
                let begun = Instant::now();
                squatter.status().expect("`nsenter` starts");
                if begun.elapsed() > Duration::from_secs(5) {
                    return;
                }
                std::thread::sleep(Duration::from_millis(200));
            }
        });
        far
    }

    fn mend(&self, far: &str) {
        self.network("agents-2", &format!("ip route del unreachable {far}"));
        self.network("agents-4", &format!("ip link set dev {LINK} mtu 1500"));
        let free = format!("pkill -f 'http.server 910[0]'; umount {SMALL} /etc/hosts");
        assert!(self.inside("agents-1", &free).status().expect("`nsenter` starts").success());
    }
}

fn told(world: &World, words: &[&str]) -> Value {
    let ran = world.start(words).wait(COMMAND);
    serde_json::from_str(&ran.stdout).unwrap_or_else(|error| panic!("{error}\n{}", ran.tail()))
}

fn by_name(nodes: &Value) -> BTreeMap<String, Value> {
    let nodes = nodes.as_array().expect("a list").iter();
    nodes.map(|node| (node["name"].as_str().expect("a name").to_owned(), node.clone())).collect()
}
