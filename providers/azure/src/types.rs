//! The Azure object types, and the fields of each that Castrum manages.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use castrum_kit::json::{items, text};
use castrum_kit::objects::{Config, ObjectType};
use castrum_model::names::ResourceKind;
use castrum_provider::Failure;
use serde_json::{Value, json};

use crate::arm::{COMPUTE_API, DISK_API, NETWORK_API};
use crate::json::{id_of, ids_of, named};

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
        let properties = &body["properties"];
        let zones = || json!(items(&body["zones"]).iter().collect::<Vec<_>>());
        Ok(match self {
            Self::PublicIp => [("allocation method", properties["publicIPAllocationMethod"].clone())].into(),
            Self::NatGateway => {
                [("public IP addresses", json!(ids_of(&properties["publicIpAddresses"])))].into()
            }
            Self::Network => {
                let subnet = child(body, "subnets");
                [
                    ("address range", json!(one_or_many(subnet, "addressPrefix", "addressPrefixes"))),
                    ("NAT gateway", json!(id_of(&subnet["natGateway"]))),
                ]
                .into()
            }
            Self::RoleGroup => Config::new(),
            Self::SecurityGroup => [("rules", by_name(&properties["securityRules"], security_rule))].into(),
            Self::LoadBalancer => {
                let frontend = child(body, "frontendIPConfigurations");
                [
                    ("frontend", json!([id_of(&frontend["publicIPAddress"]), id_of(&frontend["subnet"])])),
                    ("rules", by_name(&properties["loadBalancingRules"], balancing_rule)),
                    (
                        "probes",
                        by_name(&properties["probes"], |probe| json!([probe["protocol"], probe["port"]])),
                    ),
                ]
                .into()
            }
            Self::Interface => {
                let ip = child(body, "ipConfigurations");
                let mut pools = ids_of(&ip["loadBalancerBackendAddressPools"]);
                pools.retain(|id| is_managed(id));
                [
                    ("subnet", json!(id_of(&ip["subnet"]))),
                    ("public IP address", json!(id_of(&ip["publicIPAddress"]))),
                    ("network security group", json!(id_of(&properties["networkSecurityGroup"]))),
                    ("application security groups", json!(ids_of(&ip["applicationSecurityGroups"]))),
                    ("backend pools", json!(pools)),
                ]
                .into()
            }
            // The machine decides the size and zone of its OS disk.
            Self::Disk if properties["osType"].is_string() => Config::new(),
            Self::Disk => [("size in GiB", properties["diskSizeGB"].clone()), ("zone", zones())].into(),
            Self::Machine => {
                let disks = items(&properties["storageProfile"]["dataDisks"]).iter();
                let luns =
                    disks.map(|disk| (id_of(&disk["managedDisk"]), [&disk["lun"], &disk["deleteOption"]]));
                let luns: BTreeMap<_, _> = luns.filter(|(id, _)| is_managed(id)).collect();
                [("data disks", json!(luns)), ("zone", zones())].into()
            }
        })
    }
}

/// The properties of the child object [`CHILD`] in one of an object's lists, or null.
pub fn child<'a>(body: &'a Value, list: &str) -> &'a Value {
    &named(&body["properties"][list], CHILD)["properties"]
}

/// Whether a lower-case ID refers to a disk or load balancer with one of Castrum's names. Others may attach their own
/// disks and load balancers to a machine, and Castrum keeps those.
pub fn is_managed(id: &str) -> bool {
    ["/providers/microsoft.compute/disks/castrum-", "/providers/microsoft.network/loadbalancers/castrum-"]
        .iter()
        .any(|prefix| id.contains(prefix))
}

/// The values of a field that has a singular and a plural form.
pub fn one_or_many<'a>(properties: &'a Value, one: &str, many: &str) -> BTreeSet<&'a str> {
    items(&properties[many])
        .iter()
        .chain([&properties[one]])
        .map(text)
        .filter(|value| !value.is_empty())
        .collect()
}

fn by_name(list: &Value, config: fn(&Value) -> Value) -> Value {
    items(list).iter().map(|entry| (text(&entry["name"]), config(&entry["properties"]))).collect()
}

fn security_rule(rule: &Value) -> Value {
    let action = ["direction", "access", "protocol"].map(|field| text(&rule[field]).to_lowercase());
    json!([
        rule["priority"],
        action,
        one_or_many(rule, "sourceAddressPrefix", "sourceAddressPrefixes"),
        ids_of(&rule["sourceApplicationSecurityGroups"]),
        one_or_many(rule, "sourcePortRange", "sourcePortRanges"),
        one_or_many(rule, "destinationAddressPrefix", "destinationAddressPrefixes"),
        ids_of(&rule["destinationApplicationSecurityGroups"]),
        one_or_many(rule, "destinationPortRange", "destinationPortRanges"),
    ])
}

fn balancing_rule(rule: &Value) -> Value {
    let references =
        ["frontendIPConfiguration", "backendAddressPool", "probe"].map(|field| id_of(&rule[field]));
    json!([rule["protocol"], rule["frontendPort"], rule["backendPort"], references])
}
