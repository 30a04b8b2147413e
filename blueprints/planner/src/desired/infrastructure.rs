//! The desired resources of one site: network, firewall, load balancers and machines.
//!
//! The specs state intent, and each provider chooses the layout in its cloud. The firewall rules are derived from the ports
//! that the stack declares. They refer to the site's own nodes by role, and to the nodes of other sites by address range.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::blueprint::{Blueprint, Group, Site};
use castrum_config::open_port::PortSource;
use castrum_config::stack::{Component, PortScope, ServicePort, Stack};
use castrum_model::names::{Digest, GroupName, NodeName, ResourceKind, ResourcePath, Role, SiteName};
use castrum_model::network::{AGENT_PORT, Port, PortRange, Protocol, parse_cidr};
use castrum_model::resource::{
    Attachments, Capabilities, FirewallRule, FirewallSpec, ImageSpec, ListedHost, LoadBalancerSpec,
    MachineSpec, NetworkSpec, PortHealthCheck, ResourceSpec, TrafficSource, VolumeSpec,
};

use super::ResolveError;
use crate::record::{group_zones, inherited_settings, machine_role};

// The names of the resources that exist once per site.
const NETWORK: &str = "nodes";
const FIREWALL: &str = "nodes";
const SSH: Port = Port { number: 22, protocol: Protocol::Tcp };
pub(super) const AGENT: Port = Port { number: AGENT_PORT, protocol: Protocol::Tcp };

/// Builds the desired resources of one site.
pub(super) struct Infrastructure<'a> {
    pub(super) blueprint: &'a Blueprint,
    pub(super) stack: &'a Stack,
    pub(super) site: &'a SiteName,
    pub(super) capabilities: &'a Capabilities,
}

impl<'a> Infrastructure<'a> {
    /// Fails if the site's provider cannot build what the blueprint declares.
    pub(super) fn check(&self) -> Result<(), ResolveError> {
        self.check_images()?;
        self.check_architectures()?;
        self.check_node_ranges()
    }

    pub(super) fn check_node_ranges(&self) -> Result<(), ResolveError> {
        if !self.supports(ResourceKind::Firewall) || !self.has_nodes(self.site) || self.stack.has_wireguard()
        {
            return Ok(());
        }
        match self.other_sites().find(|(name, other)| other.node_ranges.is_empty() && self.has_nodes(name)) {
            Some((other, _)) => {
                Err(ResolveError::UnknownNodeRanges { site: self.site.clone(), other: other.clone() })
            }
            None => Ok(()),
        }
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
        self.other_sites().flat_map(|(_, site)| self.cidr_sources(site))
    }

    /// The sources that match the nodes of another site. With WireGuard, only private ranges stay open, for a cluster on routed
    /// networks that has yet to switch.
    fn cidr_sources(&self, site: &Site) -> Vec<TrafficSource> {
        let is_private = |range: &str| parse_cidr(range).is_some_and(|range| range.addr().is_private());
        let ranges = site.node_ranges.iter().filter(|range| !self.stack.has_wireguard() || is_private(range));
        ranges.cloned().map(TrafficSource::Cidr).collect()
    }

    /// The sources of the connections to `groups` that stay outside the tunnel. An agent of another site may have any address.
    fn underlay_sources(&self, groups: &[&Group]) -> Vec<TrafficSource> {
        let admits_other_sites = self.stack.has_wireguard()
            && groups.iter().any(|group| group.role == Role::Master)
            && self.other_sites().any(|(name, _)| self.has_nodes(name));
        let anywhere = admits_other_sites.then_some(TrafficSource::Anywhere);
        self.remote_nodes().chain([TrafficSource::Nodes]).chain(anywhere).collect()
    }

    /// The sources that match all masters.
    fn master_sources(&self) -> Vec<TrafficSource> {
        let local = TrafficSource::Role(Role::Master);
        let has_masters =
            |site| self.blueprint.populated_groups(site).any(|group| group.role == Role::Master);
        let remote = self.other_sites().filter(|&(name, _)| has_masters(name));
        let remote = remote.flat_map(|(_, site)| self.cidr_sources(site));
        remote.chain(self.has_role(Role::Master).then_some(local)).collect()
    }

    fn check_architectures(&self) -> Result<(), ResolveError> {
        let Capabilities { provider, architectures, .. } = self.capabilities;
        for (name, &Group { architecture, .. }) in self.groups() {
            let is_supported = if architectures.is_empty() {
                architecture.is_default()
            } else {
                architectures.contains(&architecture)
            };
            if !is_supported {
                return Err(ResolveError::ArchitectureUnsupported {
                    group: name.clone(),
                    provider: provider.clone(),
                    architecture,
                });
            }
        }
        Ok(())
    }

    /// Fails if the site or one of its groups chooses an image in a way that the provider does not support.
    fn check_images(&self) -> Result<(), ResolveError> {
        let site = &self.blueprint.sites[self.site];
        let has_images = self.supports(ResourceKind::Image);
        let groups = self.groups().map(|(name, group)| ("groups", name.as_str(), &group.os, &group.image));
        for (section, name, os, image) in groups.chain([("sites", self.site.as_str(), &site.os, &site.image)])
        {
            let field = format!("{section}.{name}");
            let provider = site.provider.clone();
            if image.is_some() && !(has_images && self.capabilities.image_sources) {
                return Err(ResolveError::ImageUnsupported { field, provider });
            }
            if os.is_some() && !has_images && !self.capabilities.image_names {
                return Err(ResolveError::OsUnsupported { field, provider });
            }
        }
        Ok(())
    }

    fn groups(&self) -> impl Iterator<Item = (&'a GroupName, &'a Group)> {
        let site = self.site;
        self.blueprint.groups.iter().filter(move |(_, group)| group.site == *site)
    }

    fn has_role(&self, role: Role) -> bool {
        self.blueprint.populated_groups(self.site).any(|group| self.role_of(group) == role)
    }

    fn role_of(&self, group: &Group) -> Role {
        machine_role(group, self.capabilities)
    }

    fn groups_with(&self, role: Role) -> Vec<&'a Group> {
        self.groups().map(|(_, group)| group).filter(|group| self.role_of(group) == role).collect()
    }

    /// The components that any of `groups` runs.
    fn components_of(&self, groups: &[&Group]) -> Vec<&'a Component> {
        let all = self.stack.components.values();
        all.filter(|component| groups.iter().any(|group| component.runs_on(group.kind()))).collect()
    }

    /// All resources except machines and their volumes and addresses.
    pub(super) fn resources(&self) -> BTreeMap<ResourcePath, ResourceSpec> {
        let mut images: Vec<_> = self.groups().map(|(_, group)| self.blueprint.image_of(group)).collect();
        if images.is_empty() {
            images.push(self.blueprint.default_image(&self.blueprint.sites[self.site]));
        }
        let mut specs: Vec<_> =
            images.into_iter().map(|image| (resource_name(&image), ResourceSpec::Image(image))).collect();
        specs.push((NETWORK.to_owned(), ResourceSpec::Network(self.network())));
        specs.push((FIREWALL.to_owned(), ResourceSpec::Firewall(self.firewall())));
        specs.extend(Role::ALL.into_iter().filter_map(|role| self.balancer(role)));
        specs.retain(|(_, spec)| self.supports(spec.kind()));
        self.with_paths(specs)
    }

    fn with_paths(&self, named: Vec<(String, ResourceSpec)>) -> BTreeMap<ResourcePath, ResourceSpec> {
        let path = |kind, name| ResourcePath { site: self.site.clone(), kind, name };
        named.into_iter().map(|(name, spec)| (path(spec.kind(), name), spec)).collect()
    }

    fn network(&self) -> NetworkSpec {
        let nodes = self.groups().map(|(_, group)| group.count).sum();
        let cidr = self.blueprint.sites[self.site].common_settings().cidr.map(|cidr| cidr.to_string());
        let network = NetworkSpec { nodes, cidr, ..NetworkSpec::default() };
        if !self.supports(ResourceKind::Firewall) {
            return network;
        }
        NetworkSpec { zones: self.blueprint.zones(self.site), egress: self.has_role(Role::Agent), ..network }
    }

    /// The `name` of a resource that another one refers to; `None` if the provider lacks the kind.
    fn reference(&self, kind: ResourceKind, name: &str) -> Option<String> {
        self.supports(kind).then(|| name.to_owned())
    }

    fn firewall(&self) -> FirewallSpec {
        let roles = Role::ALL.into_iter().filter(|role| self.has_role(*role));
        let rules: BTreeSet<_> = roles.flat_map(|role| self.rules(role, &self.groups_with(role))).collect();
        FirewallSpec { network: self.reference(ResourceKind::Network, NETWORK), rules: merge_ranges(rules) }
    }

    /// The firewall rules for `groups`, whose machines have the role `to`: the ports of their components, and their `openPorts`.
    fn rules(&self, to: Role, groups: &[&Group]) -> Vec<FirewallRule> {
        let mut rules = Vec::new();
        let mut allow = |ports: PortRange, sources: &[TrafficSource]| {
            let rule = |from: &TrafficSource| FirewallRule { to, from: from.clone(), ports };
            rules.extend(sources.iter().map(rule));
        };
        let nodes: Vec<_> = self.remote_nodes().chain([TrafficSource::Nodes]).collect();
        let masters = self.master_sources();
        let underlay = self.underlay_sources(groups);

        allow(SSH.into(), &[TrafficSource::Admin]);
        if self.blueprint.watch.on_masters.is_some() {
            allow(SSH.into(), &masters);
        }
        allow(AGENT.into(), &underlay);
        for group in groups {
            match group.role {
                Role::Master => allow(AGENT.into(), &[TrafficSource::Admin]),
                // SSH to an agent without a public address goes through a master.
                Role::Agent => allow(SSH.into(), &masters),
                Role::PublicAgent => {}
            }
        }

        for component in self.components_of(groups) {
            let mut running = groups.iter().filter(|group| component.runs_on(group.kind()));
            let is_public = running.any(|group| component.is_public_on(group.role));
            for port in &component.ports {
                match port.from {
                    PortScope::Node => {}
                    PortScope::Masters => allow(port.range(), &masters),
                    PortScope::Cluster => allow(port.range(), &nodes),
                    PortScope::Underlay => allow(port.range(), &underlay),
                    PortScope::Outside if is_public => allow(port.range(), &[TrafficSource::Anywhere]),
                    PortScope::Outside => allow(port.range(), &[TrafficSource::Admin]),
                }
            }
        }

        for open in groups.iter().flat_map(|group| &group.open_ports) {
            let ports = open.port.into();
            match &open.from {
                PortSource::Anywhere => allow(ports, &[TrafficSource::Anywhere]),
                PortSource::Admin => allow(ports, &[TrafficSource::Admin]),
                PortSource::Cluster => allow(ports, &nodes),
                PortSource::Masters => allow(ports, &masters),
                PortSource::Cidr(range) => allow(ports, &[TrafficSource::Cidr(range.clone())]),
            }
        }

        if let Some(balancer) = self.balancer_spec(to) {
            for &port in &balancer.ports {
                let health = Port { number: balancer.health_check(port).port, protocol: Protocol::Tcp };
                allow(port.into(), &[TrafficSource::LoadBalancer]);
                allow(health.into(), &[TrafficSource::LoadBalancer]);
            }
        }
        rules
    }

    /// The ports that a role's load balancer forwards: its groups' open ports. Empty without a balancer.
    fn balanced_ports(&self, role: Role) -> BTreeSet<Port> {
        if !self.supports(ResourceKind::LoadBalancer) || !self.has_role(role) || balancer_name(role).is_none()
        {
            return BTreeSet::new();
        }
        self.groups_with(role).into_iter().flat_map(|group| self.open_ports(group)).collect()
    }

    /// The ports of a group's nodes that are reachable from outside: those of the stack and those that the group adds.
    fn open_ports(&self, group: &Group) -> BTreeSet<Port> {
        let external = self.stack.ports(group.kind()).filter(|port| port.from == PortScope::Outside);
        let added = group.open_ports.iter().filter(|open| open.is_public()).map(|open| open.port);
        external.filter_map(ServicePort::port).chain(added).collect()
    }

    /// The name and spec of a role's load balancer, if it has one.
    fn balancer(&self, role: Role) -> Option<(String, ResourceSpec)> {
        Some((balancer_name(role)?.to_owned(), ResourceSpec::LoadBalancer(self.balancer_spec(role)?)))
    }

    pub(super) fn balancer_spec(&self, role: Role) -> Option<LoadBalancerSpec> {
        let ports = self.balanced_ports(role);
        if ports.is_empty() {
            return None;
        }
        let components = self.components_of(&self.groups_with(role));
        let health_checks =
            components.into_iter().flat_map(|component| &component.ports).filter_map(|declared| {
                Some(PortHealthCheck { port: declared.port()?, check: declared.health_check.clone()? })
            });
        Some(LoadBalancerSpec {
            network: self.reference(ResourceKind::Network, NETWORK),
            firewall: self.reference(ResourceKind::Firewall, FIREWALL),
            role,
            zones: self.blueprint.zones(self.site),
            ports: ports.into_iter().collect(),
            health_checks: health_checks.collect(),
        })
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
        let node = NodeName::of(name, ordinal);
        let zone = self.zone(group, ordinal);
        let own_image =
            self.supports(ResourceKind::Image).then(|| resource_name(&self.blueprint.image_of(group)));
        let attached = self.attachments(group, &node, zone.as_deref());

        let mut specs: Vec<_> =
            attached.address.iter().map(|name| (name.clone(), ResourceSpec::Address)).collect();
        for (name, disk) in attached.volumes.iter().zip(&group.disks) {
            let volume = VolumeSpec { zone: zone.clone().unwrap_or_default(), size_gib: disk.size_gib };
            specs.push((name.clone(), ResourceSpec::Volume(volume)));
        }

        // A load balancer forwards the ports of the whole role, so a change in any of its groups updates this machine.
        let open_ports = &self.open_ports(group) | &self.balanced_ports(self.role_of(group));
        let spec = MachineSpec {
            architecture: group.architecture,
            node: node.clone(),
            role: self.role_of(group),
            size: group.size,
            disks: group.disks.clone(),
            zone,
            image: own_image.or_else(|| image.map(str::to_owned)),
            open_ports: open_ports.into_iter().collect(),
            existing: host.and_then(ListedHost::ssh).cloned(),
            attached,
            settings: inherited_settings(group, self.capabilities),
            group_settings: group.settings.clone(),
            host: host.and_then(ListedHost::inventory).cloned(),
        };
        specs.push((node.to_string(), ResourceSpec::Machine(Box::new(spec))));
        self.with_paths(specs)
    }

    /// The zone of the group's node number `ordinal`. Nodes take the zones in turn.
    pub(super) fn zone(&self, group: &Group, ordinal: u32) -> Option<String> {
        let zones = group_zones(group, self.capabilities);
        (!zones.is_empty()).then(|| zones[(ordinal as usize - 1) % zones.len()].clone())
    }

    fn attachments(&self, group: &Group, node: &NodeName, zone: Option<&str>) -> Attachments {
        // A volume cannot change zones, so the zone is part of its name. The old volume is deleted once it is
        // detached.
        let suffix = zone.map_or_default(|zone| format!("-{zone}"));
        let disks = (1..=group.disks.len()).map(|number| format!("{node}-{number}{suffix}"));
        let volumes = if self.supports(ResourceKind::Volume) { disks.collect() } else { Vec::new() };

        let firewall = self.reference(ResourceKind::Firewall, FIREWALL);
        let is_master = group.role == Role::Master;
        Attachments {
            network: if firewall.is_some() { self.reference(ResourceKind::Network, NETWORK) } else { None },
            firewall,
            address: if is_master { self.reference(ResourceKind::Address, node.as_str()) } else { None },
            volumes,
            balancer: self.balancer(self.role_of(group)).map(|(name, _)| name),
        }
    }
}

/// The firewall rules for the hosts of a group, in a site without load balancers.
pub(super) fn host_rules(blueprint: &Blueprint, stack: &Stack, group: &Group) -> Vec<FirewallRule> {
    let site = Infrastructure { blueprint, stack, site: &group.site, capabilities: &Capabilities::default() };
    // The host's owner has already allowed SSH, perhaps on another port.
    let is_wanted = |rule: &FirewallRule| rule.from != TrafficSource::Admin || rule.ports != SSH.into();
    merge_ranges(site.rules(group.role, &[group]).into_iter().filter(is_wanted).collect())
}

/// The firewall, the load balancers and the number of machines that a site needs in a cloud.
#[derive(Debug)]
pub struct CloudLayout {
    pub firewall: FirewallSpec,
    pub load_balancers: Vec<LoadBalancerSpec>,
    pub machines: BTreeMap<Role, u32>,
}

impl CloudLayout {
    /// Needs neither a lock file nor a provider. Assumes that the site has load balancers.
    pub fn of(blueprint: &Blueprint, stack: &Stack, site: &SiteName) -> Self {
        let kinds = vec![ResourceKind::Firewall, ResourceKind::LoadBalancer];
        let capabilities = Capabilities { kinds, ..Capabilities::default() };
        let site = Infrastructure { blueprint, stack, site, capabilities: &capabilities };

        let count = |role| site.groups_with(role).iter().map(|group| group.count).sum();
        Self {
            firewall: site.firewall(),
            load_balancers: Role::ALL.into_iter().filter_map(|role| site.balancer_spec(role)).collect(),
            machines: Role::ALL.map(|role| (role, count(role))).into(),
        }
    }
}

/// The name of the load balancer in front of the nodes of `role`, if they get one.
pub fn balancer_name(role: Role) -> Option<&'static str> {
    match role {
        Role::Master => Some("masters"),
        Role::PublicAgent => Some("public"),
        Role::Agent => None,
    }
}

/// Joins rules for adjacent or overlapping ports into ranges, because clouds limit the number of rules.
fn merge_ranges(rules: BTreeSet<FirewallRule>) -> Vec<FirewallRule> {
    let mut merged: Vec<FirewallRule> = Vec::new();
    for rule in rules {
        let PortRange { protocol, first, last } = rule.ports;
        match merged.last_mut() {
            Some(previous)
                if (previous.to, &previous.from, previous.ports.protocol)
                    == (rule.to, &rule.from, protocol)
                    && first <= previous.ports.last.saturating_add(1) =>
            {
                previous.ports.last = last.max(previous.ports.last);
            }
            _ => merged.push(rule),
        }
    }
    merged
}

/// The name of an image's resource.
fn resource_name(image: &ImageSpec) -> String {
    let from_file = image.source.as_ref().map(|source| image_name(&source.sha256));
    let name = from_file.unwrap_or_else(|| image.release.replace('.', "-"));
    if image.architecture.is_default() { name } else { format!("{name}-{}", image.architecture) }
}

/// The name of the image resource for the file with this digest.
pub(crate) fn image_name(sha256: &Digest) -> String {
    format!("sha256-{}", sha256.short())
}
