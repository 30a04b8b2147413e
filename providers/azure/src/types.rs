//! The Azure object types, and the fields of each that Castrum manages.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use castrum_kit::json::parse;
use castrum_kit::objects::{Config, ObjectType};
use castrum_model::names::ResourceKind;
use castrum_provider::Failure;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::arm::{COMPUTE_API, DISK_API, NETWORK_API};
use crate::model::{
    BalancingRule, Body, Child, DataDisk, Disk, Interface, IpConfiguration, LoadBalancer, Machine,
    NatGateway, Network, Probe, PublicIp, Reference, SecurityGroup, SecurityRule, Subnet, named, one_or_many,
};

/// The name of Castrum's subnet, IP configuration, frontend or backend pool within its parent object.
pub const CHILD: &str = "nodes";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Type {
    PublicIp,
    NatGateway,
    Network,
    /// The application security group that identifies the machines of one role.
    RoleGroup,
    SecurityGroup,
    LoadBalancer,
    Interface,
    /// A data volume, or the OS disk of a machine.
    Disk,
    Machine,
}

impl Type {
    pub fn resource_type(self) -> &'static str {
        match self {
            Self::PublicIp => "Microsoft.Network/publicIPAddresses",
            Self::NatGateway => "Microsoft.Network/natGateways",
            Self::Network => "Microsoft.Network/virtualNetworks",
            Self::RoleGroup => "Microsoft.Network/applicationSecurityGroups",
            Self::SecurityGroup => "Microsoft.Network/networkSecurityGroups",
            Self::LoadBalancer => "Microsoft.Network/loadBalancers",
            Self::Interface => "Microsoft.Network/networkInterfaces",
            Self::Disk => "Microsoft.Compute/disks",
            Self::Machine => "Microsoft.Compute/virtualMachines",
        }
    }

    pub fn api_version(self) -> &'static str {
        match self {
            Self::Disk => DISK_API,
            Self::Machine => COMPUTE_API,
            _ => NETWORK_API,
        }
    }

    pub fn is_compute(self) -> bool {
        matches!(self, Self::Disk | Self::Machine)
    }
}

impl fmt::Display for Type {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::PublicIp => "public IP address",
            Self::NatGateway => "NAT gateway",
            Self::Network => "virtual network",
            Self::RoleGroup => "application security group",
            Self::SecurityGroup => "network security group",
            Self::LoadBalancer => "load balancer",
            Self::Interface => "network interface",
            Self::Disk => "disk",
            Self::Machine => "virtual machine",
        })
    }
}

impl ObjectType for Type {
    fn of(kind: ResourceKind) -> &'static [Self] {
        match kind {
            ResourceKind::Network => &[Self::PublicIp, Self::NatGateway, Self::Network],
            ResourceKind::Address => &[Self::PublicIp],
            ResourceKind::Firewall => &[Self::RoleGroup, Self::SecurityGroup],
            ResourceKind::Volume => &[Self::Disk],
            ResourceKind::LoadBalancer => &[Self::PublicIp, Self::LoadBalancer],
            ResourceKind::Machine | ResourceKind::Leftover => {
                &[Self::PublicIp, Self::Interface, Self::Disk, Self::Machine]
            }
            ResourceKind::Image => &[],
        }
    }

    fn main(kind: ResourceKind) -> Self {
        Self::of(kind).last().copied().unwrap_or(Self::Machine)
    }

    fn has_mutable_labels(self) -> bool {
        true
    }

    fn config(self, body: &Value) -> Result<Config, Failure> {
        Ok(match self {
            Self::PublicIp => {
                [("allocation method", json!(properties::<PublicIp>(body)?.allocation_method))].into()
            }
            Self::NatGateway => {
                let gateway: NatGateway = properties(body)?;
                [("public IP addresses", json!(keys(&gateway.public_ip_addresses)))].into()
            }
            Self::Network => {
                let network: Network = properties(body)?;
                let subnet = named(&network.subnets, CHILD);
                Config::from([
                    ("address range", json!(subnet.map_or_default(Subnet::ranges))),
                    ("NAT gateway", json!(key(subnet.and_then(|subnet| subnet.nat_gateway.as_ref())))),
                ])
            }
            Self::RoleGroup => Config::new(),
            Self::SecurityGroup => {
                let mut rules = properties::<SecurityGroup>(body)?.security_rules;
                rules.retain(|rule| !is_controller_rule(rule));
                [("rules", by_name(&rules, security_rule))].into()
            }
            Self::LoadBalancer => {
                let balancer: LoadBalancer = properties(body)?;
                let frontend = own_ip(balancer.frontends);
                Config::from([
                    ("frontend", json!([key(frontend.public_ip.as_ref()), key(frontend.subnet.as_ref())])),
                    ("rules", by_name(&balancer.load_balancing_rules, balancing_rule)),
                    ("probes", by_name(&balancer.probes, probe)),
                ])
            }
            Self::Interface => {
                let interface: Interface = properties(body)?;
                let ip = own_ip(interface.ip_configurations);
                let mut pools = keys(&ip.pools);
                pools.retain(|id| is_own_pool(id));
                Config::from([
                    ("subnet", json!(key(ip.subnet.as_ref()))),
                    ("public IP address", json!(key(ip.public_ip.as_ref()))),
                    ("network security group", json!(key(interface.network_security_group.as_ref()))),
                    ("application security groups", json!(keys(&ip.application_security_groups))),
                    ("backend pools", json!(pools)),
                ])
            }
            Self::Disk => match parse::<Body<Disk>>(body)? {
                // The machine decides the size and zone of its OS disk.
                disk if disk.properties.os_type.is_some() => Config::new(),
                disk => {
                    [("size in GiB", json!(disk.properties.size_gib)), ("zone", json!(disk.zones))].into()
                }
            },
            Self::Machine => {
                let machine: Body<Machine> = parse(body)?;
                let disks = machine.properties.storage_profile.data_disks.iter();
                let luns: BTreeMap<_, _> = disks
                    .filter_map(|disk| Some((volume_id(disk)?, (disk.lun, &disk.delete_option))))
                    .collect();
                [("data disks", json!(luns)), ("zone", json!(machine.zones))].into()
            }
        })
    }
}

/// Parses the `properties` of a request or of a listed object.
pub fn properties<P: DeserializeOwned>(body: &Value) -> Result<P, Failure> {
    Ok(parse::<Body<P>>(body)?.properties)
}

/// The IP configuration [`CHILD`]; empty if someone has removed it.
pub fn own_ip(configurations: Vec<Child<IpConfiguration>>) -> IpConfiguration {
    let own = configurations.into_iter().find(|child| child.name.eq_ignore_ascii_case(CHILD));
    own.map_or_default(|child| child.properties)
}

/// The lower-case ID of an attached disk, if it is one of Castrum's volumes.
pub fn volume_id(disk: &DataDisk) -> Option<String> {
    let id = disk.managed_disk.as_ref()?.id.as_ref()?.to_lowercase();
    id.contains("/providers/microsoft.compute/disks/castrum-").then_some(id)
}

/// Whether a lower-case ID refers to one of Castrum's backend pools. The load balancer of Kubernetes' cloud controller manager
/// has the same prefix, because it is named after the cluster, but its pool has another name.
pub fn is_own_pool(id: &str) -> bool {
    id.contains("/providers/microsoft.network/loadbalancers/castrum-") && id.rsplit('/').next() == Some(CHILD)
}

/// Whether Kubernetes' cloud controller manager added the rule for a Service. See `pkg/provider/securitygroup` in
/// <https://github.com/kubernetes-sigs/cloud-provider-azure>.
pub fn is_controller_rule(rule: &Child<SecurityRule>) -> bool {
    rule.name.starts_with("k8s-azure-lb_")
}

fn key(reference: Option<&Reference>) -> String {
    reference.map_or_default(Reference::key)
}

fn keys(references: &[Reference]) -> BTreeSet<String> {
    references.iter().map(Reference::key).collect()
}

fn by_name<P>(children: &[Child<P>], config: fn(&P) -> Value) -> Value {
    children.iter().map(|child| (&child.name, config(&child.properties))).collect()
}

fn security_rule(rule: &SecurityRule) -> Value {
    let action = [&rule.direction, &rule.access, &rule.protocol].map(|field| field.to_lowercase());
    json!([
        rule.priority,
        action,
        one_or_many(rule.source_address_prefix.as_ref(), &rule.source_address_prefixes),
        keys(&rule.source_application_security_groups),
        one_or_many(rule.source_port_range.as_ref(), &rule.source_port_ranges),
        one_or_many(rule.destination_address_prefix.as_ref(), &rule.destination_address_prefixes),
        keys(&rule.destination_application_security_groups),
        one_or_many(rule.destination_port_range.as_ref(), &rule.destination_port_ranges),
    ])
}

fn probe(probe: &Probe) -> Value {
    json!([probe.protocol, probe.port, probe.request_path, probe.interval_in_seconds, probe.threshold])
}

fn balancing_rule(rule: &BalancingRule) -> Value {
    let references = [rule.frontend.key(), key(rule.backend_address_pool.as_ref()), key(rule.probe.as_ref())];
    json!([rule.protocol, rule.frontend_port, rule.backend_port, references])
}
