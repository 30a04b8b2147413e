//! The resources that the checks create: one of each supported kind, and a machine attached to all of them.

use castrum_model::names::{ResourceKind, Role};
use castrum_model::network::{Port, Protocol};
use castrum_model::resource::{Disk, MachineProperty, Size};

use super::{CheckResult, TestedProvider, skipped};
use crate::{
    Attachments, Egress, EnsureRequest, FirewallRule, FirewallSpec, ImageSource, ImageSpec, KeySpec,
    LoadBalancerSpec, MachineSpec, NetworkSpec, ResourceSpec, SubnetSpec, TrafficSource, VolumeSpec,
};

const MEMORY_MIB: u64 = 512;
const VOLUME_GIB: u64 = 1;
const RELEASE: &str = "debian-12";
const NETWORK: &str = "nodes";
const PORT: Port = Port { number: 7443, protocol: Protocol::Tcp };
/// The SSH key for the key resource. Its private key was discarded, so it grants no access.
const PUBLIC_KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAICTDjY7u8MD+OUft4gjibMmsxDFBHmX+lIrOcvu8of9v castrum-check";

/// One resource of each kind except machines, in creation order.
pub(super) fn one_of_each(zone: &str, source: Option<ImageSource>) -> Vec<(&'static str, ResourceSpec)> {
    let (network, zone) = (NETWORK.to_owned(), zone.to_owned());
    let subnet = |egress, gateway: Option<&str>| {
        let (network, zone, gateway) = (network.clone(), zone.clone(), gateway.map(str::to_owned));
        ResourceSpec::Subnet(SubnetSpec { network, zone, egress, gateway })
    };
    let rules = vec![
        FirewallRule { port: PORT, from: TrafficSource::SameFirewall },
        FirewallRule { port: Port { number: 22, ..PORT }, from: TrafficSource::Admin },
    ];
    vec![
        (RELEASE, ResourceSpec::Image(ImageSpec { release: RELEASE.to_owned(), source })),
        (NETWORK, ResourceSpec::Network(NetworkSpec { nodes: 8, cidr: None })),
        ("gateway", ResourceSpec::Address),
        ("machine", ResourceSpec::Address),
        ("public", subnet(Egress::Direct, Some("gateway"))),
        ("private", subnet(Egress::Nat("public".to_owned()), None)),
        ("nodes", ResourceSpec::Firewall(FirewallSpec { network: network.clone(), rules })),
        ("access", ResourceSpec::Key(KeySpec { public_key: PUBLIC_KEY.to_owned() })),
        ("spread", ResourceSpec::Placement),
        ("data", ResourceSpec::Volume(VolumeSpec { zone: zone.clone(), size_gib: VOLUME_GIB })),
        (
            "public",
            ResourceSpec::LoadBalancer(LoadBalancerSpec {
                network: network.clone(),
                subnets: vec!["public".to_owned()],
                firewalls: vec!["nodes".to_owned()],
                ports: vec![PORT],
            }),
        ),
    ]
}

impl TestedProvider<'_> {
    /// The zone of all resources; `None` if the provider has neither zones nor subnets.
    fn zone(&self) -> Option<String> {
        let capabilities = self.provider.capabilities();
        let has_zones = !capabilities.zones.is_empty() || capabilities.kinds.contains(&ResourceKind::Subnet);
        let first = self.suite.config.zones.first().or(capabilities.zones.first());
        has_zones.then(|| first.map_or("a", String::as_str).to_owned())
    }

    /// The supported resources that machines depend on.
    pub(super) fn dependencies(&self) -> Vec<EnsureRequest> {
        let kinds = self.provider.capabilities().kinds;
        let all = one_of_each(&self.zone().unwrap_or_default(), self.suite.config.image_source.clone());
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
            node: node.clone(),
            role: Role::Agent,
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
    let first_only = |kind, name: &str| shared(kind, name).filter(|_| first);
    Attachments {
        subnet: shared(ResourceKind::Subnet, "public"),
        firewalls: shared(ResourceKind::Firewall, "nodes").into_iter().collect(),
        address: first_only(ResourceKind::Address, "machine"),
        key: shared(ResourceKind::Key, "access"),
        placement: shared(ResourceKind::Placement, "spread"),
        volumes: first_only(ResourceKind::Volume, "data").into_iter().collect(),
        balancers: shared(ResourceKind::LoadBalancer, "public").into_iter().collect(),
    }
}
