//! The template variables of the firewall on each node: the declared ports, and the sources that may reach them.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{Role, SiteName};
use castrum_model::network::{AGENT_PORT, IpNet, Port, PortRange, Protocol};
use itertools::Itertools;
use serde_json::{Value, json};

use crate::blueprint::{Blueprint, Group, NodeKind, Site};
use crate::open_port::PortSource;
use crate::render::NodeContext;
use crate::stack::{KubernetesStack, PortScope, Stack};

/// The component that gets the variable `node.firewall`.
pub const COMPONENT: &str = "firewall";
/// The component that gets the variable `peers`.
pub const PEERS_COMPONENT: &str = "peer-server";

/// The ports that the nodes' firewall closes to other machines.
#[derive(Debug, Clone)]
pub struct ClosedPorts {
    pub ports: BTreeSet<PortRange>,
    /// Whether the API stays open to everyone.
    pub is_api_open: bool,
}

/// The exceptions that do not follow from the blueprint.
#[derive(Debug, Clone, Default)]
pub struct FirewallExceptions {
    /// The sites whose provider has a firewall. Their nodes filter nothing.
    pub guarded_sites: BTreeSet<SiteName>,
    /// Whether any address may reach the Kubernetes API.
    pub is_api_open: bool,
}

#[derive(Debug, Clone)]
struct Rule {
    ports: PortRange,
    /// `None` if only the node itself may connect.
    from: Option<PortSource>,
    /// Whether the nodes connect outside the WireGuard tunnel.
    is_underlay: bool,
}

impl Rule {
    fn tcp(number: u16, from: PortSource) -> Self {
        Self { ports: Port { number, protocol: Protocol::Tcp }.into(), from: Some(from), is_underlay: false }
    }

    fn value(&self) -> Value {
        json!({
            "protocol": self.ports.protocol.as_str(),
            "numbers": self.ports.numbers(),
            "from": if self.is_underlay { Some("underlay") } else { self.from.as_ref().map(PortSource::as_str) },
            "range": matches!(self.from, Some(PortSource::Cidr(_))),
        })
    }
}

/// The parts of `node.firewall`. They are separate, because a departing node may differ from its group in role and site.
#[derive(Debug, Clone)]
pub(crate) struct Firewall {
    kinds: BTreeMap<NodeKind, Vec<Rule>>,
    groups: BTreeMap<String, Vec<Rule>>,
    sites: BTreeMap<SiteName, Site>,
    master_sites: BTreeSet<SiteName>,
    pub(crate) exceptions: FirewallExceptions,
}

impl Firewall {
    pub(crate) fn new(blueprint: &Blueprint, stack: &Stack) -> Self {
        let masters = blueprint.groups.values().filter(|group| group.role == Role::Master);
        Self {
            kinds: NodeKind::all().into_iter().map(|kind| (kind, stack_rules(stack, kind))).collect(),
            groups: blueprint
                .groups
                .iter()
                .map(|(name, group)| (name.to_string(), group_rules(group)))
                .collect(),
            sites: blueprint.sites.clone(),
            master_sites: masters.map(|group| group.site.clone()).collect(),
            exceptions: FirewallExceptions::default(),
        }
    }

    pub(crate) fn closed_ports(&self) -> Option<ClosedPorts> {
        if self.sites.keys().all(|site| self.exceptions.guarded_sites.contains(site)) {
            return None;
        }

        let restricted = self
            .kinds
            .values()
            .flatten()
            .filter(|rule| !matches!(rule.from, None | Some(PortSource::Anywhere)));
        let mut ports: BTreeSet<PortRange> = restricted.map(|rule| rule.ports).collect();
        let is_api_open = self.exceptions.is_api_open;
        if is_api_open {
            ports.retain(|range| range.first != KubernetesStack::API_PORT);
        }
        Some(ClosedPorts { ports, is_api_open })
    }

    pub(crate) fn variables(&self, node: &NodeContext<'_>) -> Value {
        if self.exceptions.guarded_sites.contains(node.site) {
            return Value::Null;
        }

        let mut declared = self.kinds[&NodeKind::new(node.role, Some(node.ingress))].clone();
        if self.exceptions.is_api_open && node.role == Role::Master {
            declared.push(Rule::tcp(KubernetesStack::API_PORT, PortSource::Anywhere));
        }
        // Other programs may listen inside a range, so it is guarded only for the connections to workloads.
        let (single, ranges): (Vec<&Rule>, Vec<&Rule>) =
            declared.iter().partition(|rule| rule.ports.first == rule.ports.last);
        let opened = self.groups.get(node.group).into_iter().flatten();
        let host_ports: Value = single.into_iter().chain(opened.clone()).map(Rule::value).collect();
        let workload_ports: Value = ranges.into_iter().chain(opened).map(Rule::value).collect();

        let admin = self.sites.get(node.site).and_then(|site| admin_ranges(site.settings.get("admin")?));
        let others = self.sites.iter().filter(|(name, _)| name.as_str() != node.site);
        let with_masters = others.clone().filter(|(name, _)| self.master_sites.contains(*name));
        json!({
            "hostPorts": host_ports,
            "workloadPorts": workload_ports,
            "admin": admin.iter().flatten().map(nftables_source).collect_vec(),
            "remoteNodes": others.flat_map(|(_, site)| &site.node_ranges).collect_vec(),
            "remoteMasters": with_masters.flat_map(|(_, site)| &site.node_ranges).collect_vec(),
        })
    }
}

fn stack_rules(stack: &Stack, kind: NodeKind) -> Vec<Rule> {
    let mut rules = vec![Rule { is_underlay: true, ..Rule::tcp(AGENT_PORT, PortSource::Cluster) }];
    if kind.role == Role::Master {
        rules.push(Rule::tcp(AGENT_PORT, PortSource::Admin));
    }

    for component in stack.components.values().filter(|component| component.runs_on(kind)) {
        for port in &component.ports {
            let from = match port.from {
                PortScope::Node => None,
                PortScope::Masters => Some(PortSource::Masters),
                PortScope::Cluster | PortScope::Underlay => Some(PortSource::Cluster),
                PortScope::Outside if component.is_public_on(kind.role) => Some(PortSource::Anywhere),
                PortScope::Outside => Some(PortSource::Admin),
            };
            rules.push(Rule { ports: port.range(), from, is_underlay: port.from == PortScope::Underlay });
        }
    }
    rules
}

/// The ports that the group's `openPorts` opens to everyone, although only the cluster's own machines need them.
pub fn exposed_platform_ports(stack: &Stack, group: &Group) -> Vec<Port> {
    let mut internal = stack_rules(stack, group.kind());
    internal.retain(|rule| matches!(rule.from, Some(PortSource::Masters | PortSource::Cluster)));

    let public = group.open_ports.iter().filter(|open| open.is_public()).map(|open| open.port);
    public.filter(|port| internal.iter().any(|rule| rule.ports == PortRange::from(*port))).collect()
}

/// The group's `openPorts`, except for SSH, which is never restricted.
fn group_rules(group: &Group) -> Vec<Rule> {
    let ssh: BTreeSet<u16> = group.machines.iter().filter_map(|host| host.ssh()?.port).chain([22]).collect();
    let opened = group.open_ports.iter().filter(|open| !ssh.contains(&open.port.number));
    opened
        .map(|open| Rule { ports: open.port.into(), from: Some(open.from.clone()), is_underlay: false })
        .collect()
}

/// The ranges of a site's `admin` setting. `None` if the setting is malformed.
pub fn admin_ranges(setting: &Value) -> Option<Vec<IpNet>> {
    // The parser of `IpNet` would accept leading zeros, which other programs read as octal.
    let parse = |range: &Value| {
        let (address, prefix) = range.as_str()?.split_once('/')?;
        IpNet::new(address.parse().ok()?, prefix.parse().ok()?).ok()
    };
    setting.as_array()?.iter().map(parse).collect()
}

fn nftables_source(range: &IpNet) -> Value {
    let family = if range.addr().is_ipv4() { "ip" } else { "ip6" };
    json!({ "family": family, "range": range.to_string() })
}
