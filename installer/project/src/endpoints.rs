//! Checks that the nodes of other sites can reach each master that is an SSH host, if WireGuard connects the sites.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use castrum_config::blueprint::Blueprint;
use castrum_config::document::{Code, Problem};
use castrum_model::names::{Role, SiteName};
use castrum_model::resource::{ExistingMachine, ListedHost};
use castrum_provider::Validation;

const HINT: &str = "set the machine's `publicAddress` to an address of its own at which the other sites reach it; on routed \
    networks, that may be a private one";

pub(crate) fn check(
    blueprint: &Blueprint,
    answers: &BTreeMap<SiteName, Validation>,
    has_wireguard: bool,
) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut taken = BTreeSet::new();
    for (name, group) in &blueprint.groups {
        let others =
            || answers.iter().filter(|(site, _)| **site != group.site && is_populated(blueprint, site));
        let needs_endpoint = has_wireguard && group.role == Role::Master;
        let on_internet = others().find(|(site, answer)| is_on_internet(blueprint, site, answer));

        for (index, machine) in group.machines.iter().enumerate() {
            let Some(machine) = machine.ssh() else { continue };
            let mut report = |field: &str, message: String, hint: &str| {
                let keys = ["groups", name.as_str(), "machines", &index.to_string(), field];
                problems.push(Problem::new(&keys, Code::Conflict, message, hint));
            };

            if machine.public_address.is_some() && !needs_endpoint {
                let message = "only the masters of a cluster with WireGuard use `publicAddress`".to_owned();
                let hint = "remove it, or set `stack.settings.pod-network.backend` to `wireguard`";
                report("publicAddress", message, hint);
            }
            if machine.public_address.is_some_and(|address| address.is_ipv6()) {
                let message = "WireGuard connects nodes only over IPv4".to_owned();
                report("publicAddress", message, "use the host's IPv4 address");
            }
            if !needs_endpoint || others().next().is_none() {
                continue;
            }

            let field = if machine.public_address.is_some() { "publicAddress" } else { "address" };
            let Some(endpoint) = endpoint(machine) else { continue };
            let is_private_ssh_address = is_private(endpoint) && field == "address";
            let message = if !taken.insert(endpoint) {
                format!("the nodes of other sites cannot reach two masters at {endpoint}")
            } else if endpoint.is_loopback() {
                format!("the nodes of other sites cannot reach a master at {endpoint}")
            } else if is_private_ssh_address && let Some((site, _)) = on_internet {
                format!("site `{site}` cannot reach this master at the private address {endpoint}")
            } else {
                continue;
            };
            report(field, message, HINT);
        }
    }
    problems
}

fn is_populated(blueprint: &Blueprint, site: &SiteName) -> bool {
    blueprint.populated_groups(site).next().is_some()
}

/// The address that other sites dial; `None` if only the host knows it.
fn endpoint(machine: &ExistingMachine) -> Option<Ipv4Addr> {
    let listed = machine.address.parse().ok().filter(IpAddr::is_ipv4);
    match machine.public_address.or(listed).or(machine.private_address)? {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    }
}

/// Also the range of carrier-grade NAT (RFC 6598), which mesh VPNs use too.
pub(crate) fn is_private(address: Ipv4Addr) -> bool {
    address.is_private() || matches!(address.octets(), [100, 64..128, ..])
}

/// Whether the site has a new cloud network or a rented server, which have no route to another site's private network.
fn is_on_internet(blueprint: &Blueprint, site: &SiteName, answer: &Validation) -> bool {
    let mut hosts =
        blueprint.populated_groups(site).flat_map(|group| &group.machines).filter_map(ListedHost::ssh);
    let is_public = |address: Ipv4Addr| !is_private(address) && !address.is_loopback();
    let has_public_host = hosts.any(|machine| machine.address.parse().is_ok_and(is_public));
    (answer.creates_network && answer.firewalls) || has_public_host
}

#[cfg(test)]
mod tests {
    use castrum_config::document::read;

    use super::*;

    fn problems(masters: &str, agent: &str, has_wireguard: bool) -> Vec<String> {
        let text = format!(
            "apiVersion: castrum/v1
name: test
sites: {{ a: {{ provider: ssh }}, b: {{ provider: ssh }} }}
groups:
  masters: {{ role: master, site: a, machines: [{masters}] }}
  agents: {{ role: agent, site: b, machines: [{{ address: {agent} }}] }}
"
        );
        let blueprint = castrum_config::check::check(&read("test", text.as_bytes())).unwrap().blueprint;
        let answers = blueprint.sites.keys().map(|site| (site.clone(), Validation::default())).collect();
        check(&blueprint, &answers, has_wireguard).into_iter().map(|problem| problem.message).collect()
    }

    #[test]
    fn masters_need_addresses_that_other_sites_can_dial() {
        let private = "{ address: vps.example.org, privateAddress: 10.0.0.1 }";
        let stated = "{ address: vps.example.org, privateAddress: 10.0.0.1, publicAddress: 203.0.113.1 }";
        let forwarded =
            "{ address: 203.0.113.1, port: 2201 }, { address: 203.0.113.1, port: 2202 }, { address: host }";

        assert_eq!(problems(private, "10.1.0.1", true), [""; 0]);
        assert_eq!(problems(stated, "198.51.100.1", true), [""; 0]);
        assert_eq!(problems(private, "198.51.100.1", false), [""; 0]);
        assert_eq!(
            problems(private, "198.51.100.1", true),
            ["site `b` cannot reach this master at the private address 10.0.0.1"]
        );
        assert_eq!(
            problems(forwarded, "host2", true),
            ["the nodes of other sites cannot reach two masters at 203.0.113.1"]
        );
        assert_eq!(
            problems("{ address: 100.64.1.10 }", "198.51.100.1", true),
            ["site `b` cannot reach this master at the private address 100.64.1.10"]
        );
        assert_eq!(
            problems("{ address: host, publicAddress: '2001:db8::1' }", "host2", true),
            ["WireGuard connects nodes only over IPv4"]
        );
        assert_eq!(
            problems(stated, "host", false),
            ["only the masters of a cluster with WireGuard use `publicAddress`"]
        );
    }
}
