//! The networks of a cluster with several sites: finds overlapping and unreachable sites, and derives the ranges that
//! firewalls must allow.
//!
//! A network that Castrum creates belongs to one site. Sites may share an existing network if their addresses differ.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use castrum_config::blueprint::Blueprint;
use castrum_config::document::{Code, Problem};
use castrum_config::settings::locate;
use castrum_model::names::{Role, SiteName};
use castrum_model::network::{Ipv4Net, Ipv4Subnets, parse_cidr};
use castrum_model::resource::{ExistingMachine, ListedHost};
use castrum_provider::Validation;

/// How a site uses a span of addresses. A conflict is reported at the lesser kind, whose setting is easier to change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Usage {
    /// The provider will create a network somewhere in the span.
    DefaultPool,
    CreatedNetwork,
    /// The provider assigns the addresses to nodes.
    Assigned,
    /// The address of a host that exists already.
    ExistingHost,
    ExistingNetwork,
}

/// An inclusive span of addresses that a site uses.
struct AddressSpan<'a> {
    site: &'a SiteName,
    usage: Usage,
    first: Ipv4Addr,
    last: Ipv4Addr,
    /// The path of the setting that determines the span.
    keys: Vec<String>,
}

impl AddressSpan<'_> {
    fn conflicts_with(&self, other: &Self) -> bool {
        let usages = [self.usage, other.usage];
        let is_exclusive =
            usages.iter().any(|usage| matches!(usage, Usage::DefaultPool | Usage::CreatedNetwork))
                || !usages.contains(&Usage::ExistingNetwork);
        is_exclusive && self.first <= other.last && other.first <= self.last
    }

    fn ranges(&self) -> Vec<Ipv4Net> {
        Ipv4Subnets::new(self.first, self.last, 0).collect()
    }
}

impl fmt::Display for AddressSpan<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.ranges().as_slice() {
            _ if self.first == self.last => write!(f, "the address {}", self.first),
            [pool] if self.usage == Usage::DefaultPool => write!(f, "the default pool {pool}"),
            [range] if self.usage != Usage::Assigned => write!(f, "the range {range}"),
            _ => write!(f, "the range {}-{}", self.first, self.last),
        }?;
        write!(f, " of site `{}`", self.site)
    }
}

/// Reports each site that the others cannot reach, and the first overlap of each pair of sites. Skips sites without nodes.
/// With WireGuard, only the sites of the masters must be reachable.
pub(crate) fn check(
    blueprint: &Blueprint,
    answers: &BTreeMap<SiteName, Validation>,
    has_wireguard: bool,
) -> Vec<Problem> {
    let populated = answers.iter().filter(|(site, _)| blueprint.populated_groups(site).next().is_some());
    let sites: Vec<_> =
        populated.map(|(site, answer)| (site, answer, spans(blueprint, site, answer))).collect();
    let mut problems = Vec::new();
    for (index, (site, answer, own)) in sites.iter().enumerate() {
        let has_masters = blueprint.populated_groups(site).any(|group| group.role == Role::Master);
        if let Some(mut problem) = answer.isolated.clone()
            && (has_masters || !has_wireguard)
            && let Some((other, ..)) = sites.iter().find(|(other, ..)| other != site)
        {
            problem.message = format!("site `{other}` cannot reach site `{site}`: {}", problem.message);
            problems.push(Problem {
                code: Code::Conflict,
                ..locate(problem, &["sites", site.as_str(), "settings"])
            });
        }
        for (.., earlier) in &sites[..index] {
            let mut pairs = own.iter().flat_map(|one| earlier.iter().map(move |other| (one, other)));
            let found = pairs.find(|(one, other)| one.conflicts_with(other));
            problems.extend(found.map(|(one, other)| conflict(one, other)));
        }
    }
    problems
}

fn conflict(one: &AddressSpan<'_>, other: &AddressSpan<'_>) -> Problem {
    if other.usage < one.usage {
        return conflict(other, one);
    }

    let site = one.site;
    let setting = one.keys.join(".");
    let hint = match one.usage {
        Usage::DefaultPool => format!(
            "set `{setting}` to a range that no other site uses; if the site's network exists already, list its range \
             in `sites.{site}.nodeRanges` instead"
        ),
        Usage::CreatedNetwork => format!("change `{setting}` to a range that no other site uses"),
        Usage::Assigned | Usage::ExistingHost | Usage::ExistingNetwork => {
            format!(
                "change `{setting}` or `{}`; sites may share a network, but not an address",
                other.keys.join(".")
            )
        }
    };

    let message = format!("{one} overlaps {other}");
    Problem { keys: one.keys.clone(), code: Code::Conflict, message, hint: Some(hint) }
}

/// Adds the known networks and addresses of each site to its `node_ranges`. Leaves them empty if some address is unknown.
pub(crate) fn complete_node_ranges(blueprint: &mut Blueprint, answers: &BTreeMap<SiteName, Validation>) {
    if blueprint.sites.len() < 2 {
        return;
    }
    for (site, answer) in answers {
        let has_address = |host: &ListedHost| host.ssh().and_then(node_address).is_some();
        let hosts_are_known = blueprint
            .populated_groups(site)
            .all(|group| !group.machines.is_empty() && group.machines.iter().all(has_address));
        let spans = spans(blueprint, site, answer);
        let known = spans.iter().filter(|span| span.usage != Usage::DefaultPool);
        let ranges: Vec<Ipv4Net> = known.flat_map(AddressSpan::ranges).collect();
        let Some(declared) = blueprint.sites.get_mut(site) else { continue };
        if hosts_are_known || !answer.ranges.is_empty() || !declared.node_ranges.is_empty() {
            declared.node_ranges = Ipv4Net::aggregate(&ranges).iter().map(ToString::to_string).collect();
        }
    }
}

/// Reports each site whose nodes have unknown addresses, although a firewall in another site must allow them. Call it after
/// [`complete_node_ranges`].
pub(crate) fn check_node_ranges(
    blueprint: &Blueprint,
    answers: &BTreeMap<SiteName, Validation>,
) -> Vec<Problem> {
    let populated = || answers.iter().filter(|(site, _)| blueprint.populated_groups(site).next().is_some());
    // A provider that could not be asked has the default answer, and may well know the addresses.
    let unknown = populated().filter(|(site, answer)| {
        blueprint.sites[*site].node_ranges.is_empty() && **answer != Validation::default()
    });
    let problems = unknown.filter_map(|(site, _)| {
        let (other, _) = populated().find(|(other, answer)| *other != site && answer.firewalls)?;
        let message = format!(
            "the firewalls of site `{other}` must allow the nodes of site `{site}`, but their addresses are unknown"
        );
        let hint = format!(
            "set the site's `cidr` if Castrum creates its network, or else list their ranges in `sites.{site}.nodeRanges`; \
             for sites without routes to each other, set `stack.settings.pod-network.backend` to `wireguard`"
        );
        Some(Problem::new(&["sites", site.as_str()], Code::MissingKey, message, &hint))
    });
    problems.collect()
}

/// The networks and then the addresses of a site, as far as the blueprint determines them.
fn spans<'a>(blueprint: &Blueprint, site: &'a SiteName, answer: &Validation) -> Vec<AddressSpan<'a>> {
    let site_keys = |path: &[&str]| owned(&[&["sites", site.as_str()], path].concat());
    let span = |usage, first, last, keys| AddressSpan { site, usage, first, last, keys };
    let network = |usage, text: &String, path: &[&str]| {
        parse_cidr(text).map(|range| span(usage, range.network(), range.broadcast(), site_keys(path)))
    };

    let usage = if answer.creates_network { Usage::CreatedNetwork } else { Usage::ExistingNetwork };
    let cidr = ["settings", "cidr"];
    let mut spans: Vec<_> = answer.ranges.iter().filter_map(|text| network(usage, text, &cidr)).collect();
    spans.extend(
        blueprint.sites[site].node_ranges.iter().filter_map(|text| network(usage, text, &["nodeRanges"])),
    );
    if spans.is_empty() {
        spans.extend(answer.default_pool.as_ref().and_then(|text| network(Usage::DefaultPool, text, &cidr)));
    }

    let mut host_settings = BTreeMap::new();
    for (name, group) in blueprint.groups.iter().filter(|(_, group)| group.site == *site) {
        for (index, host) in group.machines.iter().enumerate() {
            let keys = |field: &str| owned(&["groups", name.as_str(), "machines", &index.to_string(), field]);
            host_settings.extend(host.inventory().map(|host| (&host.name, keys("settings"))));
            if let Some((field, address)) = host.ssh().and_then(node_address) {
                spans.push(span(Usage::ExistingHost, address, address, keys(field)));
            }
        }
    }

    for assigned in &answer.addresses {
        let of_host = assigned.host.as_ref().and_then(|host| host_settings.get(host).cloned());
        let mut keys = of_host.unwrap_or_else(|| site_keys(&["settings"]));
        keys.extend_from_slice(&assigned.path);
        spans.push(span(Usage::Assigned, assigned.first, assigned.last, keys));
    }
    spans
}

/// The IPv4 address of an SSH host's node, with the field that states it. An `address` with a custom port does not count,
/// because it may belong to a router that forwards the port.
fn node_address(machine: &ExistingMachine) -> Option<(&'static str, Ipv4Addr)> {
    match machine.private_address {
        Some(IpAddr::V4(address)) => Some(("privateAddress", address)),
        None if machine.port.is_none_or(|port| port == 22) => {
            Some(("address", machine.address.parse().ok()?))
        }
        _ => None,
    }
}

fn owned(keys: &[&str]) -> Vec<String> {
    keys.iter().map(|key| (*key).to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use castrum_config::document::read;
    use serde_json::{Value, json};

    use super::*;

    /// A blueprint with the sites `a`, `b` and `office`, and the answers of the first two sites' providers.
    fn cluster(a: Value, b: Value, office: &str, hosts: &str) -> (Blueprint, BTreeMap<SiteName, Validation>) {
        let text = format!(
            "apiVersion: castrum/v1
name: test
sites: {{ a: {{ provider: one }}, b: {{ provider: two }}, office: {{ provider: ssh{office} }} }}
groups:
  masters: {{ role: master, site: a }}
  servers: {{ role: agent, site: b, machines: [{{ name: u1 }}] }}
  existing: {{ role: agent, site: office, machines: [{hosts}] }}
"
        );
        let blueprint = castrum_config::check::check(&read("test", text.as_bytes())).unwrap().blueprint;
        let answers = blueprint.sites.keys().cloned().zip([a, b, json!({})]).map(|(site, mut answer)| {
            answer["problems"] = json!([]);
            (site, serde_json::from_value(answer).unwrap())
        });
        let answers = answers.collect();
        (blueprint, answers)
    }

    fn problems(a: Value, b: Value, host: &str) -> Vec<String> {
        let (blueprint, answers) = cluster(a, b, "", &format!("{{ address: {host} }}"));
        let line = |problem: Problem| format!("{}: {}", problem.keys.join("."), problem.message);
        check(&blueprint, &answers, false).into_iter().map(line).collect()
    }

    fn bridge() -> Value {
        let addresses = json!([{ "first": "10.0.0.100", "last": "10.0.0.149", "path": ["addresses"] }]);
        json!({ "ranges": ["10.0.0.0/24"], "addresses": addresses })
    }

    fn server(address: &str) -> Value {
        let addresses = json!([{ "first": address, "last": address, "host": "u1", "path": ["address"] }]);
        json!({ "ranges": ["10.0.0.0/24"], "addresses": addresses })
    }

    fn created(ranges: &[&str]) -> Value {
        json!({ "ranges": ranges, "creates_network": true, "default_pool": "10.0.0.0/8" })
    }

    #[test]
    fn sites_may_share_an_existing_network_but_not_an_address() {
        assert_eq!(problems(bridge(), server("10.0.0.99"), "10.0.0.150"), [""; 0]);
        assert_eq!(
            problems(bridge(), server("10.0.0.100"), "10.0.0.149"),
            [
                "groups.servers.machines.0.settings.address: the address 10.0.0.100 of site `b` overlaps the range \
                 10.0.0.100-10.0.0.149 of site `a`",
                "sites.a.settings.addresses: the range 10.0.0.100-10.0.0.149 of site `a` overlaps the address \
                 10.0.0.149 of site `office`",
            ]
        );
    }

    #[test]
    fn created_network_overlaps_no_other_site() {
        assert_eq!(problems(created(&["10.1.0.0/16"]), created(&["10.2.0.0/16"]), "10.3.0.1"), [""; 0]);
        assert_eq!(
            problems(created(&["10.0.0.128/25"]), server("10.0.0.9"), "host"),
            [
                "sites.a.settings.cidr: the range 10.0.0.128/25 of site `a` overlaps the range 10.0.0.0/24 of site `b`"
            ]
        );
        assert_eq!(
            problems(created(&[]), created(&["10.2.0.0/16"]), "192.168.0.1"),
            [
                "sites.a.settings.cidr: the default pool 10.0.0.0/8 of site `a` overlaps the range 10.2.0.0/16 of site `b`"
            ]
        );
    }

    #[test]
    fn isolated_site_is_refused_only_if_another_site_has_nodes() {
        let nat = json!({ "isolated": { "path": ["bridge"], "message": "NAT" } });
        let expected = ["sites.a.settings.bridge: site `b` cannot reach site `a`: NAT"];
        assert_eq!(problems(nat.clone(), json!({}), "host"), expected);
        let (mut blueprint, answers) = cluster(nat, json!({}), "", "{ address: host }");
        blueprint.groups.retain(|name, _| name.as_str() == "masters");
        assert!(check(&blueprint, &answers, false).is_empty());
    }

    #[test]
    fn wireguard_connects_an_isolated_site_unless_it_has_masters() {
        let nat = json!({ "isolated": { "path": ["bridge"], "message": "NAT" } });
        for (a, b, expected) in [(nat.clone(), json!({}), 1), (json!({}), nat, 0)] {
            let (blueprint, answers) = cluster(a, b, "", "{ address: host }");
            assert_eq!(check(&blueprint, &answers, true).len(), expected);
        }
    }

    #[test]
    fn node_ranges_cover_every_node_or_stay_empty() {
        let ranges = |office: &str, hosts: &str| {
            let (mut blueprint, answers) = cluster(bridge(), created(&[]), office, hosts);
            complete_node_ranges(&mut blueprint, &answers);
            blueprint.sites.values().map(|site| site.node_ranges.join(" ")).collect::<Vec<_>>()
        };
        let known = "{ address: 10.5.0.2 }, { address: host, privateAddress: 10.5.0.3 }";
        assert_eq!(ranges("", known), ["10.0.0.0/24", "", "10.5.0.2/31"]);
        let partly_known = "{ address: 10.5.0.2 }, { address: host }";
        assert_eq!(ranges("", partly_known)[2], "");
        assert_eq!(ranges(", nodeRanges: [10.6.0.0/24]", partly_known)[2], "10.5.0.2/32 10.6.0.0/24");
    }

    #[test]
    fn firewall_needs_the_ranges_of_each_site_whose_provider_has_answered() {
        let unknown = |a: Value, b: Value| {
            let (mut blueprint, answers) = cluster(a, b, "", "{ address: 10.5.0.2 }");
            complete_node_ranges(&mut blueprint, &answers);
            let problems = check_node_ranges(&blueprint, &answers);
            problems.iter().map(|problem| problem.keys.join(".")).collect::<Vec<_>>()
        };
        let cloud = || json!({ "firewalls": true, "ranges": ["10.1.0.0/16"] });
        let dhcp = || json!({ "image_sources": true });

        assert_eq!(unknown(cloud(), dhcp()), ["sites.b"]);
        assert_eq!(unknown(cloud(), bridge()), [""; 0]);
        assert_eq!(unknown(bridge(), dhcp()), [""; 0]);
        assert_eq!(unknown(cloud(), json!({})), [""; 0]);
    }
}
