//! Finds the rules that a host's ufw or firewalld lacks, and writes the commands that add them.
//!
//! Open ports are not enough: the host routes its containers' packets, and serves DNS to them. So the commands allow all
//! traffic from nodes and containers. Castrum never runs them, because the firewall belongs to the host's owner.
//! The rules for nodes also cover VRRP, which keepalived sends by unicast from the node's address.

use std::net::IpAddr;

use castrum_model::names::ResourcePath;
use castrum_model::network::{Ipv4Net, PortRange, parse_cidr};
use castrum_model::resource::TrafficSource;
use castrum_provider::Failure;
use itertools::Itertools;

use crate::machine::ScriptOutput;
use crate::provider::ExistingHosts;

/// Ports that clients outside the cluster connect to.
struct ExternalPorts {
    ports: PortRange,
    from: Ipv4Net,
}

/// The traffic that one host's firewall must allow.
#[derive(Default)]
pub(crate) struct Traffic {
    /// The other nodes, and the containers.
    sources: Vec<Ipv4Net>,
    /// The container ranges, if the host forwards the connections of outside clients to them.
    destinations: Vec<Ipv4Net>,
    external: Vec<ExternalPorts>,
}

impl Traffic {
    pub(crate) fn new(hosts: &ExistingHosts, path: &ResourcePath, sources: Vec<Ipv4Net>) -> Self {
        let mut external = Vec::new();
        for rule in hosts.firewall_rules.get(path).into_iter().flatten() {
            let mut ranges = match &rule.from {
                TrafficSource::Admin => hosts.admin_ranges.clone(),
                TrafficSource::Anywhere => vec![Ipv4Net::default()],
                TrafficSource::Cidr(range) => parse_cidr(range).into_iter().collect(),
                _ => continue,
            };
            ranges.retain(|range| !sources.iter().any(|source| source.contains(range)));
            external.extend(ranges.into_iter().map(|from| ExternalPorts { ports: rule.ports, from }));
        }

        let containers = hosts.container_ranges.iter().map(|range| range.range.trunc());
        let destinations = if external.is_empty() { Vec::new() } else { containers.collect() };
        Self { sources, destinations, external }
    }

    /// Reports each active firewall that drops some of this traffic. Dropping only outside clients is a warning.
    pub(crate) fn check(&self, machine: &str, output: &ScriptOutput) -> Vec<Failure> {
        let internal = Self { sources: self.sources.clone(), ..Self::default() };
        let is_warning = internal.ufw(output).is_none() && internal.firewalld(output).is_none();
        let clients = if is_warning { "outside clients" } else { "all nodes and containers" };

        let commands = [("ufw", self.ufw(output)), ("firewalld", self.firewalld(output))];
        let failures = commands.into_iter().filter_map(|(name, command)| {
            let hint = format!(
                "on `{machine}`, run `{}` as root; if your own rules allow this traffic, add `firewall` to `preflight.ignore`",
                command?
            );
            let message = format!("on machine `{machine}`, {name} does not allow the traffic of {clients}");
            Some(Failure { is_warning, ..Failure::unsupported(message).with_hint(hint) })
        });
        failures.chain(self.rate_limits(machine, output)).collect()
    }

    /// Warns about each external port whose first matching rule is a `ufw limit`. Only SSH can do with so few connections.
    fn rate_limits(&self, machine: &str, output: &ScriptOutput) -> Vec<Failure> {
        let is_limited = |ports: &PortRange| {
            let mut rules = output.values("ufw-port");
            rules.find(|rule| opens(rule, *ports)).is_some_and(|rule| rule.ends_with(" limit"))
        };
        let is_ssh = |ports: &PortRange| ports.first == ports.last && Some(ports.first) == output.ssh_port;

        let limited = self
            .external
            .iter()
            .map(|external| external.ports)
            .filter(|ports| is_limited(ports) && !is_ssh(ports));
        let failures = limited.dedup().map(|ports| {
            let port = format!("{}/{}", ports.numbers().replace('-', ":"), ports.protocol.as_str());
            let message = format!("on machine `{machine}`, ufw refuses a client's sixth connection to port {port} in 30 seconds");
            let hint = format!("on `{machine}`, replace the `LIMIT` rule for that port in `ufw status numbered` with `ufw allow {port}`");
            Failure { is_warning: true, ..Failure::unsupported(message).with_hint(hint) }
        });
        failures.collect()
    }

    fn ufw(&self, output: &ScriptOutput) -> Option<String> {
        output.values("ufw").next()?;

        let mut commands = Vec::new();
        if let Some(missing) = missing_ranges(output, &["ufw-input", "ufw-forward"], &self.sources) {
            // `prepend` puts a rule before the owner's `deny` rules.
            commands.push(format!(
                "for s in {missing}; do ufw prepend allow from $s; ufw route prepend allow from $s; done"
            ));
        }
        // Unlike firewalld, ufw drops forwarded packets even after destination NAT.
        if let Some(missing) = missing_ranges(output, &["ufw-forward-to"], &self.destinations) {
            commands.push(format!("for d in {missing}; do ufw route allow to $d; done"));
        }
        for ExternalPorts { ports, from } in self.closed_ports(output, "ufw-port") {
            let numbers = ports.numbers().replace('-', ":");
            let protocol = ports.protocol.as_str();
            // Only a rule without a source also applies to IPv6.
            commands.push(match from.prefix_len() {
                0 => format!("ufw allow {numbers}/{protocol}"),
                _ => format!("ufw allow from {from} to any port {numbers} proto {protocol}"),
            });
        }
        (!commands.is_empty()).then(|| commands.join("; "))
    }

    fn firewalld(&self, output: &ScriptOutput) -> Option<String> {
        let zone = output.values("firewalld-zone").next()?;

        let mut commands = Vec::new();
        if let Some(missing) = missing_ranges(output, &["firewalld-trusted"], &self.sources) {
            commands
                .push(format!("for s in {missing}; do firewall-cmd $p --zone=trusted --add-source=$s; done"));
        }
        for ExternalPorts { ports, from } in self.closed_ports(output, "firewalld-port") {
            let source = if from.prefix_len() == 0 {
                String::new()
            } else {
                format!(" family=ipv4 source address={from}")
            };
            let port = format!("port={} protocol={}", ports.numbers(), ports.protocol.as_str());
            commands.push(format!(
                "firewall-cmd $p --zone={zone} --add-rich-rule='rule{source} port {port} accept'"
            ));
        }
        // Each rule goes into the runtime and the permanent configuration, because a reload would drop other runtime rules.
        (!commands.is_empty()).then(|| format!("for p in '' --permanent; do {}; done", commands.join("; ")))
    }

    /// The external ports that no rule under `key` opens. A rule's source does not matter: the owner may have narrowed it.
    fn closed_ports(&self, output: &ScriptOutput, key: &'static str) -> Vec<&ExternalPorts> {
        let is_open = |ports| output.values(key).any(|rule| opens(rule, ports));
        self.external.iter().filter(|external| !is_open(external.ports)).collect()
    }
}

/// Whether a rule such as `80,443/tcp` or `8000:8999/any limit` covers `ports`.
fn opens(rule: &str, ports: PortRange) -> bool {
    let (numbers, protocol) = rule.trim_suffix(" limit").split_once('/').unwrap_or_default();
    let covers = |range: &str| {
        let (first, last) = range.split_once([':', '-']).unwrap_or((range, range));
        first.parse::<u16>().is_ok_and(|first| first <= ports.first)
            && last.parse::<u16>().is_ok_and(|last| last >= ports.last)
    };
    ["any", ports.protocol.as_str()].contains(&protocol) && numbers.split(',').any(covers)
}

/// The `wanted` ranges that are not allowed under all of `keys` in the output, as shell words. `None` if there are none.
fn missing_ranges(output: &ScriptOutput, keys: &[&'static str], wanted: &[Ipv4Net]) -> Option<String> {
    let allowed: Vec<_> = keys
        .iter()
        .map(|key| Ipv4Net::aggregate(&output.values(key).filter_map(parse_range).collect()))
        .collect();
    let is_allowed =
        |network: &Ipv4Net| allowed.iter().all(|ranges| ranges.iter().any(|range| range.contains(network)));

    let missing = wanted.iter().filter(|network| !is_allowed(network)).join(" ");
    (!missing.is_empty()).then_some(missing)
}

/// Parses an IPv4 range or a single address.
pub(crate) fn parse_range(text: &str) -> Option<Ipv4Net> {
    parse_cidr(text).or_else(|| host_range(text.parse().ok()?))
}

/// The range that contains only `address`; `None` for IPv6.
pub(crate) fn host_range(address: IpAddr) -> Option<Ipv4Net> {
    match address.to_canonical() {
        IpAddr::V4(address) => Some(address.into()),
        IpAddr::V6(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use castrum_model::network::Protocol;

    use super::*;

    #[test]
    fn ufw_must_allow_each_source_for_both_input_and_forwarding() {
        let sources = ["10.1.0.5", "10.1.0.6", "172.24.0.0/14"].map(|text| parse_range(text).unwrap());
        let text = "ufw active\nufw-input 0.0.0.0/0\nufw-forward 10.1.0.5\nufw-forward 172.24.0.0/16\n";
        let mut output = ScriptOutput { text: text.to_owned(), ..ScriptOutput::default() };
        let traffic = Traffic { sources: sources.into(), ..Traffic::default() };
        let command = traffic.ufw(&output).unwrap();
        assert!(command.starts_with("for s in 10.1.0.6/32 172.24.0.0/14;"), "{command}");

        output.text.push_str("ufw-forward 10.1.0.0/24\nufw-forward 172.16.0.0/12\n");
        assert_eq!(traffic.ufw(&output), None);
    }

    #[test]
    fn closed_external_port_is_a_warning_with_only_its_own_command() {
        let external = [80, 443, 8080].map(|port| ExternalPorts {
            ports: PortRange { protocol: Protocol::Tcp, first: port, last: port },
            from: Ipv4Net::default(),
        });
        let traffic = Traffic { external: external.into(), ..Traffic::default() };
        let text = "ufw active\nufw-port 22,80/tcp\nufw-port 443/udp\nufw-port 8000:8999/any\n";
        let output = ScriptOutput { text: text.to_owned(), ..ScriptOutput::default() };

        assert_eq!(traffic.ufw(&output).unwrap(), "ufw allow 443/tcp");
        assert!(traffic.check("host", &output)[0].is_warning);
    }
}
