//! The object types, with their place in the API, their managed fields and their states.

use std::collections::BTreeSet;
use std::fmt;

use castrum_kit::failure::invalid;
use castrum_kit::json::{items, text};
use castrum_kit::objects::{Config, ObjectType, Phase};
use castrum_model::names::ResourceKind;
use castrum_provider::{Failure, FailureClass};
use serde_json::{Value, json};

use crate::session::Service;

pub type Object = castrum_kit::objects::Object<Type>;
pub type DesiredObject = castrum_kit::objects::DesiredObject<Type>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Type {
    Network,
    Subnet,
    Router,
    /// Links a router to a subnet.
    RouterInterface,
    SecurityGroup,
    /// An inbound rule of a security group. It belongs to the group's owner, whoever created it.
    Rule,
    /// A floating IP that outlives the machine.
    Address,
    /// Links an `Address` to a port.
    Association,
    /// A floating IP that is created and deleted with its port.
    FloatingIp,
    Port,
    Server,
    Volume,
    /// Links a data volume to a server.
    Attachment,
    LoadBalancer,
    Pool,
    Monitor,
    Listener,
    Member,
}

impl Type {
    pub fn service(self) -> Service {
        match self {
            Self::Server | Self::Attachment => Service::Nova,
            Self::Volume => Service::Cinder,
            Self::LoadBalancer | Self::Pool | Self::Monitor | Self::Listener | Self::Member => {
                Service::Octavia
            }
            _ => Service::Neutron,
        }
    }

    /// The key under which requests and responses hold an object.
    pub fn key(self) -> &'static str {
        match self {
            Self::Network => "network",
            Self::Subnet => "subnet",
            Self::Router | Self::RouterInterface => "router",
            Self::SecurityGroup => "security_group",
            Self::Rule => "security_group_rule",
            Self::Address | Self::Association | Self::FloatingIp => "floatingip",
            Self::Port => "port",
            Self::Server => "server",
            Self::Volume => "volume",
            Self::Attachment => "volumeAttachment",
            Self::LoadBalancer => "loadbalancer",
            Self::Pool => "pool",
            Self::Monitor => "healthmonitor",
            Self::Listener => "listener",
            Self::Member => "member",
        }
    }

    /// The path of the collection. Members and attachments are nested in the parent that `body` names.
    pub fn collection(self, body: &Value) -> String {
        match self {
            Self::Member => format!("lbaas/pools/{}/members", text(&body["pool_id"])),
            Self::Attachment => format!("servers/{}/os-volume_attachments", text(&body["server_id"])),
            _ if self.service() == Service::Octavia => format!("lbaas/{}s", self.key()),
            _ => format!("{}s", self.key().replace('_', "-")),
        }
    }

    /// The managed fields that a `PUT` request can change.
    pub fn mutable_fields(self) -> &'static [&'static str] {
        match self {
            Self::Subnet => &["dns_nameservers"],
            Self::Router => &["external_gateway_info"],
            Self::Association | Self::FloatingIp => &["port_id"],
            Self::Port => &["security_groups", "port_security_enabled"],
            Self::Listener => &["default_pool_id", "allowed_cidrs"],
            Self::Member => &["monitor_port"],
            _ => &[],
        }
    }

    pub fn phase(self, body: &Value) -> Phase {
        let status = text(&body["status"]);
        match self {
            Self::Server if !body["OS-EXT-STS:task_state"].is_null() || status == "BUILD" => Phase::Busy,
            Self::Server if status == "ERROR" => Phase::Failed(server_fault(text(&body["fault"]["message"]))),
            // The states of an attachment in progress count as ready, because a failed server can hold them indefinitely.
            Self::Volume if matches!(status, "creating" | "downloading" | "extending" | "deleting") => {
                Phase::Busy
            }
            Self::Volume if status.starts_with("error") => Phase::Failed(
                invalid(format!("Cinder reports the status `{status}`"))
                    .with_hint("run `openstack volume message list` for the cause"),
            ),
            _ => match text(&body["provisioning_status"]) {
                "ERROR" => Phase::Failed(
                    invalid("Octavia reports the status `ERROR`".to_owned())
                        .with_hint("ask the cloud's operator for the cause, or set `loadBalancers: false`"),
                ),
                status if status.starts_with("PENDING") => Phase::Busy,
                _ => Phase::Ready,
            },
        }
    }
}

fn server_fault(message: &str) -> Failure {
    if message.starts_with("No valid host") {
        return Failure::new(FailureClass::Exhausted, message)
            .with_hint("choose another `instanceType` or zone");
    }
    invalid(format!("Nova reports the status `ERROR`: {message}"))
}

/// The API path of an object.
pub fn path_of(object: &Object) -> String {
    format!("{}/{}", object.object_type.collection(&object.body), object.id)
}

/// A name for a security group rule that is equal for equivalent rules. Neutron reports a full range as `null`.
pub fn rule_name(rule: &Value) -> String {
    let sources =
        ["remote_group_id", "remote_address_group_id", "remote_ip_prefix"].map(|key| text(&rule[key]));
    let source = sources.into_iter().find(|source| !source.is_empty() && !source.ends_with("/0"));
    let (first, last) = rule_ports(rule).into_inner();
    let [group, family, protocol] =
        ["security_group_id", "ethertype", "protocol"].map(|key| text(&rule[key]));
    format!("{family} {protocol} {first}-{last} from {} to {group}", source.unwrap_or("anywhere"))
}

pub fn rule_ports(rule: &Value) -> std::ops::RangeInclusive<u64> {
    rule["port_range_min"].as_u64().unwrap_or(1)..=rule["port_range_max"].as_u64().unwrap_or(u16::MAX.into())
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::RouterInterface => "router interface",
            Self::SecurityGroup => "security group",
            Self::Rule => "security group rule",
            Self::Address | Self::FloatingIp => "floating IP",
            Self::Association => "floating IP association",
            Self::Attachment => "volume attachment",
            Self::LoadBalancer => "load balancer",
            Self::Monitor => "health monitor",
            Self::Member => "pool member",
            _ => self.key(),
        })
    }
}

impl ObjectType for Type {
    /// Neutron, Nova and Octavia refuse a duplicate of these types by its content.
    fn is_unique(self) -> bool {
        use Type::{
            Association, Attachment, FloatingIp, Listener, Member, Monitor, RouterInterface, Rule, Subnet,
        };
        matches!(
            self,
            Subnet
                | RouterInterface
                | Rule
                | Association
                | FloatingIp
                | Attachment
                | Monitor
                | Listener
                | Member
        )
    }

    fn of(kind: ResourceKind) -> &'static [Self] {
        match kind {
            ResourceKind::Network => &[Self::Network, Self::Subnet, Self::Router, Self::RouterInterface],
            ResourceKind::Firewall => &[Self::SecurityGroup, Self::Rule],
            ResourceKind::Address => &[Self::Address],
            ResourceKind::Volume => &[Self::Volume],
            ResourceKind::LoadBalancer => {
                &[Self::LoadBalancer, Self::Pool, Self::Monitor, Self::Listener, Self::FloatingIp]
            }
            // The server is deleted before its attachments, so that no mounted volume is detached.
            ResourceKind::Machine => &[
                Self::Port,
                Self::Volume,
                Self::Attachment,
                Self::Server,
                Self::Association,
                Self::FloatingIp,
                Self::Member,
            ],
            _ => &[],
        }
    }

    fn main(kind: ResourceKind) -> Self {
        match kind {
            ResourceKind::Network => Self::Network,
            ResourceKind::Firewall => Self::SecurityGroup,
            ResourceKind::Address => Self::Address,
            ResourceKind::Volume => Self::Volume,
            ResourceKind::LoadBalancer => Self::LoadBalancer,
            _ => Self::Server,
        }
    }

    fn has_mutable_labels(self) -> bool {
        !matches!(self, Self::RouterInterface | Self::Rule | Self::Association | Self::Attachment)
    }

    fn config(self, body: &Value) -> Result<Config, Failure> {
        let fields = |names: &[&'static str]| names.iter().map(|name| (*name, body[name].clone())).collect();
        let set = |name: &str| json!(items(&body[name]).iter().map(text).collect::<BTreeSet<_>>());
        Ok(match self {
            Self::Subnet => fields(&["network_id", "cidr", "dns_nameservers"]),
            Self::Router => {
                [("external network", body["external_gateway_info"]["network_id"].clone())].into()
            }
            Self::Association | Self::FloatingIp => fields(&["port_id"]),
            Self::Port => [
                ("network_id", body["network_id"].clone()),
                ("security_groups", set("security_groups")),
                ("port_security_enabled", json!(body["port_security_enabled"] != false)),
            ]
            .into(),
            Self::Volume => fields(&["size"]),
            Self::LoadBalancer => fields(&["vip_subnet_id"]),
            Self::Listener => [
                ("default_pool_id", body["default_pool_id"].clone()),
                ("allowed_cidrs", set("allowed_cidrs")),
            ]
            .into(),
            Self::Member => fields(&["address", "protocol_port", "monitor_port"]),
            _ => Config::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equivalent_rules_have_the_same_name() {
        let sent = json!({ "protocol": "tcp", "port_range_min": 1, "port_range_max": 65535, "remote_ip_prefix": "0.0.0.0/0" });
        assert_eq!(rule_name(&sent), rule_name(&json!({ "protocol": "tcp" })));
        assert_ne!(
            rule_name(&sent),
            rule_name(&json!({ "protocol": "tcp", "remote_ip_prefix": "10.0.0.0/8" }))
        );
    }
}
