//! Compares measurements with requirements, and describes each failure with a hint.

use std::collections::BTreeMap;

use super::{
    DiskMeasurement, KernelRequirement, Measurements, PathMtu, PathState, PeerMeasurement, PreflightCategory,
    PreflightFailure, Reachability, Recommendation, Requirements, ServedPort, Severity, SitePath,
};
use crate::names::NodeName;
use crate::network::{AGENT_PORT, Port};

/// A machine that has less than the required memory, but at least this percentage of it, causes only a warning.
/// A 2 GiB machine reports slightly less than 2 GiB.
const MEMORY_TOLERANCE_PERCENT: u64 = 90;
/// The free inodes that each checked file system needs. Bundles and data hold a few thousand files.
const MIN_FREE_INODES: u64 = 10_000;
/// The clock skew that causes a warning. Smaller differences may be request latency.
pub const CLOCK_WARNING_MS: u64 = 3_000;
/// The clock skew that is an error: log timestamps mislead, and new certificates may not be valid yet.
const CLOCK_ERROR_MS: u64 = 30_000;
pub const CLOCK_HINT: &str = "enable time synchronization: `timedatectl set-ntp true`";
const FIREWALL_HINT: &str =
    "allow the traffic on both machines and between them; `castrum get firewall` prints the required rules";
pub const ROUTE_HINT: &str = "add routes between the sites in both directions, and allow the traffic in their \
    firewalls; `castrum get firewall` prints the required rules";
/// The round-trip time between masters above which preflight warns. It is etcd's default heartbeat interval.
const MASTER_RTT_WARNING_MS: u64 = 100;

/// Returns the `requirements` that a machine with these `measurements` does not meet.
pub fn evaluate_requirements(
    requirements: &Requirements,
    measurements: &Measurements,
) -> Vec<PreflightFailure> {
    let mut evaluator = Evaluator { requirements, failures: Vec::new() };
    evaluator.platform(measurements.platform.as_deref());
    evaluator.cpus(measurements.millicpus);
    evaluator.memory(measurements.memory_mib);
    evaluator.kernel(&measurements.kernel);
    for path in &measurements.paths {
        evaluator.path(path);
    }

    if measurements.is_fresh {
        evaluator.conflicts(measurements.conflicts.as_deref());
        evaluator.disks(&measurements.disks);
        evaluator.ports(measurements);
        for (peer, measured) in &measurements.peers {
            // An unreachable path is already reported, with a more specific hint.
            if measurements.paths.iter().any(|path| path.peer == *peer && path.rtt_us().is_none()) {
                continue;
            }

            let first_new = evaluator.failures.len();
            evaluator.peer(peer, measured);
            for failure in &mut evaluator.failures[first_new..] {
                failure.peer = Some(peer.clone());
            }
        }
    }
    evaluator.failures
}

struct Evaluator<'a> {
    requirements: &'a Requirements,
    failures: Vec<PreflightFailure>,
}

impl Evaluator<'_> {
    /// Records an error, or a warning if the blueprint ignores its category. Returns it for further changes.
    fn error(&mut self, category: PreflightCategory, message: String, hint: &str) -> &mut PreflightFailure {
        if self.requirements.ignored.contains(&category) {
            return self.warning(category, format!("{message} (ignored by the blueprint)"), hint);
        }
        let severity = Severity::Error;
        let hint = hint.to_owned();
        self.failures.push_mut(PreflightFailure { category, severity, message, hint, peer: None })
    }

    fn warning(&mut self, category: PreflightCategory, message: String, hint: &str) -> &mut PreflightFailure {
        let severity = Severity::Warning;
        let hint = hint.to_owned();
        self.failures.push_mut(PreflightFailure { category, severity, message, hint, peer: None })
    }

    fn not_measured(&mut self, category: PreflightCategory, subject: &str) {
        self.error(category, format!("failed to determine {subject}"), "check the agent log on the node");
    }

    fn platform(&mut self, output: Option<&str>) {
        let Some(platform) = &self.requirements.platform else { return };
        let Some(output) = output else {
            return self.not_measured(PreflightCategory::Os, "the operating system");
        };
        for (message, hint) in platform.unmet(output) {
            self.error(PreflightCategory::Os, message, &hint);
        }
    }

    fn cpus(&mut self, measured: Option<u64>) {
        let required = self.requirements.millicpus;
        match measured {
            None if required > 0 => self.not_measured(PreflightCategory::Cpus, "the number of CPUs"),
            Some(measured) if measured < required => {
                let measured = format_cpus(measured);
                let required = format_cpus(required);
                let message =
                    format!("the machine has {measured} CPUs, but its components require {required}");
                self.error(PreflightCategory::Cpus, message, "give the machine more CPUs");
            }
            _ => {}
        }
    }

    fn memory(&mut self, measured: Option<u64>) {
        let category = PreflightCategory::Memory;
        let required = self.requirements.memory_mib;
        match measured {
            None if required > 0 => self.not_measured(category, "the amount of memory"),
            Some(measured) if measured < required => {
                let message = format!(
                    "the machine has {measured} MiB of memory, but its components require {required} MiB"
                );
                let hint = "give the machine more memory";
                if measured * 100 < required * MEMORY_TOLERANCE_PERCENT {
                    self.error(category, message, hint);
                } else {
                    self.warning(category, message, hint);
                }
            }
            _ => {}
        }
    }

    /// Checks each file system against the summed requirements of the directories on it.
    fn disks(&mut self, measured: &BTreeMap<String, DiskMeasurement>) {
        let mut systems: BTreeMap<u64, (&DiskMeasurement, Vec<&str>, u64)> = BTreeMap::new();
        for (dir, required) in &self.requirements.disk_mib {
            let Some(disk) = measured.get(dir) else {
                self.not_measured(PreflightCategory::Disk, &format!("the free space for `{dir}`"));
                continue;
            };
            let (_, dirs, total) = systems.entry(disk.device).or_insert((disk, Vec::new(), 0));
            dirs.push(dir);
            *total += required;
        }

        for (disk, dirs, required) in systems.into_values() {
            let dirs = format!("`{}`", dirs.join("`, `"));
            if disk.free_mib < required {
                let message =
                    format!("{} MiB are free for {dirs}, but {required} MiB are required", disk.free_mib);
                let hint = format!("free up space, or mount a larger disk at one of {dirs}");
                self.error(PreflightCategory::Disk, message, &hint);
            }
            if let Some(free) = disk.free_inodes.filter(|free| *free < MIN_FREE_INODES) {
                let message = format!("the file system of {dirs} has only {free} free inodes");
                let hint = "delete files, or re-create the file system with more inodes";
                self.error(PreflightCategory::Inodes, message, hint);
            }
        }
    }

    fn kernel(&mut self, measured: &BTreeMap<KernelRequirement, u64>) {
        let category = PreflightCategory::Kernel;
        let requirements = self.requirements;
        for requirement in &requirements.kernel {
            if !measured.contains_key(requirement) {
                self.not_measured(category, &format!("whether the kernel has `{requirement}`"));
            } else if let Some((message, hint)) = unmet_kernel_requirement(requirement, measured) {
                self.error(category, message, &hint);
            }
        }
        for Recommendation { kernel, warning } in &requirements.recommended {
            // Several features may share a warning, which is then reported once.
            let is_reported = self.failures.iter().any(|failure| failure.message.starts_with(warning));
            if !is_reported && let Some((cause, hint)) = unmet_kernel_requirement(kernel, measured) {
                self.warning(category, format!("{warning}: {cause}"), &hint);
            }
        }
    }

    fn ports(&mut self, measurements: &Measurements) {
        for ServedPort { port, component, .. } in &self.requirements.ports {
            match measurements.ports.get(port) {
                None => self.not_measured(PreflightCategory::Ports, &format!("whether port {port} is free")),
                Some(Some(holder)) => {
                    let message = format!("port {port}, which {component} needs, is in use by {holder}");
                    let hint = "stop that process, or move it to another port";
                    self.error(PreflightCategory::Ports, message, hint);
                }
                Some(None) => {}
            }
        }
    }

    fn conflicts(&mut self, output: Option<&str>) {
        let conflicts = &self.requirements.conflicts;
        if output.is_none() && !conflicts.is_empty() {
            self.not_measured(PreflightCategory::Conflicts, "whether conflicting software is installed");
        }
        for conflict in conflicts {
            if let Some(found) = output.and_then(|output| conflict.found_in(output)) {
                self.error(PreflightCategory::Conflicts, found, &conflict.hint);
            }
        }
    }

    fn path(&mut self, SitePath { from, to, peer, between_masters, state }: &SitePath) {
        let route = format!("from site {from} to site {to} ({peer})");
        let (rtt_ms, mtu) = match state {
            PathState::Reachable { rtt_us, mtu } => (rtt_us / 1000, *mtu),
            PathState::Unreachable(reason) => {
                let message = format!("cannot connect {route} on port {AGENT_PORT}/tcp: {reason}");
                self.error(PreflightCategory::Reach, message, ROUTE_HINT).peer = Some(peer.clone());
                return;
            }
        };

        if let Some(PathMtu { path, interface, is_black_hole }) = mtu
            && path < interface
        {
            let mut message =
                format!("the path MTU {route} is {path}, below the interface MTU of {interface}");
            let mut hint = format!("raise the MTU between the sites, or set the nodes' MTU to {path}");
            if is_black_hole {
                message.push_str(", and larger packets are dropped silently");
                hint.push_str("; allow ICMP \"fragmentation needed\" messages, or TCP connections may hang");
            }
            self.warning(PreflightCategory::Mtu, message, &hint).peer = Some(peer.clone());
        }

        if *between_masters && rtt_ms > MASTER_RTT_WARNING_MS {
            let message = format!("the round-trip time between masters {route} is {rtt_ms} ms");
            let hint = format!(
                "keep the masters within {MASTER_RTT_WARNING_MS} ms of each other, or etcd writes slowly and may lose its leader"
            );
            self.warning(PreflightCategory::Reach, message, &hint).peer = Some(peer.clone());
        }
    }

    fn peer(&mut self, peer: &NodeName, measured: &PeerMeasurement) {
        if let Some(reason) = &measured.agent_error {
            let message = format!("the agent of {peer} (port {AGENT_PORT}/tcp) cannot be reached: {reason}");
            self.error(PreflightCategory::Reach, message, FIREWALL_HINT);
            return;
        }

        if let Some(ports) = blocked(&measured.outbound) {
            let message = format!("{peer} cannot be reached at {ports}");
            self.error(PreflightCategory::Reach, message, FIREWALL_HINT);
        }
        if let Some(ports) = blocked(&measured.inbound) {
            let message = format!("{peer} cannot reach this node at {ports}");
            self.error(PreflightCategory::Reach, message, FIREWALL_HINT);
        }

        let mtu = self.requirements.mtu;
        for (passes, direction) in [(measured.mtu_outbound, "to"), (measured.mtu_inbound, "from")] {
            if passes == Some(false) {
                let message = format!("packets of {mtu} bytes do not pass {direction} {peer}");
                let hint =
                    format!("set an MTU of at least {mtu} on both machines and on the network between them");
                self.error(PreflightCategory::Mtu, message, &hint);
            }
        }

        let skew_ms = measured.ahead_ms.unsigned_abs();
        let Some(severity) = clock_severity(skew_ms) else { return };
        let direction = if measured.ahead_ms > 0 { "behind" } else { "ahead of" };
        let message = format!("the clock is {} seconds {direction} that of {peer}", skew_ms / 1000);
        let failure = self.error(PreflightCategory::Clock, message, CLOCK_HINT);
        // `Warning` sorts after `Error`, so this keeps the milder severity.
        failure.severity = failure.severity.max(severity);
    }
}

/// The message and the hint for a kernel requirement that is not met. A missing measurement counts as 0.
fn unmet_kernel_requirement(
    requirement: &KernelRequirement,
    measured: &BTreeMap<KernelRequirement, u64>,
) -> Option<(String, String)> {
    let value = measured.get(requirement).copied().unwrap_or_default();
    match requirement {
        KernelRequirement::Sysctl(name, minimum) if value < *minimum => Some((
            format!("`{name}` is {value}, but at least {minimum} is required"),
            format!("set it with `sysctl -w {name}={minimum}`, and in `/etc/sysctl.d/`"),
        )),
        KernelRequirement::Filesystem(name) if value == 0 => Some((
            format!("the kernel does not support the `{name}` file system"),
            format!("run `modprobe {name}`, or boot a kernel that supports it"),
        )),
        KernelRequirement::Module(name) if value == 0 => Some((
            format!("the kernel has no `{name}`, neither built in nor as a module"),
            "boot a kernel that includes it, such as the Debian kernel".to_owned(),
        )),
        KernelRequirement::Cgroup(name) if value == 0 => Some((
            format!("the cgroup v2 controller `{name}` is not available"),
            "boot the machine, or the host of a `local` site, with `systemd.unified_cgroup_hierarchy=1`"
                .to_owned(),
        )),
        _ => None,
    }
}

/// The severity of a clock skew in milliseconds; `None` if the skew is acceptable.
pub fn clock_severity(skew_ms: u64) -> Option<Severity> {
    match skew_ms {
        0..CLOCK_WARNING_MS => None,
        CLOCK_WARNING_MS..CLOCK_ERROR_MS => Some(Severity::Warning),
        _ => Some(Severity::Error),
    }
}

/// Lists the blocked ports with their errors; `None` if no port is blocked.
fn blocked(ports: &BTreeMap<Port, Reachability>) -> Option<String> {
    let blocked = ports.iter().filter_map(|(port, reachability)| match reachability {
        Reachability::Open | Reachability::Closed => None,
        Reachability::Blocked(reason) => Some(format!("{port} ({reason})")),
    });
    let blocked = blocked.collect::<Vec<_>>().join(", ");
    (!blocked.is_empty()).then_some(blocked)
}

/// Formats thousandths of a CPU: `1500` becomes `1.5`.
fn format_cpus(thousandths: u64) -> String {
    let decimal = format!("{}.{:03}", thousandths / 1000, thousandths % 1000);
    decimal.trim_end_matches('0').trim_end_matches('.').to_owned()
}
