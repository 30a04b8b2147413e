//! Checks existing hosts before they are claimed.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::LazyLock;

use castrum_model::diagnostic::Severity;
use castrum_model::names::{ResourcePath, Timestamp};
use castrum_model::network::{Ipv4Net, overlap};
use castrum_model::preflight::{
    CLOCK_HINT, CONFLICTS_SCRIPT, Measurements, PLATFORM_SCRIPT, PreflightCategory, RESOURCES_SCRIPT,
    clock_severity, evaluate_requirements,
};
use castrum_model::resource::ExistingMachine;
use castrum_provider::{Failure, now};
use itertools::Itertools;

use crate::address::is_supported;
use crate::firewall::{Traffic, host_range, parse_range};
use crate::machine::ScriptOutput;
use crate::owner::Owner;
use crate::provider::{SshProvider, addresses};

static CHECK: LazyLock<String> = LazyLock::new(|| {
    [CONFLICTS_SCRIPT, PLATFORM_SCRIPT, RESOURCES_SCRIPT, include_str!("scripts/check.sh")].concat()
});

/// A route with a shorter prefix stands for the default route, like the `0.0.0.0/1` and `128.0.0.0/1` of a VPN.
const MIN_ROUTE_PREFIX: u8 = 8;
/// etcd's FAQ asks that 99 % of the writes to its log take less than this many milliseconds.
const MAX_FSYNC_MS: u64 = 10;

impl SshProvider {
    pub(crate) async fn check_hosts(&self) -> Vec<Failure> {
        let started = now();
        let checked =
            self.run_on_all(self.hosts.machines.iter(), &CHECK, |path| self.check_arguments(path)).await;
        let period = started..=now();

        let node_addresses: Vec<_> = checked
            .iter()
            .filter_map(|(_, machine, output)| {
                machine.private_address.or(self.own_address(machine, output.as_ref().ok()?))
            })
            .collect();
        let sources = self.traffic_sources(&node_addresses);

        // The firewalls of the nodes must admit a new host. Without a new host, they must not block a repair.
        let has_new_host =
            checked.iter().any(|(.., output)| output.as_ref().is_ok_and(|output| !is_claimed(output)));
        let checks_firewalls = !self.hosts.ignored.contains(&PreflightCategory::Firewall);

        let mut failures = Vec::new();
        for (path, machine, output) in checked {
            match output {
                Err(_) if self.hosts.enrolled.contains(path) => {}
                Err(failure) => failures.push(failure),
                Ok(output) if is_claimed(&output) && self.own_claim(&output).is_none() => {
                    failures.push(self.not_owned(path, machine, Owner::parse(&output.text)));
                }
                Ok(output) => {
                    failures.extend(self.unmet_requirements(path, machine, &output, &period));
                    failures.extend(self.range_conflicts(machine, &output));
                    let address = machine.private_address.or(self.own_address(machine, &output));
                    failures
                        .extend(address.and_then(|address| {
                            unusable_address(machine, address, &output, &node_addresses)
                        }));
                    if checks_firewalls {
                        let own = address.and_then(host_range);
                        let others = sources.iter().copied().filter(|source| Some(*source) != own).collect();
                        for mut failure in
                            Traffic::new(&self.hosts, path, others).check(&machine.id(), &output)
                        {
                            failure.is_warning |= !has_new_host;
                            failures.push(failure);
                        }
                    }
                }
            }
        }
        failures
    }

    fn check_arguments(&self, path: &ResourcePath) -> Vec<String> {
        let ports = self.hosts.listening.get(path).into_iter().flatten();
        let mut arguments: Vec<_> =
            ports.map(|port| format!("{}:{}", port.protocol.as_str(), port.number)).collect();
        if let Some(requirements) = self.hosts.requirements.get(path) {
            let programs = requirements.platform.iter().flat_map(|platform| &platform.programs);
            let signs = requirements.conflicts.iter().flat_map(|conflict| &conflict.signs);
            arguments.extend(programs.map(|program| format!("program:{program}")));
            arguments.extend(signs.map(ToString::to_string));
            arguments.extend(requirements.resource_subjects());
        }
        arguments
    }

    /// The ranges of all nodes and containers. `observed` has the node addresses of the hosts that answered.
    fn traffic_sources(&self, observed: &[IpAddr]) -> Vec<Ipv4Net> {
        let enrolled = self.hosts.machines.iter().filter(|(path, _)| self.hosts.enrolled.contains(path));
        let recorded = enrolled
            .filter_map(|(path, machine)| addresses(machine, self.hosts.last_addresses.get(path).copied()).0);

        let mut sources: Vec<_> = observed.iter().copied().chain(recorded).filter_map(host_range).collect();
        sources.retain(|host| !self.hosts.node_ranges.iter().any(|range| range.contains(host)));
        sources.extend(&self.hosts.node_ranges);
        sources.extend(self.hosts.container_ranges.iter().map(|range| range.range.trunc()));
        sources.into_iter().sorted().dedup().collect()
    }

    /// The script ran during `period`, by the clock of this machine.
    fn unmet_requirements(
        &self,
        path: &ResourcePath,
        machine: &ExistingMachine,
        output: &ScriptOutput,
        period: &RangeInclusive<Timestamp>,
    ) -> Vec<Failure> {
        let mut failures = Vec::new();
        let mut add = |severity: Severity, problem: &str, hint: &str| {
            let message = format!("on machine `{}`, {problem}", machine.address);
            let is_warning = severity == Severity::Warning;
            failures.push(Failure { is_warning, ..Failure::unsupported(message).with_hint(hint) });
        };

        for missing in output.values("lacks") {
            add(
                Severity::Error,
                &format!("the operating system lacks {missing}"),
                "use a Linux machine with systemd",
            );
        }
        if !is_claimed(output)
            && let Some(requirements) = self.hosts.requirements.get(path)
        {
            let measurements = Measurements {
                is_fresh: true,
                conflicts: Some(output.text.clone()),
                platform: Some(output.text.clone()),
                ..Measurements::of_resources(requirements, &output.text)
            };
            for failure in evaluate_requirements(requirements, &measurements) {
                add(failure.severity, &failure.message, &failure.hint);
            }
        }

        let number = |key| output.values(key).find_map(|text| text.parse::<u64>().ok());
        let skew_ms = number("clock").map_or(0, |clock| {
            Timestamp(clock).since(*period.end()).max(period.start().since(Timestamp(clock)))
        });
        if !self.hosts.ignored.contains(&PreflightCategory::Clock)
            && let Some(severity) = clock_severity(skew_ms)
        {
            add(severity, &format!("the clock differs from yours by {} seconds", skew_ms / 1000), CLOCK_HINT);
        }
        if let Some(latency) = number("fsync-ms").filter(|latency| *latency > MAX_FSYNC_MS) {
            let problem =
                format!("a write to disk takes {latency} ms, but etcd expects at most {MAX_FSYNC_MS} ms");
            add(Severity::Warning, &problem, "mount an SSD at `/var/lib/castrum`, or expect a slow API");
        }

        for file in output.values("file") {
            add(
                Severity::Error,
                &format!(
                    "`{file}` exists although no cluster has claimed the machine; Castrum would overwrite or delete it"
                ),
                "use another machine, or empty `/opt/castrum`, `/var/lib/castrum` and `/var/log/castrum` and remove all `castrum-*` units",
            );
        }
        for (number, protocol) in output.values("port").filter_map(|port| port.split_once('/')) {
            let problem =
                format!("another process already listens on port {number}/{protocol}, which the node needs");
            let hint = format!(
                "find the process with `ss -lnp 'sport = :{number}'` and stop it, or use another machine"
            );
            add(Severity::Error, &problem, &hint);
        }
        failures
    }

    /// Reports each container range that contains the host's address, or overlaps one of its routes.
    fn range_conflicts(&self, machine: &ExistingMachine, output: &ScriptOutput) -> Vec<Failure> {
        let conflicts = self.hosts.container_ranges.iter().filter_map(|range| {
            let message = match self.own_address(machine, output) {
                Some(address) if range.contains(address) => {
                    format!("the address {address} of machine `{}` is in {range}", machine.address)
                }
                _ if self.hosts.ignored.contains(&PreflightCategory::Routes) => return None,
                _ => {
                    let route = output
                        .values("route")
                        .find(|route| destination(route).is_some_and(|to| overlap(to, range.range)))?;
                    format!("the route `{}` of machine `{}` overlaps {range}", route.trim(), machine.address)
                }
            };
            Some(Failure::unsupported(message).with_hint(range.hint()))
        });
        conflicts.collect()
    }
}

fn is_claimed(output: &ScriptOutput) -> bool {
    output.values("claimed").next().is_some()
}

/// `route` starts with `[TYPE] DESTINATION`, as in ip-route(8). `None` for a default route.
pub(crate) fn destination(route: &str) -> Option<Ipv4Net> {
    route.split(' ').take(2).find_map(parse_range).filter(|range| range.prefix_len() >= MIN_ROUTE_PREFIX)
}

/// Reports a host whose node address cannot work, as behind a tunnel or NAT. `addresses`
/// has the node address of every host.
fn unusable_address(
    machine: &ExistingMachine,
    address: IpAddr,
    output: &ScriptOutput,
    addresses: &[IpAddr],
) -> Option<Failure> {
    // The address of a claimed host must not block a repair.
    let is_foreign = !is_claimed(output) && output.addresses.lacks(address) && !address.is_loopback();

    let problem = if !is_supported(address) {
        "a node needs an IPv4 address that is not link-local"
    } else if is_foreign {
        "none of its interfaces has that address, as behind NAT"
    } else if machine.private_address.is_some() {
        return None;
    } else if addresses.iter().filter(|other| **other == address).count() > 1 {
        "another machine would use the same one"
    } else if address.is_loopback() && (addresses.len() > 1 || machine.address.parse() != Ok(address)) {
        "other nodes cannot reach a loopback address"
    } else {
        return None;
    };
    let message = format!("machine `{}` would use the node address {address}, but {problem}", machine.id());
    let hint = "set the machine's `privateAddress` to one of its own IPv4 addresses (see `ip -4 address`) that the other nodes reach; a host with only IPv6 first needs one, which may be private";
    Some(Failure::unsupported(message).with_hint(hint))
}
