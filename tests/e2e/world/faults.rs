//! Before the machines, past Castrum and their network: what befalls a node whose cable is cut, whose power fails, whose disk
//! is full.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use castrum_model::names::Digest;
use castrum_provider::PowerState;

use super::{World, until, whether};

const SOON: Duration = Duration::from_mins(2);
/// Rules for packets, by the tool that the cluster's engine brought to every node; ours are in one chain.
const TABLES: &str = "
store=/opt/castrum/active/docker/store/usr
export LD_LIBRARY_PATH=$store/lib/x86_64-linux-gnu XTABLES_LIBDIR=$store/lib/x86_64-linux-gnu/xtables
tables() { $store/sbin/xtables-nft-multi iptables -w \"$@\"; }
";
const HEAL: &str = "
for way in INPUT OUTPUT; do tables -D $way -j CUT; done 2>/dev/null
tables -F CUT 2>/dev/null && tables -X CUT
tables -S | grep -q CUT && exit 1 || exit 0
";
/// Puts what lies in a folder of a node on a small disk, but for the folders that are named: they stay where they are.
const SMALL: &str = "
small() {
    folder=$1 new=/run/small$1; shift
    mkdir -p $new && mount -t tmpfs -o size=16m,mode=755 small $new
    for large in \"$@\"; do
        [ -d $folder/$large ] || continue
        mkdir $new/$large && mount --rbind $folder/$large $new/$large
    done
    (cd $folder && for each in * .[!.]*; do
        [ -e $each ] || [ -L $each ] || continue
        [ -e $new/$each ] || cp -a $each $new/
    done)
    mount --rbind $new $folder
}
set -e
small /opt/castrum store bin
small /var/lib/castrum depot docker containerd etcd prometheus router
";

/// Which packets between a node and the others are lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    /// Those from it: no other node hears it. Whoever stands outside of the cluster does.
    Out,
    /// Those to it: it hears no other node.
    In,
    /// All, as when its cable is pulled: nobody hears it either.
    Cable,
    /// Those from outside of the cluster, as where only masters have an address that is reached from there.
    Outside,
    /// Those to one TCP port of it.
    Port(u16),
}

/// Runs words in the namespaces of the machine in `folder`; what they wrote.
pub(super) fn enter(folder: &Path, words: &[&str]) -> Result<String, String> {
    let init = init(folder)?;
    let ran = Command::new("nsenter")
        .args(["--target", &init.to_string()])
        .args(words)
        .stdin(Stdio::null())
        .output()
        .expect("`nsenter` starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if ran.status.success() { Ok(text(&ran.stdout)) } else { Err(text(&ran.stderr) + &text(&ran.stdout)) }
}

/// The PID 1 of the machine in `folder`.
fn init(folder: &Path) -> Result<i32, String> {
    let text = fs::read(folder.join("init.json")).map_err(|error| error.to_string())?;
    let init: serde_json::Value = serde_json::from_slice(&text).map_err(|error| error.to_string())?;
    init["pid"].as_i64().and_then(|pid| i32::try_from(pid).ok()).ok_or_else(|| init.to_string())
}

impl World {
    pub(super) fn machine(&self, node: &str) -> PathBuf {
        Path::new("/var/lib/castrum/local").join(self.id().as_str()).join("here/machine").join(node)
    }

    /// Runs a shell line as root in a node; what it wrote.
    pub fn inside(&self, node: &str, line: &str) -> String {
        let words = ["--all", "--root", "--wd=/", "sh", "-c", line];
        enter(&self.machine(node), &words).unwrap_or_else(|said| panic!("`{line}` in {node}: {said}"))
    }

    /// Where a node's files are on this machine, as long as it runs.
    pub fn root(&self, node: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root", init(&self.machine(node)).expect("a PID 1")))
    }

    /// Bends a blob in a node's depot as a bad disk does. The second time it is as it was.
    pub fn bend(&self, node: &str, blob: &Digest) {
        let path = self.root(node).join("var/lib/castrum/depot").join(blob.to_string());
        let mut bytes = fs::read(&path).expect("the blob");
        bytes[999] ^= 1;
        fs::write(&path, bytes).expect("bent");
    }

    /// Takes the power away, without a word to the system.
    pub fn cut_power(&self, node: &str) {
        let init = init(&self.machine(node)).expect("a PID 1");
        let init = rustix::process::Pid::from_raw(init).expect("a number of a process");
        rustix::process::kill_process(init, rustix::process::Signal::KILL).expect("it is killed");
        until(SOON, "the machine to be off", || whether(self.machines()[node].1 == PowerState::Off));
    }

    /// Cuts a node off from all others.
    pub fn cut(&self, node: &str, cut: Cut) {
        let others: Vec<&String> = self.nodes().iter().filter(|other| *other != node).collect();
        let drop_from = |from: &str| format!("tables -A CUT -s {} -j DROP\n", self.address(from));
        let rules = |node: &str, rules: &str| {
            let line = format!("{TABLES}\nset -e\ntables -N CUT\n{rules}\ntables -I INPUT -j CUT");
            self.inside(node, &line);
        };
        match cut {
            Cut::Outside => {
                let let_in =
                    |other: &&String| format!("tables -A CUT -s {} -j RETURN\n", self.address(other));
                let let_in: String = others.iter().map(let_in).collect();
                rules(node, &format!("tables -A CUT -i lo -j RETURN\n{let_in}tables -A CUT -j DROP"));
            }
            Cut::In => {
                rules(node, &others.iter().map(|other| drop_from(other)).collect::<String>());
            }
            Cut::Port(port) => rules(node, &format!("tables -A CUT ! -i lo -p tcp --dport {port} -j DROP")),
            Cut::Out => others.iter().for_each(|other| rules(other, &drop_from(node))),
            Cut::Cable => rules(
                node,
                "tables -A CUT -i lo -j RETURN\ntables -A CUT -o lo -j RETURN\ntables -A CUT -j DROP\ntables -I OUTPUT -j CUT",
            ),
        }
    }

    /// Mends what was cut.
    pub fn heal(&self) {
        for node in self.nodes() {
            self.inside(node, &format!("{TABLES}{HEAL}"));
        }
    }

    /// Puts what a node's agent writes on small disks, for as long as the node runs.
    pub fn small_disks(&self, node: &str) {
        self.inside(node, SMALL);
    }

    /// Leaves nothing free on the disk with `folder`.
    pub fn fill(&self, node: &str, folder: &str) {
        self.inside(
            node,
            &format!("dd if=/dev/zero of={folder}/filled bs=64k 2>/dev/null; test -s {folder}/filled"),
        );
    }

    /// Makes room again.
    pub fn make_room(&self, node: &str, folder: &str) {
        self.inside(node, &format!("rm {folder}/filled"));
    }
}
