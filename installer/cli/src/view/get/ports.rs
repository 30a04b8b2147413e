//! Computes which sources may reach each port, from the stack's ports and the firewall zones.
//!
//! | zone | members |
//! |---|---|
//! | `node` | the node itself; needs no rule |
//! | `masters` | all masters |
//! | `cluster` | all nodes |
//! | `admin` | the cluster's operators and the CLI |
//! | `anywhere` | any address |
//!
//! A component's external ports are open to `anywhere` if it has `ingress` or runs on a public agent, and else to
//! `admin`. A group's `openPorts` are open to their source, in a cloud on all of the site's nodes with the group's role.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::blueprint::NodeKind;
use castrum_config::open_port::OpenPort;
use castrum_config::stack::{Component, PortScope};
use castrum_model::names::{GroupName, ResourceKind, Role};
use castrum_model::network::{AGENT_PORT, Protocol};
use castrum_planner::desired::DesiredNode;

use super::Filter;
use crate::view::{ClusterView, json};

/// One port of one component.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ListeningPort<'a> {
    port: u16,
    /// The last port of a range.
    last: Option<u16>,
    protocol: Protocol,
    component: &'a str,
    purpose: &'a str,
    /// The zones that may reach the port, by the kind of the listening node.
    zones: BTreeMap<NodeKind, BTreeSet<&'static str>>,
}

/// A port as a number, or a range as a string such as `30000-32767`.
fn numbers(first: u16, last: Option<u16>) -> json::Ports {
    last.filter(|last| *last != first)
        .map_or(json::Ports::One(first), |last| json::Ports::Range(format!("{first}-{last}")))
}

fn zone(component: &Component, scope: PortScope, role: Role, underlay: &'static str) -> &'static str {
    match scope {
        PortScope::Node => "node",
        PortScope::Masters => "masters",
        PortScope::Cluster => "cluster",
        PortScope::Underlay => underlay,
        PortScope::Outside if component.is_public_on(role) => "anywhere",
        PortScope::Outside => "admin",
    }
}

/// Returns every port that nodes listen on: the stack's ports, the node agent's port and SSH.
fn served<'a>(cluster: &ClusterView<'a>) -> Vec<ListeningPort<'a>> {
    let own = |port, component, purpose, zones: &dyn Fn(Role) -> BTreeSet<&'static str>| {
        let zones = NodeKind::all().into_iter().map(|kind| (kind, zones(kind.role))).collect();
        ListeningPort { port, last: None, protocol: Protocol::Tcp, component, purpose, zones }
    };
    let admits_other_sites = cluster.stack.has_wireguard() && cluster.desired.has_several_sites();
    let underlay = |role| if admits_other_sites && role == Role::Master { "anywhere" } else { "cluster" };
    let agent =
        |role| (role == Role::Master).then_some("admin").into_iter().chain([underlay(role)]).collect();
    // Private agent nodes have no public address in a cloud, so SSH also comes from the masters.
    let login = |role| {
        if role == Role::Agent { BTreeSet::from(["admin", "masters"]) } else { BTreeSet::from(["admin"]) }
    };

    let mut all = vec![
        own(22, "ssh", "the CLI and operator logins", &login),
        own(AGENT_PORT, "castrum-agent", "manifests, status and the artifact store, with mutual TLS", &agent),
    ];

    for (name, component) in &cluster.stack.components {
        for port in &component.ports {
            let kinds = NodeKind::all().into_iter().filter(|&kind| component.runs_on(kind));
            let zone = |role| zone(component, port.from, role, underlay(role));
            let zones = kinds.map(|kind| (kind, BTreeSet::from([zone(kind.role)])));
            all.push(ListeningPort {
                port: port.number,
                last: port.last,
                protocol: port.protocol,
                component: name.as_str(),
                purpose: &port.purpose,
                zones: zones.collect(),
            });
        }
    }

    all.sort();
    all
}

/// Returns one row per port, with the source zones that may reach it on the nodes of each role.
pub(super) fn matrix<'a>(cluster: &ClusterView<'a>, filter: &Filter) -> Vec<json::ListeningPort<'a>> {
    // Within a role, the kind with `ingress` sorts last and has all ports of the other.
    let kinds: BTreeMap<_, _> = filter.kinds(cluster).into_iter().map(|kind| (kind.role, kind)).collect();
    let shown = served(cluster)
        .into_iter()
        .filter(|served| kinds.values().any(|kind| served.zones.contains_key(kind)));
    let items = shown.map(|served| json::ListeningPort {
        port: numbers(served.port, served.last),
        protocol: served.protocol,
        component: served.component,
        purpose: served.purpose,
        sources: kinds.iter().map(|(role, kind)| (role.as_str(), served.zones.get(kind).cloned())).collect(),
    });
    items.collect()
}

/// Returns one rule per node group, port and source zone. Node-local ports need no rule.
pub(super) fn firewall<'a>(cluster: &ClusterView<'a>, filter: &Filter) -> Vec<json::RequiredRule<'a>> {
    let served = served(cluster);
    let mut items = Vec::new();
    for (group, (kind, extra)) in groups(cluster, filter) {
        let rule = |port, protocol, from: &'a str, component: &'a str, purpose: &'a str| json::RequiredRule {
            group,
            role: kind.role,
            port,
            protocol,
            from,
            component,
            purpose,
        };

        for one in &served {
            for zone in one.zones.get(&kind).into_iter().flatten().filter(|zone| **zone != "node") {
                items.push(rule(numbers(one.port, one.last), one.protocol, zone, one.component, one.purpose));
            }
        }

        for OpenPort { port, from } in extra {
            let mut same_port =
                served.iter().filter(|one| (one.port, one.protocol) == (port.number, port.protocol));
            let known =
                same_port.any(|one| one.zones.get(&kind).is_some_and(|zones| zones.contains(from.as_str())));
            if !known {
                let number = json::Ports::One(port.number);
                items.push(rule(number, port.protocol, from.as_str(), "group", "opened by the blueprint"));
            }
        }
    }
    items
}

/// Returns the groups of the matching nodes, with their kind and `openPorts`.
fn groups<'a>(
    cluster: &ClusterView<'a>,
    filter: &Filter,
) -> BTreeMap<&'a GroupName, (NodeKind, BTreeSet<&'a OpenPort>)> {
    let resources = &cluster.desired.resources;
    let firewalls = resources.keys().filter(|path| path.kind == ResourceKind::Firewall);
    let clouds: BTreeSet<_> = firewalls.map(|path| &path.site).collect();
    let by_group: BTreeMap<_, _> = cluster.desired.nodes.values().map(|node| (&node.group, node)).collect();
    let machine_role = |node: &DesiredNode| cluster.desired.machine_spec(node).map(|spec| spec.role);

    let mut groups = BTreeMap::new();
    for node in by_group.values().filter(|node| filter.matches(node)) {
        let site = &node.machine.site;
        let mut ports = BTreeSet::new();
        for other in by_group
            .values()
            .filter(|other| machine_role(other) == machine_role(node) && other.machine.site == *site)
        {
            if other.group == node.group || clouds.contains(site) {
                ports.extend(cluster.desired.open_ports.get(&other.group).into_iter().flatten());
            }
        }
        groups.insert(&node.group, (node.kind(), ports));
    }
    groups
}
