//! Finds the rules that a host's ufw or firewalld lacks, and writes the commands that add them.
//!
//! Open ports are not enough: the host routes its containers' packets, and serves DNS to them. So the commands allow all
//! traffic from nodes and containers. Castrum never runs them, because the firewall belongs to the host's owner.

use std::net::IpAddr;

use castrum_model::network::{Ipv4Net, PortRange, parse_cidr};
use castrum_model::resource::{FirewallRule, TrafficSource};
use castrum_provider::Failure;
use itertools::Itertools;

use crate::machine::ScriptOutput;

/// Ports that clients outside the cluster connect to.
struct ExternalPorts {
    ports: PortRange,
    from: Ipv4Net,
}

/// Reports each active firewall that does not allow all of `sources`. The hint also opens the external ports in `rules`.
pub(crate) fn check(
    machine: &str,
    output: &ScriptOutput,
    sources: &[Ipv4Net],
    rules: &[FirewallRule],
) -> Vec<Failure> {
    let external = rules.iter().filter_map(|rule| {
        let from = match &rule.from {
            TrafficSource::Admin => host_range(output.client_address?)?,
            TrafficSource::Anywhere => Ipv4Net::default(),
            TrafficSource::Cidr(range) => {
                parse_cidr(range).filter(|range| !sources.iter().any(|source| source.contains(range)))?
            }
            _ => return None,
        };
        Some(ExternalPorts { ports: rule.ports, from })
    });
    let external: Vec<_> = external.collect();

    let commands =
        [("ufw", ufw(output, sources, &external)), ("firewalld", firewalld(output, sources, &external))];
    let failures = commands.into_iter().filter_map(|(name, command)| {
        let hint = format!(
            "on `{machine}`, run `{}` as root; if your own rules allow this traffic, add `firewall` to `preflight.ignore`",
            command?
        );
        let message = format!("on machine `{machine}`, {name} does not allow the traffic of all nodes and containers");
        Some(Failure::unsupported(message).with_hint(hint))
    });
    failures.collect()
}

fn ufw(output: &ScriptOutput, sources: &[Ipv4Net], external: &[ExternalPorts]) -> Option<String> {
    output.values("ufw").next()?;
    let missing = missing_sources(output, &["ufw-input", "ufw-forward"], sources)?;

    // `prepend` puts a rule before the owner's `deny` rules.
    let mut commands = vec![format!(
        "for s in {missing}; do ufw prepend allow from $s; ufw route prepend allow from $s; done"
    )];
    for ExternalPorts { ports, from } in external {
        let numbers = ports.numbers().replace('-', ":");
        commands
            .push(format!("ufw allow from {from} to any port {numbers} proto {}", ports.protocol.as_str()));
    }
    Some(commands.join("; "))
}

fn firewalld(output: &ScriptOutput, sources: &[Ipv4Net], external: &[ExternalPorts]) -> Option<String> {
    let zone = output.values("firewalld-zone").next()?;
    let missing = missing_sources(output, &["firewalld-trusted"], sources)?;

    let mut commands =
        vec![format!("for s in {missing}; do firewall-cmd $p --zone=trusted --add-source=$s; done")];
    for ExternalPorts { ports, from } in external {
        let port = format!("port={} protocol={}", ports.numbers(), ports.protocol.as_str());
        let rule = format!("rule family=ipv4 source address={from} port {port} accept");
        commands.push(format!("firewall-cmd $p --zone={zone} --add-rich-rule='{rule}'"));
    }
    // Each rule goes into the runtime and the permanent configuration, because a reload would drop other runtime rules.
    Some(format!("for p in '' --permanent; do {}; done", commands.join("; ")))
}

/// The sources that are not allowed under all of `keys` in the output, as shell words. `None` if there are none.
fn missing_sources(output: &ScriptOutput, keys: &[&'static str], sources: &[Ipv4Net]) -> Option<String> {
    let allowed: Vec<_> = keys
        .iter()
        .map(|key| Ipv4Net::aggregate(&output.values(key).filter_map(parse_range).collect()))
        .collect();
    let is_allowed =
        |source: &Ipv4Net| allowed.iter().all(|ranges| ranges.iter().any(|range| range.contains(source)));

    let missing = sources.iter().filter(|source| !is_allowed(source)).join(" ");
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
    use super::*;

    #[test]
    fn ufw_must_allow_each_source_for_both_input_and_forwarding() {
        let sources = ["10.1.0.5", "10.1.0.6", "172.24.0.0/14"].map(|text| parse_range(text).unwrap());
        let text = "ufw active\nufw-input 0.0.0.0/0\nufw-forward 10.1.0.5\nufw-forward 172.24.0.0/16\n";
        let mut output = ScriptOutput { own_address: None, client_address: None, text: text.to_owned() };
        let command = ufw(&output, &sources, &[]).unwrap();
        assert!(command.starts_with("for s in 10.1.0.6/32 172.24.0.0/14;"), "{command}");

        output.text.push_str("ufw-forward 10.1.0.0/24\nufw-forward 172.16.0.0/12\n");
        assert_eq!(ufw(&output, &sources, &[]), None);
    }
}
