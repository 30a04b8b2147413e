//! Measures whether the machine meets the stack's requirements.
//!
//! [`judge`](castrum_model::preflight::judge) evaluates the result. A value that cannot be measured is omitted, and fails.

mod kernel;
mod listeners;
pub(crate) mod peers;
pub(crate) mod ports;
mod reachability;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use castrum_model::network::Port;
use castrum_model::preflight::{CONFLICTS_SCRIPT, Conflict, Demands, DiskSeen, Lookup, Measures};
use rustix::fs::statvfs;

use crate::paths::Paths;

pub use listeners::Listeners;

const MIB: u64 = 1 << 20;
/// No resolver that is of use takes longer, in seconds.
const LOOKUP: &str = "3";

/// Looks at everything of this machine that `demands` names; `address` is the node's own inside the cluster, and `listens` are
/// ports that this agent itself listens on. It waits for the disk and for the resolver, so it wants a thread of its own.
pub fn measure(
    paths: &Paths,
    demands: &Demands,
    address: Option<IpAddr>,
    bare: bool,
    listens: &BTreeSet<Port>,
) -> Measures {
    let mut measures = Measures {
        bare,
        millicpus: std::thread::available_parallelism().ok().map(|cpus| cpus.get() as u64 * 1000),
        memory_mib: memory(paths),
        disks: BTreeMap::new(),
        kernel: kernel::look(paths, &demands.kernel),
        names: demands.names.iter().map(|lookup| (*lookup, resolve(*lookup, address))).collect(),
        ports: BTreeMap::new(),
        conflicts: None,
        peers: BTreeMap::new(),
    };
    if bare {
        measures.conflicts = find_conflicts(&demands.conflicts);
        let disk = |folder: &String| Some((folder.clone(), disk(&paths.at(folder))?));
        measures.disks = demands.disk_mib.keys().filter_map(disk).collect();
        let ports = demands.ports.iter().map(|served| served.port);
        let (own, others): (Vec<Port>, Vec<Port>) = ports.partition(|port| listens.contains(port));
        measures.ports = ports::look(paths, others.into_iter());
        measures.ports.extend(own.into_iter().map(|port| (port, None)));
    }
    measures
}

/// Runs [`CONFLICTS_SCRIPT`] and returns its output; `None` if the script fails.
fn find_conflicts(conflicts: &[Conflict]) -> Option<String> {
    let signs = conflicts.iter().flat_map(|conflict| &conflict.signs).map(ToString::to_string);
    let script = format!("{CONFLICTS_SCRIPT}find_conflicts \"$@\"");
    let output = Command::new("sh").args(["-c", &script, "sh"]).args(signs).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// What the machine has, or what its group of processes may use of it.
fn memory(paths: &Paths) -> Option<u64> {
    let text = fs::read_to_string(paths.at("/proc/meminfo")).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let total = line.split_ascii_whitespace().next()?.parse::<u64>().ok()? / 1024;
    let most = fs::read_to_string(paths.at("/sys/fs/cgroup/memory.max")).ok();
    let most = most.and_then(|text| text.trim().parse::<u64>().ok()).map(|bytes| bytes / MIB);
    Some(most.map_or(total, |most| most.min(total)))
}

/// The file system that a folder is on, or will be: that of the nearest folder above it which is there.
fn disk(folder: &Path) -> Option<DiskSeen> {
    let there = folder.ancestors().find(|path| path.is_dir())?;
    let device = std::os::unix::fs::MetadataExt::dev(&fs::metadata(there).ok()?);
    let seen = statvfs(there).ok()?;
    Some(DiskSeen {
        device,
        free_mib: seen.f_bavail.saturating_mul(seen.f_frsize) / MIB,
        // File systems that make inodes as they need them say that they have none.
        free_inodes: (seen.f_files > 0).then_some(seen.f_favail),
    })
}

/// Asks the machine's own resolver, as other programs do: a static binary has none.
fn resolve(lookup: Lookup, address: Option<IpAddr>) -> Result<String, String> {
    let what = match lookup {
        Lookup::HostName => rustix::system::uname().nodename().to_string_lossy().into_owned(),
        Lookup::Address => address.ok_or("the node has no address yet")?.to_string(),
    };
    let command = ["getent", if lookup == Lookup::HostName { "ahosts" } else { "hosts" }];
    let asked = Command::new("timeout")
        .args([LOOKUP, command[0], command[1], &what])
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("cannot run `getent`: {error}"))?;
    let answer = String::from_utf8_lossy(&asked.stdout);
    let first = answer.split_ascii_whitespace().nth(usize::from(lookup == Lookup::Address));
    match (asked.status.code(), first) {
        (Some(0), Some(first)) => Ok(first.to_owned()),
        (Some(124), _) => Err(format!("no answer about `{what}` within {LOOKUP} seconds")),
        _ => Err(format!("`{what}` is not known")),
    }
}

/// A port that no other test takes: below those that the system hands out, and this process's own.
#[cfg(test)]
fn quiet_port(offset: u16) -> u16 {
    10_000 + u16::try_from(std::process::id() % 2_500).unwrap_or_default() * 8 + offset
}

#[cfg(test)]
mod tests {
    use castrum_model::preflight::Sign;

    use super::*;

    #[test]
    fn this_machine_has_what_every_machine_has() {
        let paths = Paths::new("/");
        let kernel = ["filesystem:proc", "sysctl:kernel.pid_max>=1", "filesystem:nothing-of-the-kind"];
        let demands = Demands {
            disk_mib: [("/var/lib/castrum/not-there-yet/at-all".to_owned(), 1)].into(),
            kernel: kernel.iter().map(|text| text.parse().unwrap()).collect(),
            ..Demands::default()
        };
        let measures = measure(&paths, &demands, None, true, &BTreeSet::new());
        assert!(measures.millicpus.unwrap() >= 1000);
        assert!(measures.memory_mib.unwrap() > 64);
        let disk = &measures.disks["/var/lib/castrum/not-there-yet/at-all"];
        assert_eq!(disk.device, std::os::unix::fs::MetadataExt::dev(&fs::metadata("/var/lib").unwrap()));
        let seen = |text: &str| measures.kernel[&text.parse().unwrap()];
        assert_eq!(seen("filesystem:proc"), 1);
        assert_eq!(seen("filesystem:nothing-of-the-kind"), 0);
        assert!(seen("sysctl:kernel.pid_max>=1") > 1);
    }

    #[test]
    fn a_bound_socket_is_a_conflict_and_a_stale_socket_file_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name).display().to_string();
        let _listener = std::os::unix::net::UnixListener::bind(path("bound")).unwrap();
        std::os::unix::fs::symlink(path("bound"), path("link")).unwrap();
        fs::write(path("stale"), "").unwrap();
        let signs = ["bound", "link", "stale"].map(|name| Sign::Socket(path(name))).into();
        let conflict = Conflict { software: "a daemon".to_owned(), signs, hint: String::new() };
        let expected = format!("conflict socket:{}\nconflict socket:{}\n", path("bound"), path("link"));
        assert_eq!(find_conflicts(&[conflict]), Some(expected));
    }

    #[test]
    fn an_address_that_nobody_knows_does_not_resolve() {
        let unknown = resolve(Lookup::Address, Some([203, 0, 113, 77].into())).unwrap_err();
        assert!(unknown.contains("203.0.113.77"), "{unknown}");
        assert_eq!(resolve(Lookup::Address, Some([127, 0, 0, 1].into())), Ok("localhost".to_owned()));
        assert!(resolve(Lookup::Address, None).is_err());
    }
}
