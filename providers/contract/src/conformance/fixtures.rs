//! The resources that the checks create: one of each supported kind, and a machine attached to all of them.

use castrum_model::names::{ResourceKind, Role};
use castrum_model::network::{Port, Protocol};
use castrum_model::os::Architecture;
use castrum_model::resource::{Disk, MachineProperty, Size};

use super::{CheckResult, TestedProvider, skipped};
use crate::{
    Attachments, EnsureRequest, FirewallRule, FirewallSpec, ImageSource, ImageSpec, LoadBalancerSpec,
    MachineSpec, NetworkSpec, ResourceSpec, TrafficSource, VolumeSpec,
};

const MEMORY_MIB: u64 = 512;
const VOLUME_GIB: u64 = 1;
const RELEASE: &str = "debian-13";
const NETWORK: &str = "nodes";
const PORT: Port = Port { number: 7443, protocol: Protocol::Tcp };

/// One resource of each kind except machines, in creation order.
pub(super) fn one_of_each(
    kinds: &[ResourceKind],
    zone: Option<String>,
    source: Option<ImageSource>,
) -> Vec<(&'static str, ResourceSpec)> {
    let Attachments { network, firewall, .. } = attachments(kinds, false);
    let zones = if firewall.is_some() { zone.as_slice().to_vec() } else { Vec::new() };

    let rule = |from, port: Port| FirewallRule { to: Role::PublicAgent, from, ports: port.into() };
    let rules = vec![
        rule(TrafficSource::Nodes, PORT),
        rule(TrafficSource::LoadBalancer, PORT),
        rule(TrafficSource::Admin, Port { number: 22, ..PORT }),
    ];

    let layout = NetworkSpec { nodes: 8, cidr: None, zones: zones.clone(), egress: firewall.is_some() };
    let role = Role::PublicAgent;
    let ports = vec![PORT];
    let balancer = LoadBalancerSpec {
        network: network.clone(),
        firewall,
        role,
        zones,
        ports,
        health_checks: Vec::new(),
    };

    vec![
        (RELEASE, ResourceSpec::Image(ImageSpec { source, ..ImageSpec::of_release(RELEASE) })),
        (NETWORK, ResourceSpec::Network(layout)),
        ("machine", ResourceSpec::Address),
        ("nodes", ResourceSpec::Firewall(FirewallSpec { network, rules })),
        ("data", ResourceSpec::Volume(VolumeSpec { zone: zone.unwrap_or_default(), size_gib: VOLUME_GIB })),
        ("public", ResourceSpec::LoadBalancer(balancer)),
    ]
}

impl TestedProvider<'_> {
    /// The zone of all resources; `None` if the provider has no zones.
    fn zone(&self) -> Option<String> {
        let zones = self.provider.capabilities().zones;
        zones.first().map(|first| self.suite.config.zones.first().unwrap_or(first).clone())
    }

    /// The supported resources that machines depend on.
    pub(super) fn dependencies(&self) -> Vec<EnsureRequest> {
        let kinds = self.provider.capabilities().kinds;
        let all = one_of_each(&kinds, self.zone(), self.suite.config.image_source.clone());
        let supported = all.into_iter().filter(|(_, spec)| kinds.contains(&spec.kind()));
        supported.map(|(name, spec)| self.suite.request(name, spec)).collect()
    }

    /// The request for machine `number`, with a change that needs no replacement if `updated`. Only the first
    /// machine has a volume and a static address.
    pub(super) fn machine(&self, number: usize, updated: bool) -> CheckResult<EnsureRequest> {
        let capabilities = self.provider.capabilities();
        if !capabilities.kinds.contains(&ResourceKind::Machine) {
            return Err(skipped("the provider does not create machines"));
        }
        let Some((node, existing)) = self.suite.config.nodes.get(number) else {
            return Err(skipped(format!("the check needs {} machines", number + 1)));
        };

        let attached = attachments(&capabilities.kinds, number == 0);
        let own_image = capabilities.kinds.contains(&ResourceKind::Image).then(|| RELEASE.to_owned());
        let grows = updated && !capabilities.immutable.contains(&MachineProperty::Memory);
        let disk = Disk { size_gib: VOLUME_GIB, mount: "/data".to_owned() };
        let spec = MachineSpec {
            architecture: Architecture::Amd64,
            node: node.clone(),
            role: if attached.balancer.is_some() { Role::PublicAgent } else { Role::Agent },
            size: Size { cpus: 1, memory_mib: if grows { 2 * MEMORY_MIB } else { MEMORY_MIB }, disk_gib: 4 },
            disks: vec![disk; attached.volumes.len()],
            zone: self.zone(),
            image: own_image.or_else(|| self.suite.config.image.clone()),
            open_ports: if updated && !grows { vec![PORT] } else { Vec::new() },
            existing: existing.clone(),
            attached,
            settings: [].into(),
            group_settings: self.suite.config.group_settings.get(node).cloned().unwrap_or_default(),
            host: self.suite.config.hosts.get(node).cloned(),
        };

        let user_data = capabilities.user_data.then(|| self.suite.user_data("first"));
        let request = self.suite.request(node.as_str(), ResourceSpec::Machine(Box::new(spec)));
        Ok(EnsureRequest { user_data, ..request })
    }
}

fn attachments(kinds: &[ResourceKind], first: bool) -> Attachments {
    let shared = |kind, name: &str| kinds.contains(&kind).then(|| name.to_owned());
    let first_only = |kind, name: &str| if first { shared(kind, name) } else { None };
    let firewall = shared(ResourceKind::Firewall, "nodes");
    Attachments {
        network: if firewall.is_some() { shared(ResourceKind::Network, NETWORK) } else { None },
        firewall,
        address: first_only(ResourceKind::Address, "machine"),
        volumes: first_only(ResourceKind::Volume, "data").into_iter().collect(),
        balancer: shared(ResourceKind::LoadBalancer, "public"),
    }
}
