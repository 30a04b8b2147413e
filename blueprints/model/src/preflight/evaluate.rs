//! What counts as a failure, and what would mend it.

use std::collections::BTreeMap;

use super::{Demands, DiskSeen, KernelDemand, Lack, Lookup, Measures, PeerSeen, Reached, Severity, Subject};
use crate::names::NodeName;
use crate::network::{AGENT_PORT, Port};

/// A machine of 2 GiB shows a little less; so much of what is asked for is enough, with a warning, in percent.
const MEMORY_LENIENT: u64 = 90;
/// Bundles and data folders have some thousand files, and images of workloads more.
const INODES: u64 = 10_000;
/// Asking takes part of a second, so clocks that agree may seem to differ by as much.
pub const CLOCK_WARNING_MS: u64 = 3_000;
/// Logs of such nodes tell lies, and certificates may not hold yet.
const CLOCK_ERROR_MS: u64 = 30_000;
/// What would mend that.
pub const SET_CLOCK: &str = "set the clock, and let it be kept: `timedatectl set-ntp true`";
const PACKETS: &str =
    "let packets pass, on both machines and between them: `castrum get firewall` prints what must";

/// What of `demands` a machine lacks that was measured as `measures`.
pub fn judge(demands: &Demands, measures: &Measures) -> Vec<Lack> {
    let mut judge = Judge { demands, lacks: Vec::new() };
    judge.cpus(measures.millicpus);
    judge.memory(measures.memory_mib);
    judge.kernel(&measures.kernel);
    judge.names(&measures.names);
    if measures.bare {
        judge.conflicts(measures.conflicts.as_deref());
        judge.disks(&measures.disks);
        judge.ports(measures);
        for (peer, seen) in &measures.peers {
            judge.peer(peer, seen);
        }
    }
    judge.lacks
}

struct Judge<'a> {
    demands: &'a Demands,
    lacks: Vec<Lack>,
}

impl Judge<'_> {
    fn error(&mut self, subject: Subject, said: String, remedy: impl Into<String>) {
        let ignored = self.demands.ignored.contains(&subject);
        let severity = if ignored { Severity::Warning } else { Severity::Error };
        let said = if ignored { format!("{said} (ignored by the blueprint)") } else { said };
        self.lacks.push(Lack { subject, severity, said, remedy: remedy.into(), peer: None });
    }

    /// An error that is between this node and another one.
    fn between(&mut self, peer: &NodeName, subject: Subject, said: String, remedy: impl Into<String>) {
        self.error(subject, said, remedy);
        if let Some(lack) = self.lacks.last_mut() {
            lack.peer = Some(peer.clone());
        }
    }

    fn unknown(&mut self, subject: Subject, what: &str) {
        self.error(subject, format!("{what} could not be told"), "look at the log of its agent");
    }

    fn cpus(&mut self, seen: Option<u64>) {
        let asked = self.demands.millicpus;
        match seen {
            _ if asked == 0 => {}
            None => self.unknown(Subject::Cpus, "how many processors it has"),
            Some(seen) if seen < asked => {
                let said = format!(
                    "it has {} processors, and what it shall carry asks for {}",
                    processors(seen),
                    processors(asked)
                );
                self.error(Subject::Cpus, said, "give the machine more processors");
            }
            Some(_) => {}
        }
    }

    fn memory(&mut self, seen: Option<u64>) {
        let asked = self.demands.memory_mib;
        let Some(seen) = seen else {
            if asked > 0 {
                self.unknown(Subject::Memory, "how much memory it has");
            }
            return;
        };
        if seen >= asked {
            return;
        }
        let said = format!("it has {seen} MiB of memory, and what it shall carry asks for {asked} MiB");
        let remedy = "give the machine more memory";
        if seen * 100 < asked * MEMORY_LENIENT {
            return self.error(Subject::Memory, said, remedy);
        }
        let (subject, severity) = (Subject::Memory, Severity::Warning);
        self.lacks.push(Lack { subject, severity, said, remedy: remedy.to_owned(), peer: None });
    }

    /// Folders on the same file system share its space.
    fn disks(&mut self, seen: &BTreeMap<String, DiskSeen>) {
        let mut systems: BTreeMap<u64, (&DiskSeen, Vec<&str>, u64)> = BTreeMap::new();
        for (folder, asked) in &self.demands.disk_mib {
            let Some(disk) = seen.get(folder) else {
                self.unknown(Subject::Disk, &format!("how much space there is for `{folder}`"));
                continue;
            };
            let system = systems.entry(disk.device).or_insert((disk, Vec::new(), 0));
            system.1.push(folder);
            system.2 += asked;
        }
        for (disk, folders, asked) in systems.into_values() {
            let folders = listed(&folders);
            if disk.free_mib < asked {
                let said =
                    format!("{} MiB are free for {folders}, and {asked} MiB are asked for", disk.free_mib);
                let remedy = format!("make room there, or mount a larger disk at one of {folders}");
                self.error(Subject::Disk, said, remedy);
            }
            if let Some(free) = disk.free_inodes.filter(|free| *free < INODES) {
                let said = format!("the file system of {folders} takes only {free} more files");
                self.error(
                    Subject::Inodes,
                    said,
                    "remove files there, or make the file system with more inodes",
                );
            }
        }
    }

    fn kernel(&mut self, seen: &BTreeMap<KernelDemand, u64>) {
        let demands = self.demands;
        for demand in &demands.kernel {
            match (demand, seen.get(demand)) {
                (_, None) => self.unknown(Subject::Kernel, &format!("whether the kernel has `{demand}`")),
                (KernelDemand::Sysctl(name, least), Some(value)) if value < least => {
                    let said = format!("`{name}` is {value}, and at least {least} is asked for");
                    let remedy = format!("set it with `sysctl -w {name}={least}`, and in `/etc/sysctl.d/`");
                    self.error(Subject::Kernel, said, remedy);
                }
                (KernelDemand::Filesystem(name), Some(0)) => {
                    let said = format!("the kernel does not know file systems of the kind `{name}`");
                    self.error(
                        Subject::Kernel,
                        said,
                        format!("boot a kernel that has them, or `modprobe {name}`"),
                    );
                }
                (KernelDemand::Module(name), Some(0)) => {
                    let said = format!("the kernel has no `{name}`, neither built in nor as a module");
                    self.error(Subject::Kernel, said, "boot a kernel that has it, as those of Debian do");
                }
                (_, Some(_)) => {}
            }
        }
    }

    fn names(&mut self, seen: &BTreeMap<Lookup, Result<String, String>>) {
        let demands = self.demands;
        for lookup in &demands.names {
            let (what, remedy) = match lookup {
                Lookup::HostName => (
                    "its own host name",
                    "add its name to `/etc/hosts` on the machine, or to the DNS that it asks",
                ),
                Lookup::Address => (
                    "its own address",
                    "add a PTR record to the DNS that it asks, or a line to its `/etc/hosts`",
                ),
            };
            match seen.get(lookup) {
                None => self.unknown(Subject::Names, &format!("whether {what} resolves")),
                Some(Err(why)) => {
                    self.error(Subject::Names, format!("{what} does not resolve: {why}"), remedy);
                }
                Some(Ok(_)) => {}
            }
        }
    }

    fn ports(&mut self, measures: &Measures) {
        let demands = self.demands;
        for served in &demands.ports {
            let port = format!("{}/{}", served.port.number, served.port.protocol.as_str());
            match measures.ports.get(&served.port) {
                None => self.unknown(Subject::Ports, &format!("whether port {port} is free")),
                Some(Some(holder)) => {
                    let said = format!(
                        "port {port}, which {} will listen on, is held by {holder}",
                        served.component
                    );
                    self.error(Subject::Ports, said, "stop that program, or let it listen on another port");
                }
                Some(None) => {}
            }
        }
    }
}

impl Judge<'_> {
    fn conflicts(&mut self, output: Option<&str>) {
        let conflicts = &self.demands.conflicts;
        if output.is_none() && !conflicts.is_empty() {
            self.unknown(Subject::Conflicts, "whether conflicting software is installed");
        }
        for conflict in conflicts {
            if let Some(found) = output.and_then(|output| conflict.found_in(output)) {
                self.error(Subject::Conflicts, found, &conflict.hint);
            }
        }
    }

    fn peer(&mut self, peer: &NodeName, seen: &PeerSeen) {
        if let Some(why) = &seen.silent {
            let said = format!("the agent of {peer} (port {AGENT_PORT}/tcp) cannot be reached: {why}");
            return self.between(peer, Subject::Reach, said, PACKETS);
        }
        if let Some(ports) = blocked(&seen.there) {
            let said = format!("{peer} cannot be reached at {ports}");
            self.between(peer, Subject::Reach, said, PACKETS);
        }
        if let Some(ports) = blocked(&seen.here) {
            let said = format!("{peer} cannot reach this node at {ports}");
            self.between(peer, Subject::Reach, said, PACKETS);
        }
        let mtu = self.demands.mtu;
        for (passes, way) in [(seen.full_there, "to"), (seen.full_here, "from")] {
            if passes == Some(false) {
                let said = format!("packets of {mtu} bytes do not pass {way} {peer}");
                let remedy =
                    format!("set an MTU of {mtu} or more on both machines and on all that lies between them");
                self.between(peer, Subject::Mtu, said, remedy);
            }
        }
        self.clock(peer, seen.ahead_ms);
    }

    fn clock(&mut self, peer: &NodeName, ahead_ms: i64) {
        let off = ahead_ms.unsigned_abs();
        let Some(severity) = clock_severity(off) else { return };
        let word = if ahead_ms > 0 { "behind" } else { "ahead of" };
        let said = format!("its clock is {} seconds {word} that of {peer}", off / 1000);
        self.between(peer, Subject::Clock, said, SET_CLOCK);
        if let Some(lack) = self.lacks.last_mut() {
            lack.severity = lack.severity.max(severity);
        }
    }
}

/// How bad it is that two clocks differ by so many milliseconds, if it is.
pub fn clock_severity(off: u64) -> Option<Severity> {
    match off {
        0..CLOCK_WARNING_MS => None,
        CLOCK_WARNING_MS..CLOCK_ERROR_MS => Some(Severity::Warning),
        _ => Some(Severity::Error),
    }
}

/// The ports that cannot be reached, each with why.
fn blocked(ports: &BTreeMap<Port, Reached>) -> Option<String> {
    let blocked = ports.iter().filter_map(|(port, reached)| match reached {
        Reached::Open | Reached::Closed => None,
        Reached::Blocked(why) => Some(format!("{}/{} ({why})", port.number, port.protocol.as_str())),
    });
    let blocked = blocked.collect::<Vec<_>>().join(", ");
    (!blocked.is_empty()).then_some(blocked)
}

/// `1500` as `1.5`.
fn processors(thousandths: u64) -> String {
    let (whole, part) = (thousandths / 1000, thousandths % 1000);
    let part = format!("{part:03}");
    match part.trim_end_matches('0') {
        "" => whole.to_string(),
        part => format!("{whole}.{part}"),
    }
}

fn listed(folders: &[&str]) -> String {
    folders.iter().map(|folder| format!("`{folder}`")).collect::<Vec<_>>().join(", ")
}
