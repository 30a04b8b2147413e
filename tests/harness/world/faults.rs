//! Injects faults into nodes, bypassing Castrum and the network: partitions, power loss and full disks.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use castrum_model::names::Digest;
use castrum_provider::PowerState;

use super::{TestCluster, ok_if, poll_until};

const TIMEOUT: Duration = Duration::from_mins(2);
const UNIT_CGROUPS: &str = "/sys/fs/cgroup/system.slice";
/// Removes the chain `CUT`, which has all rules of a partition.
const HEAL: &str = "
for way in INPUT OUTPUT; do iptables -D $way -j CUT; done 2>/dev/null
iptables -F CUT 2>/dev/null && iptables -X CUT
iptables -S | grep -q CUT && exit 1 || exit 0
";
/// Moves the node agent's directories onto 16 MiB file systems. The named subdirectories stay on the original
/// disk.
const SHRINK_DISKS: &str = "
small() {
    dir=$1 new=/run/small$1; shift
    mkdir -p $new && mount -t tmpfs -o size=16m,mode=755 small $new
    for large in \"$@\"; do
        [ -d $dir/$large ] || continue
        mkdir $new/$large && mount --rbind $dir/$large $new/$large
    done
    (cd $dir && for each in * .[!.]*; do
        [ -e $each ] || [ -L $each ] || continue
        [ -e $new/$each ] || cp -a $each $new/
    done)
    mount --rbind $new $dir
}
set -e
small /opt/castrum store bin runtime
small /var/lib/castrum artifacts containerd volumes log-forwarder live
";

/// Which packets a network partition drops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Partition {
    /// Packets from the node to other nodes. Clients outside the cluster can still reach it.
    Outbound,
    /// Packets from other nodes to the node.
    Inbound,
    /// All packets, as if the network cable were pulled.
    Full,
    /// Packets from outside the cluster, as if the node had no public address.
    Outside,
    /// Packets to one TCP port of the node.
    Port(u16),
}

/// Runs `nsenter` with `args` on the machine whose state is in `dir`, and returns the output.
pub(super) fn enter(dir: &Path, args: &[&str]) -> Result<String, String> {
    let init = init_pid(dir)?;
    let ran = Command::new("nsenter")
        .args(["--target", &init.to_string()])
        .args(args)
        .stdin(Stdio::null())
        .output()
        .expect("`nsenter` starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if ran.status.success() { Ok(text(&ran.stdout)) } else { Err(text(&ran.stderr) + &text(&ran.stdout)) }
}

/// The host PID of the init process of the machine whose state is in `dir`.
pub(super) fn init_pid(dir: &Path) -> Result<i32, String> {
    let text = fs::read(dir.join("init.json")).map_err(|error| error.to_string())?;
    let init: serde_json::Value = serde_json::from_slice(&text).map_err(|error| error.to_string())?;
    init["pid"].as_i64().and_then(|pid| i32::try_from(pid).ok()).ok_or_else(|| init.to_string())
}

pub(super) fn kill_init(dir: &Path) {
    let init = rustix::process::Pid::from_raw(init_pid(dir).expect("a PID 1")).expect("a valid PID");
    rustix::process::kill_process(init, rustix::process::Signal::KILL).expect("the init process is killed");
}

impl TestCluster {
    pub(super) fn machine_dir(&self, node: &str) -> PathBuf {
        Path::new("/var/lib/castrum/local").join(self.id().as_str()).join("here/machine").join(node)
    }

    /// Runs a shell command as root on a node through `nsenter`, and returns its stdout.
    pub fn exec(&self, node: &str, line: &str) -> String {
        let args = ["--all", "--root", "--wdns=/", "sh", "-c", line];
        enter(&self.machine_dir(node), &args)
            .unwrap_or_else(|message| panic!("`{line}` in {node}: {message}"))
    }

    /// Runs a shell command in a node's network namespace, with this machine's programs.
    fn exec_in_network(&self, node: &str, line: &str) {
        enter(&self.machine_dir(node), &["--net", "sh", "-c", line]).expect(line);
    }

    /// The host path of a running node's root directory.
    pub fn root(&self, node: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root", init_pid(&self.machine_dir(node)).expect("a PID 1")))
    }

    /// Flips one bit of a blob in a node's artifact store. A second call restores the blob.
    pub fn toggle_blob_corruption(&self, node: &str, blob: &Digest) {
        let path = self.root(node).join("var/lib/castrum/artifacts").join(blob.to_string());
        // An agent deletes a bundle soon after it has unpacked it.
        if !node.starts_with("masters-") && !path.exists() {
            return;
        }
        let mut bytes = fs::read(&path).expect("the blob");
        bytes[999] ^= 1;
        fs::write(&path, bytes).expect("the blob is written");
    }

    /// Simulates power loss by killing the node's init process.
    pub fn cut_power(&self, node: &str) {
        kill_init(&self.machine_dir(node));
        poll_until(TIMEOUT, "the machine to be off", || ok_if(self.machines()[node].1 == PowerState::Off));
    }

    /// Starts a machine through the provider, unless it runs.
    pub fn power_on(&self, node: &str) {
        self.set_power(&[node], PowerState::On);
    }

    /// Suspends a component's processes until [`Self::thaw_component`]. The node agent would undo a SIGSTOP.
    pub fn freeze_component(&self, node: &str, component: &str) {
        self.exec(node, &format!("echo 1 >{UNIT_CGROUPS}/castrum-{component}.service/cgroup.freeze"));
    }

    pub fn thaw_component(&self, node: &str, component: &str) {
        self.exec(node, &format!("echo 0 >{UNIT_CGROUPS}/castrum-{component}.service/cgroup.freeze"));
    }

    /// Drops a node's packets as `cut` specifies.
    pub fn partition(&self, node: &str, cut: Partition) {
        let others: Vec<&String> = self.nodes().iter().filter(|other| *other != node).collect();
        let drop_from = |from: &str| format!("iptables -A CUT -s {} -j DROP\n", self.address(from));
        let rules = |node: &str, rules: &str| {
            self.exec_in_network(
                node,
                &format!("set -e\niptables -N CUT\n{rules}\niptables -I INPUT -j CUT"),
            );
        };
        match cut {
            Partition::Outside => {
                let let_in =
                    |other: &&String| format!("iptables -A CUT -s {} -j RETURN\n", self.address(other));
                let let_in: String = others.iter().map(let_in).collect();
                rules(node, &format!("iptables -A CUT ! -i eth0 -j RETURN\n{let_in}iptables -A CUT -j DROP"));
            }
            Partition::Inbound => {
                rules(node, &others.iter().map(|other| drop_from(other)).collect::<String>());
            }
            Partition::Port(port) => {
                rules(node, &format!("iptables -A CUT ! -i lo -p tcp --dport {port} -j DROP"));
            }
            Partition::Outbound => others.iter().for_each(|other| rules(other, &drop_from(node))),
            Partition::Full => rules(
                node,
                "iptables -A CUT -i lo -j RETURN\niptables -A CUT -o lo -j RETURN\niptables -A CUT -j DROP\niptables -I OUTPUT -j CUT",
            ),
        }
    }

    /// Removes all network partitions.
    pub fn heal_partitions(&self) {
        for node in self.nodes() {
            self.exec_in_network(node, HEAL);
        }
    }

    /// Moves the node agent's directories, except large subdirectories, onto 16 MiB tmpfs until a reboot.
    pub fn shrink_disks(&self, node: &str) {
        self.exec(node, SHRINK_DISKS);
    }

    /// Fills the file system that contains `dir`.
    pub fn fill_disk(&self, node: &str, dir: &str) {
        self.exec(node, &format!("dd if=/dev/zero of={dir}/filled bs=64k 2>/dev/null; test -s {dir}/filled"));
    }

    /// Deletes the file that `fill_disk` wrote in `dir`.
    pub fn free_disk(&self, node: &str, dir: &str) {
        self.exec(node, &format!("rm {dir}/filled"));
    }
}
