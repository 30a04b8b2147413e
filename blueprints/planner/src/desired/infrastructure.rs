//! The desired resources of one site: network, subnets, firewalls, load balancers and machines.
//!
//! ```text
//!   zone a                                  zone b
//!   ┌ public-a ───────────────────────┐     ┌ public-b ──────────────┐   masters, public agents, load balancers
//!   │ masters-1  public-1  (gateway)  │     │ masters-2              │
//!   └───────────────▲─────────────────┘     └────────────────────────┘
//!   ┌ private-a ────┴─────────────────┐     ┌ private-b ─────────────┐   private agents, which go out through a gateway
//!   │ agents-1                        │     │ agents-2               │
//!   └─────────────────────────────────┘     └────────────────────────┘
//! ```
//!
//! The firewall rules are derived from the ports that the stack declares. They refer to the site's own nodes by firewall,
//! and to the nodes of other sites by address range.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::blueprint::{Blueprint, Group, Site};
use castrum_config::settings::{CommonSettings, Gateways};
use castrum_config::stack::{PortScope, ServicePort, Stack};
use castrum_model::names::{Digest, GroupName, NodeName, ResourceKind, ResourcePath, Role, SiteName};
use castrum_model::network::{AGENT_PORT, Port, Protocol};
use castrum_model::os::RELEASE;
use castrum_model::resource::{
    Attachments, Capabilities, Egress, FirewallRule, FirewallSpec, ImageSource, ImageSpec, KeySpec,
    ListedHost, LoadBalancerSpec, MachineSpec, NetworkSpec, ResourceSpec, SubnetSpec, TrafficSource,
    VolumeSpec,
};

use super::ResolveError;
use crate::lock::group_zones;

// The names of the resources that exist once per site.
const NETWORK: &str = "nodes";
/// The firewall that is attached to every machine.
const COMMON_FIREWALL: &str = "nodes";
const GATEWAY: &str = "gateway";
const KEY: &str = "access";
const MASTERS: &str = "masters";
const PUBLIC: &str = "public";
const SSH: Port = Port { number: 22, protocol: Protocol::Tcp };
pub(super) const AGENT: Port = Port { number: AGENT_PORT, protocol: Protocol::Tcp };

/// Builds the desired resources of one site.
pub(super) struct Infrastructure<'a> {
    blueprint: &'a Blueprint,
    stack: &'a Stack,
    site: &'a SiteName,
    capabilities: &'a Capabilities,
    settings: CommonSettings,
    /// The site's zones. Empty if the provider has no subnets.
    zones: Vec<String>,
}

impl<'a> Infrastructure<'a> {
    pub(super) fn new(
        blueprint: &'a Blueprint,
        stack: &'a Stack,
        site: &'a SiteName,
        capabilities: &'a Capabilities,
    ) -> Result<Self, ResolveError> {
        let settings = blueprint.sites[site].common_settings();
        let mut infrastructure = Self { blueprint, stack, site, capabilities, settings, zones: Vec::new() };
        let boots_sources = capabilities.image_sources && infrastructure.supports(ResourceKind::Image);
        if infrastructure.image_source().is_some() && !boots_sources {
            let provider = blueprint.sites[site].provider.clone();
            return Err(ResolveError::ImageUnsupported { site: site.clone(), provider });
        }
        if infrastructure.supports(ResourceKind::Subnet) {
            infrastructure.zones = blueprint.zones(site);
            if infrastructure.zones.is_empty() {
                return Err(ResolveError::NoZones { site: site.clone() });
            }
        }
        if infrastructure.supports(ResourceKind::Firewall) && infrastructure.has_nodes(site) {
            let unknown = infrastructure
                .other_sites()
                .find(|(name, other)| other.node_ranges.is_empty() && infrastructure.has_nodes(name));
            if let Some((other, _)) = unknown {
                return Err(ResolveError::UnknownNodeRanges { site: site.clone(), other: other.clone() });
            }
        }
        Ok(infrastructure)
    }

    fn supports(&self, kind: ResourceKind) -> bool {
        self.capabilities.kinds.contains(&kind)
    }

    fn has_nodes(&self, site: &SiteName) -> bool {
        self.blueprint.populated_groups(site).next().is_some()
    }

    fn other_sites(&self) -> impl Iterator<Item = (&'a SiteName, &'a Site)> {
        self.blueprint.sites.iter().filter(|(name, _)| *name != self.site)
    }

    /// The sources that match the nodes of other sites. A site without groups counts, because nodes may be moving out of it.
    fn remote_nodes(&self) -> impl Iterator<Item = TrafficSource> {
        self.other_sites().flat_map(|(_, site)| cidr_sources(site))
    }

    /// The sources that match all masters, for the firewall of `role`.
    fn master_sources(&self, role: Role) -> Vec<TrafficSource> {
        let local = match role {
            Role::Master => TrafficSource::SameFirewall,
            Role::Agent | Role::PublicAgent => TrafficSource::Firewall(MASTERS.to_owned()),
        };
        let has_masters =
            |site| self.blueprint.populated_groups(site).any(|group| group.role == Role::Master);
        let remote = self.other_sites().filter(|&(name, _)| has_masters(name));
        let remote = remote.flat_map(|(_, site)| cidr_sources(site));
        remote.chain(self.has_role(Role::Master).then_some(local)).collect()
    }

    fn image_source(&self) -> Option<&ImageSource> {
        self.blueprint.sites[self.site].image.as_ref()
    }

    /// The name of the site's image resource.
    fn image(&self) -> String {
        self.image_source().map_or_else(|| RELEASE.to_owned(), |source| image_name(&source.sha256))
    }

    fn groups(&self) -> impl Iterator<Item = (&'a GroupName, &'a Group)> {
        let site = self.site;
        self.blueprint.groups.iter().filter(move |(_, group)| group.site == *site)
    }

    fn has_role(&self, role: Role) -> bool {
        self.count(role) > 0
    }

    fn count(&self, role: Role) -> u32 {
        self.groups().filter(|(_, group)| group.role == role).map(|(_, group)| group.count).sum()
    }

    /// All resources except machines and their volumes and addresses.
    pub(super) fn resources(&self) -> BTreeMap<ResourcePath, ResourceSpec> {
        let image = ImageSpec { source: self.image_source().cloned(), ..ImageSpec::of_release(RELEASE) };
        let mut specs = vec![
            (self.image(), ResourceSpec::Image(image)),
            (NETWORK.to_owned(), ResourceSpec::Network(self.network())),
        ];
        if !self.zones.is_empty() {
            specs.extend(self.subnets().into_iter().map(|(name, spec)| (name, ResourceSpec::Subnet(spec))));
            specs.extend(self.gateways().into_values().map(|name| (name, ResourceSpec::Address)));
            specs.extend(self.firewalls());
            specs.extend(self.balancers());
        }
        if let Some(public_key) = self.blueprint.access.authorized_keys.first().cloned() {
            specs.push((KEY.to_owned(), ResourceSpec::Key(KeySpec { public_key })));
        }
        if self.count(Role::Master) > 1 {
            specs.push((MASTERS.to_owned(), ResourceSpec::Placement));
        }
        specs.retain(|(_, spec)| self.supports(spec.kind()));
        self.with_paths(specs)
    }

    fn with_paths(&self, named: Vec<(String, ResourceSpec)>) -> BTreeMap<ResourcePath, ResourceSpec> {
        let path = |kind, name| ResourcePath { site: self.site.clone(), kind, name };
        named.into_iter().map(|(name, spec)| (path(spec.kind(), name), spec)).collect()
    }

    fn network(&self) -> NetworkSpec {
        let nodes = self.groups().map(|(_, group)| group.count).sum();
        let cidr = self.settings.cidr.map(|cidr| cidr.to_string());
        NetworkSpec { nodes, cidr }
    }

    /// The name of the NAT gateway's address resource, for each zone that has a gateway.
    fn gateways(&self) -> BTreeMap<&str, String> {
        let per_zone = self.settings.gateways == Gateways::PerZone;
        let zones = self.zones.iter().take(if per_zone { self.zones.len() } else { 1 });
        let zones = zones.filter(|_| self.has_role(Role::Agent) && self.supports(ResourceKind::Address));
        zones.map(|zone| (zone.as_str(), format!("{GATEWAY}-{zone}"))).collect()
    }

    fn subnets(&self) -> Vec<(String, SubnetSpec)> {
        let gateways = self.gateways();
        let subnet = |zone: &str, egress, gateway| SubnetSpec {
            network: NETWORK.to_owned(),
            zone: zone.to_owned(),
            egress,
            gateway,
        };
        let mut subnets = Vec::new();
        for zone in &self.zones {
            let own = gateways.get(zone.as_str());
            subnets.push((public(zone), subnet(zone, Egress::Direct, own.cloned())));
            let through = if own.is_some() { Some(zone.as_str()) } else { gateways.keys().next().copied() };
            if let Some(through) = through {
                subnets.push((private(zone), subnet(zone, Egress::Nat(public(through)), None)));
            }
        }
        subnets
    }

    fn firewalls(&self) -> Vec<(String, ResourceSpec)> {
        // On every node, allow SSH from administrators, and traffic between the node agent daemons.
        let mut common =
            BTreeSet::from([rule(SSH, TrafficSource::Admin), rule(AGENT, TrafficSource::SameFirewall)]);
        common.extend(self.remote_nodes().map(|from| rule(AGENT, from)));
        let mut firewalls = vec![firewall(COMMON_FIREWALL, common)];
        for role in Role::ALL.into_iter().filter(|role| self.has_role(*role)) {
            firewalls.push(firewall(role_firewall(role), self.role_rules(role)));
        }
        for (name, group) in self.groups().filter(|(_, group)| !group.open_ports.is_empty()) {
            let rules = group.open_ports.iter().map(|port| rule(*port, TrafficSource::Anywhere));
            firewalls.push(firewall(&group_firewall(name), rules.collect()));
        }
        for (name, role, source) in BALANCERS {
            let rules = self.balanced_ports(role).into_iter().map(|port| rule(port, source.clone()));
            let rules: BTreeSet<_> = rules.collect();
            if !rules.is_empty() {
                firewalls.push(firewall(&balancer(name), rules));
            }
        }
        firewalls
    }

    /// The firewall rules for a role's nodes. Ports that a component exposes externally are open to
    /// administrators, or to the internet on public agents. The load balancer may reach them too.
    fn role_rules(&self, role: Role) -> BTreeSet<FirewallRule> {
        let mut rules = BTreeSet::new();
        for ServicePort { number, protocol, from, .. } in self.stack.ports(role) {
            let port = Port { number: *number, protocol: *protocol };
            let sources = match (from, role) {
                (PortScope::Node, _) => continue,
                (PortScope::Masters, _) => self.master_sources(role),
                (PortScope::Cluster, _) => {
                    self.remote_nodes().chain([TrafficSource::Firewall(COMMON_FIREWALL.to_owned())]).collect()
                }
                (PortScope::Outside, Role::PublicAgent) => vec![TrafficSource::Anywhere],
                (PortScope::Outside, Role::Master | Role::Agent) => vec![TrafficSource::Admin],
            };
            rules.extend(sources.into_iter().map(|from| rule(port, from)));
        }
        if role == Role::Master {
            rules.insert(rule(AGENT, TrafficSource::Admin));
        }
        // Private agents have no public address, so SSH goes through a master.
        if role == Role::Agent {
            rules.extend(self.master_sources(role).into_iter().map(|from| rule(SSH, from)));
        }
        for (name, balanced, _) in BALANCERS.into_iter().filter(|(_, balanced, _)| *balanced == role) {
            let from = || TrafficSource::Firewall(balancer(name));
            rules.extend(self.balanced_ports(balanced).into_iter().map(|port| rule(port, from())));
        }
        rules
    }

    /// The ports that a role's load balancer forwards: its groups' open ports. Empty without a balancer.
    fn balanced_ports(&self, role: Role) -> BTreeSet<Port> {
        if !self.supports(ResourceKind::LoadBalancer) || !self.has_role(role) {
            return BTreeSet::new();
        }
        self.groups()
            .filter(|(_, group)| group.role == role)
            .flat_map(|(_, group)| self.open_ports(group))
            .collect()
    }

    /// The ports of a group's nodes that are reachable from outside: those of the stack and those that the group adds.
    fn open_ports(&self, group: &Group) -> BTreeSet<Port> {
        let external = self.stack.ports(group.role).filter(|port| port.from == PortScope::Outside);
        external.map(ServicePort::port).chain(group.open_ports.iter().copied()).collect()
    }

    fn balancers(&self) -> Vec<(String, ResourceSpec)> {
        let mut balancers = Vec::new();
        for (name, role, _) in BALANCERS {
            let ports: Vec<Port> = self.balanced_ports(role).into_iter().collect();
            if ports.is_empty() {
                continue;
            }
            let spec = LoadBalancerSpec {
                network: NETWORK.to_owned(),
                subnets: self.zones.iter().map(|zone| public(zone)).collect(),
                firewalls: vec![balancer(name)],
                ports,
            };
            balancers.push((name.to_owned(), ResourceSpec::LoadBalancer(spec)));
        }
        balancers
    }

    /// The resources of one node: its machine, and any data volumes and public address.
    pub(super) fn machine(
        &self,
        name: &GroupName,
        group: &Group,
        ordinal: u32,
        host: Option<&ListedHost>,
        image: Option<&str>,
    ) -> BTreeMap<ResourcePath, ResourceSpec> {
        let (index, node) = (ordinal as usize - 1, NodeName::of(name, ordinal));
        let zones = group_zones(self.blueprint, group, self.capabilities);
        let zone = (!zones.is_empty()).then(|| zones[index % zones.len()].clone());
        let own_image = self.supports(ResourceKind::Image).then(|| self.image());
        let attached = self.attachments(name, group, &node, zone.as_deref());
        let mut specs: Vec<_> =
            attached.address.iter().map(|name| (name.clone(), ResourceSpec::Address)).collect();
        for (name, disk) in attached.volumes.iter().zip(&group.disks) {
            let volume = VolumeSpec { zone: zone.clone().unwrap_or_default(), size_gib: disk.size_gib };
            specs.push((name.clone(), ResourceSpec::Volume(volume)));
        }
        let spec = MachineSpec {
            node: node.clone(),
            role: group.role,
            size: group.size,
            disks: group.disks.clone(),
            zone,
            image: own_image.or_else(|| image.map(str::to_owned)),
            open_ports: self.open_ports(group).into_iter().collect(),
            existing: host.and_then(ListedHost::ssh).cloned(),
            attached,
            settings: self.capabilities.machine_settings.get(&group.role).cloned().unwrap_or_default(),
            group_settings: group.settings.clone(),
            host: host.and_then(ListedHost::inventory).cloned(),
        };
        specs.push((node.to_string(), ResourceSpec::Machine(Box::new(spec))));
        self.with_paths(specs)
    }

    fn attachments(
        &self,
        name: &GroupName,
        group: &Group,
        node: &NodeName,
        zone: Option<&str>,
    ) -> Attachments {
        // A volume cannot change zones, so the zone is part of its name. The old volume is deleted once it is
        // detached.
        let suffix = zone.map(|zone| format!("-{zone}")).unwrap_or_default();
        let disks = (1..=group.disks.len()).map(|number| format!("{node}-{number}{suffix}"));
        let volumes = disks.filter(|_| self.supports(ResourceKind::Volume)).collect();
        let Some(zone) = zone.filter(|_| self.supports(ResourceKind::Subnet)) else {
            return Attachments { volumes, ..Attachments::default() };
        };
        let if_supported = |kind, name: String| self.supports(kind).then_some(name);
        let is_private = group.role == Role::Agent && !self.gateways().is_empty();
        let group_rules = (!group.open_ports.is_empty()).then(|| group_firewall(name));
        let firewalls =
            [COMMON_FIREWALL, role_firewall(group.role)].map(str::to_owned).into_iter().chain(group_rules);
        let is_master = group.role == Role::Master;
        let key = (!self.blueprint.access.authorized_keys.is_empty()).then(|| KEY.to_owned());
        let balancers = BALANCERS.into_iter().filter(|(_, role, _)| *role == group.role);
        let balancers = balancers.filter(|(_, role, _)| !self.balanced_ports(*role).is_empty());
        Attachments {
            subnet: Some(if is_private { private(zone) } else { public(zone) }),
            firewalls: firewalls.filter(|_| self.supports(ResourceKind::Firewall)).collect(),
            address: if_supported(ResourceKind::Address, node.to_string()).filter(|_| is_master),
            key: key.filter(|_| self.supports(ResourceKind::Key)),
            placement: if_supported(ResourceKind::Placement, MASTERS.to_owned())
                .filter(|_| is_master && self.count(Role::Master) > 1),
            volumes,
            balancers: balancers.map(|(name, ..)| name.to_owned()).collect(),
        }
    }
}

/// A load balancer: its name, the role that it forwards to, and the allowed source.
type Balancer = (&'static str, Role, TrafficSource);
const BALANCERS: [Balancer; 2] =
    [(MASTERS, Role::Master, TrafficSource::Admin), (PUBLIC, Role::PublicAgent, TrafficSource::Anywhere)];

/// The name of the image resource for the file with this digest.
pub(crate) fn image_name(sha256: &Digest) -> String {
    format!("sha256-{}", sha256.short())
}

fn role_firewall(role: Role) -> &'static str {
    match role {
        Role::Master => MASTERS,
        Role::Agent => "agents",
        Role::PublicAgent => "public-agents",
    }
}

fn public(zone: &str) -> String {
    format!("public-{zone}")
}

fn private(zone: &str) -> String {
    format!("private-{zone}")
}

fn group_firewall(group: &GroupName) -> String {
    format!("open-{group}")
}

fn balancer(name: &str) -> String {
    format!("{name}-balancer")
}

fn cidr_sources(site: &Site) -> impl Iterator<Item = TrafficSource> {
    site.node_ranges.iter().cloned().map(TrafficSource::Cidr)
}

fn rule(port: Port, from: TrafficSource) -> FirewallRule {
    FirewallRule { port, from }
}

fn firewall(name: &str, rules: BTreeSet<FirewallRule>) -> (String, ResourceSpec) {
    let spec = FirewallSpec { network: NETWORK.to_owned(), rules: rules.into_iter().collect() };
    (name.to_owned(), ResourceSpec::Firewall(spec))
}
