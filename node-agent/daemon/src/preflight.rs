//! Measures whether the machine meets the stack's requirements.
//!
//! [`castrum_model::preflight::evaluate_requirements`] evaluates the result. A value that cannot be measured
//! is omitted, which fails its requirement.

mod listeners;
mod path_mtu;
pub(crate) mod peers;
mod ports;
mod reachability;
pub(crate) mod sites;

use std::collections::BTreeSet;
use std::process::Command;

use castrum_model::network::Port;
use castrum_model::preflight::{
    CONFLICTS_SCRIPT, Conflict, Measurements, PLATFORM_SCRIPT, Platform, RESOURCES_SCRIPT, Requirements,
};

use crate::paths::Paths;

pub use listeners::ProbeListeners;

/// Measures this machine for `requirements`; ports and conflicts only if `is_fresh` (nothing is
/// installed). `probe_ports`, which this agent itself listens on, count as free. This function blocks on the
/// disk.
pub fn measure(
    paths: &Paths,
    requirements: &Requirements,
    is_fresh: bool,
    probe_ports: &BTreeSet<Port>,
) -> Measurements {
    let arguments =
        std::iter::once(paths.root().display().to_string()).chain(requirements.resource_subjects());
    let resources = call_shell_function(RESOURCES_SCRIPT, "measure_resources", arguments).unwrap_or_default();
    let mut measurements = Measurements {
        is_fresh,
        // Unlike `nproc`, this respects a container's CPU quota.
        millicpus: std::thread::available_parallelism().ok().map(|cpus| cpus.get() as u64 * 1000),
        platform: requirements.platform.as_ref().and_then(describe_platform),
        ..Measurements::of_resources(requirements, &resources)
    };

    if is_fresh {
        measurements.conflicts = find_conflicts(&requirements.conflicts);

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
    output.status.success().then(|| String::from_utf8_lossy_owned(output.stdout))
}

/// Returns a port that no other test uses: below the ephemeral range, and derived from the process ID.
#[cfg(test)]
fn test_port(offset: u16) -> u16 {
    10_000 + u16::try_from(std::process::id() % 2_500).unwrap_or_default() * 8 + offset
}

#[cfg(test)]
mod tests {
    use std::fs;

    use castrum_model::preflight::{KernelRequirement, Sign};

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

    #[test]
    fn kernel_features_are_detected_from_every_source() {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::new(dir.path());
        let release = rustix::system::uname().release().to_string_lossy().into_owned();
        let put = |path: String, text: &str| {
            let path = paths.at(&path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        put("/proc/filesystems".into(), "nodev\toverlay\n\text4\n");
        put("/sys/module/bridge/refcnt".into(), "0");
        put(format!("/lib/modules/{release}/modules.builtin"), "kernel/drivers/net/veth.ko\n");
        put(format!("/lib/modules/{release}/modules.dep"), "kernel/net/nf-nat.ko.xz: kernel/net/core.ko\n");
        put(format!("/boot/config-{release}"), "CONFIG_VXLAN=y\nCONFIG_IP_VS=m\nCONFIG_FUSE_FS=y\n");
        put("/proc/sys/fs/inotify/max_user_instances".into(), "128\n");
        put("/sys/fs/cgroup/cgroup.controllers".into(), "cpuset memory\n");
        let requirements = [
            ("cgroup:memory", Some(1)),
            ("cgroup:cpu", Some(0)),
            ("filesystem:overlay", Some(1)),
            ("filesystem:ext4", Some(1)),
            ("filesystem:fuse", Some(1)),
            ("filesystem:ext", Some(0)),
            ("module:bridge", Some(1)),
            ("module:veth", Some(1)),
            ("module:nf_nat", Some(1)),
            ("module:core", Some(0)),
            ("module:vxlan", Some(1)),
            ("module:ip_vs", Some(0)),
            ("sysctl:fs.inotify.max_user_instances>=256", Some(128)),
            ("sysctl:fs.nothing>=1", None),
        ];
        for (text, value) in requirements {
            let requirement: KernelRequirement = text.parse().unwrap();
            let required = Requirements { kernel: [requirement.clone()].into(), ..Requirements::default() };
            let measured = measure(&paths, &required, false, &BTreeSet::new()).kernel;
            assert_eq!(measured.get(&requirement).copied(), value, "{text}");
        }
    }
}
