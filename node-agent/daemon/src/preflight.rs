//! Measures whether the machine meets the stack's requirements.
//!
//! [`castrum_model::preflight::evaluate_requirements`] evaluates the result. A value that cannot be measured
//! is omitted, which fails its requirement.

mod kernel;
mod listeners;
mod path_mtu;
pub(crate) mod peers;
mod ports;
mod reachability;
pub(crate) mod sites;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use castrum_model::network::Port;
use castrum_model::preflight::{
    CONFLICTS_SCRIPT, Conflict, DiskMeasurement, Measurements, PLATFORM_SCRIPT, Platform, Requirements,
};
use rustix::fs::statvfs;

use crate::paths::Paths;

pub use listeners::ProbeListeners;

const MIB: u64 = 1 << 20;

/// Measures this machine for `requirements`; disks, ports and conflicts only if `is_fresh` (nothing is
/// installed). `probe_ports`, which this agent itself listens on, count as free. This function blocks on the
/// disk.
pub fn measure(
    paths: &Paths,
    requirements: &Requirements,
    is_fresh: bool,
    probe_ports: &BTreeSet<Port>,
) -> Measurements {
    let recommended = requirements.recommended.iter().map(|recommendation| &recommendation.kernel);
    let features = requirements.kernel.iter().chain(recommended).cloned().collect();
    let mut measurements = Measurements {
        is_fresh,
        millicpus: std::thread::available_parallelism().ok().map(|cpus| cpus.get() as u64 * 1000),
        memory_mib: memory(paths),
        kernel: kernel::measure_kernel(paths, &features),
        platform: requirements.platform.as_ref().and_then(describe_platform),
        ..Measurements::default()
    };

    if is_fresh {
        measurements.conflicts = find_conflicts(&requirements.conflicts);
        let disk = |dir: &String| Some((dir.clone(), disk(&paths.at(dir))?));
        measurements.disks = requirements.disk_mib.keys().filter_map(disk).collect();

        let ports = requirements.ports.iter().map(|served| served.port);
        let (own, others): (Vec<Port>, Vec<Port>) = ports.partition(|port| probe_ports.contains(port));
        measurements.ports = ports::find_port_holders(paths, others.into_iter());
        measurements.ports.extend(own.into_iter().map(|port| (port, None)));
    }
    measurements
}

/// Runs [`CONFLICTS_SCRIPT`] and returns its output; `None` if the script fails.
fn find_conflicts(conflicts: &[Conflict]) -> Option<String> {
    let signs = conflicts.iter().flat_map(|conflict| &conflict.signs).map(ToString::to_string);
    call_shell_function(CONFLICTS_SCRIPT, "find_conflicts", signs)
}

/// Runs [`PLATFORM_SCRIPT`] and returns its output; `None` if the script fails.
fn describe_platform(platform: &Platform) -> Option<String> {
    call_shell_function(PLATFORM_SCRIPT, "describe_platform", platform.programs.iter().cloned())
}

fn call_shell_function(script: &str, name: &str, arguments: impl Iterator<Item = String>) -> Option<String> {
    let script = format!("{script}{name} \"$@\"");
    let output = Command::new("sh").args(["-c", &script, "sh"]).args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

fn memory(paths: &Paths) -> Option<u64> {
    let text = fs::read_to_string(paths.at("/proc/meminfo")).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let total = line.split_ascii_whitespace().next()?.parse::<u64>().ok()? / 1024;
    let limit = fs::read_to_string(paths.at("/sys/fs/cgroup/memory.max")).ok();
    let limit = limit.and_then(|text| text.trim().parse::<u64>().ok()).map(|bytes| bytes / MIB);
    Some(limit.map_or(total, |limit| limit.min(total)))
}

/// Measures the file system of `dir`, or of its nearest existing ancestor.
fn disk(dir: &Path) -> Option<DiskMeasurement> {
    let existing = dir.ancestors().find(|path| path.is_dir())?;
    let device = std::os::unix::fs::MetadataExt::dev(&fs::metadata(existing).ok()?);
    let stats = statvfs(existing).ok()?;
    Some(DiskMeasurement {
        device,
        free_mib: stats.f_bavail.saturating_mul(stats.f_frsize) / MIB,
        // File systems that allocate inodes dynamically report a total of zero.
        free_inodes: (stats.f_files > 0).then_some(stats.f_favail),
    })
}

/// Returns a port that no other test uses: below the ephemeral range, and derived from the process ID.
#[cfg(test)]
fn test_port(offset: u16) -> u16 {
    10_000 + u16::try_from(std::process::id() % 2_500).unwrap_or_default() * 8 + offset
}

#[cfg(test)]
mod tests {
    use castrum_model::preflight::Sign;

    use super::*;

    #[test]
    fn measures_cpus_memory_disk_and_kernel_of_this_machine() {
        let paths = Paths::new("/");
        let kernel = ["filesystem:proc", "sysctl:kernel.pid_max>=1", "filesystem:nothing-of-the-kind"];
        let requirements = Requirements {
            disk_mib: [("/var/lib/castrum/not-there-yet/at-all".to_owned(), 1)].into(),
            kernel: kernel.iter().map(|text| text.parse().unwrap()).collect(),
            ..Requirements::default()
        };
        let measurements = measure(&paths, &requirements, true, &BTreeSet::new());
        assert!(measurements.millicpus.unwrap() >= 1000);
        assert!(measurements.memory_mib.unwrap() > 64);
        let disk = &measurements.disks["/var/lib/castrum/not-there-yet/at-all"];
        assert_eq!(disk.device, std::os::unix::fs::MetadataExt::dev(&fs::metadata("/var/lib").unwrap()));
        let value = |text: &str| measurements.kernel[&text.parse().unwrap()];
        assert_eq!(value("filesystem:proc"), 1);
        assert_eq!(value("filesystem:nothing-of-the-kind"), 0);
        assert!(value("sysctl:kernel.pid_max>=1") > 1);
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
    fn this_machine_lacks_only_the_program_that_does_not_exist() {
        let programs = ["sh", "no-such-program"].map(str::to_owned).into();
        let platform = Platform { glibc: Some((2, 17)), programs, ..Platform::default() };
        let unmet = platform.unmet(&describe_platform(&platform).unwrap());
        let messages: Vec<_> = unmet.iter().map(|(message, _)| message.as_str()).collect();
        assert_eq!(messages, ["the program `no-such-program` is not installed"]);
    }
}
