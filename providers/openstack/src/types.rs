//! The object types, with their place in the API, their managed fields and their states.

use std::fmt;

use castrum_kit::json::parse;
use castrum_kit::objects::{Config, ObjectType, Phase};
use castrum_model::names::ResourceKind;
use castrum_provider::Failure;
use serde_json::{Value, json};

use crate::model::{self, Provisioning, ServerState, Status};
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

    /// Takes the object out of a response.
    pub fn unwrap_response(self, mut response: Value) -> Result<Value, Failure> {
        let missing =
            || Failure::transient(format!("the response of {:?} has no `{}`", self.service(), self.key()));
        response.get_mut(self.key()).map(Value::take).ok_or_else(missing)
    }

    /// The path of the collection. Members and attachments are nested in the parent that `body` names.
    pub fn collection(self, body: &Value) -> Result<String, Failure> {
        Ok(match self {
            Self::Member => members_path(&parse::<model::Member>(body)?.pool_id),
            Self::Attachment => {
                format!("servers/{}/os-volume_attachments", parse::<model::Attachment>(body)?.server_id)
            }
            _ if self.service() == Service::Octavia => format!("lbaas/{}s", self.key()),
            _ => format!("{}s", self.key().replace('_', "-")),
        })
    }

    /// The managed fields that a `PUT` request can change.
    pub fn mutable_fields(self) -> &'static [&'static str] {
        match self {
            Self::Subnet => &["dns_nameservers"],
            Self::Router => &["external_gateway_info"],
            Self::Association | Self::FloatingIp => &["port_id"],
            Self::Port => &["security_groups", "port_security_enabled"],
            Self::Listener => {
                &["default_pool_id", "allowed_cidrs", "timeout_client_data", "timeout_member_data"]
            }
            Self::Pool => &["description"],
            Self::Monitor => &["delay", "timeout", "max_retries", "max_retries_down", "url_path"],
            _ => &[],
        }
    }

    pub fn phase(self, body: &Value) -> Result<Phase, Failure> {
        Ok(match self {
            Self::Server => {
                let server: ServerState = parse(body)?;
                match server.status.as_str() {
                    status if status == "BUILD" || server.task_state.is_some() => Phase::Busy,
                    "ERROR" => {
                        Phase::Failed(server_fault(server.fault.as_ref().map_or("", |fault| &fault.message)))
                    }
                    _ => Phase::Ready,
                }
            }
            // The states of an attachment in progress count as ready, because a failed server can hold them indefinitely.
            Self::Volume => match parse::<Status>(body)?.status.as_str() {
                "creating" | "downloading" | "extending" | "deleting" => Phase::Busy,
                status if status.starts_with("error") => Phase::Failed(
                    Failure::invalid(format!("Cinder reports the status `{status}`"))
                        .with_hint("run `openstack volume message list` for the cause"),
                ),
                _ => Phase::Ready,
            },
            _ if self.service() == Service::Octavia => octavia_phase(&parse(body)?),
            _ => Phase::Ready,
        })
    }

    /// Whether the service still returns an object that it has deleted.
    pub fn is_deleted(self, body: &Value) -> Result<bool, Failure> {
        Ok(match self.service() {
            Service::Nova => parse::<Status>(body)?.status == "SOFT_DELETED",
            Service::Octavia => parse::<Provisioning>(body)?.provisioning_status == "DELETED",
            _ => false,
        })
    }
}

fn octavia_phase(object: &Provisioning) -> Phase {
    match object.provisioning_status.as_str() {
        "ERROR" => Phase::Failed(
            Failure::invalid("Octavia reports the status `ERROR`")
                .with_hint("ask the cloud's operator for the cause, or set `loadBalancers: false`"),
        ),
        status if status.starts_with("PENDING") => Phase::Busy,
        _ => Phase::Ready,
    }
}

fn server_fault(message: &str) -> Failure {
    if message.starts_with("No valid host") {
        return Failure::exhausted(message).with_hint("choose another `instanceType` or zone");
    }
    Failure::invalid(format!("Nova reports the status `ERROR`: {message}"))
}

/// The API path of an object.
pub fn path_of(object: &Object) -> Result<String, Failure> {
    Ok(format!("{}/{}", object.object_type.collection(&object.body)?, object.id))
}

pub fn members_path(pool: &str) -> String {
    format!("lbaas/pools/{pool}/members")
}

/// A name for a security group rule that is equal for equivalent rules. Neutron reports a full range as `null`.
pub fn rule_name(rule: &model::Rule) -> String {
    let sources = [&rule.remote_group_id, &rule.remote_address_group_id, &rule.remote_ip_prefix];
    let source = sources.into_iter().flatten().find(|source| !source.is_empty() && !source.ends_with("/0"));
    let source = source.map_or("anywhere", String::as_str);
    let (first, last) = rule_ports(rule).into_inner();
    format!("{} {} {first}-{last} from {source} to {}", rule.ethertype, rule.protocol, rule.security_group_id)
}

pub fn rule_ports(rule: &model::Rule) -> std::ops::RangeInclusive<u16> {
    rule.port_range_min.unwrap_or(1)..=rule.port_range_max.unwrap_or(u16::MAX)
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
        Ok(match self {
            Self::Subnet => {
                let subnet: model::Subnet = parse(body)?;
                Config::from([
                    ("network_id", json!(subnet.network_id)),
                    ("cidr", json!(subnet.cidr)),
                    ("dns_nameservers", json!(subnet.dns_nameservers)),
                ])
            }
            Self::Router => {
                let gateway = parse::<model::Router>(body)?.external_gateway_info;
                [("external network", json!(gateway.map(|gateway| gateway.network_id)))].into()
            }
            Self::Association | Self::FloatingIp => {
                [("port_id", json!(parse::<model::FloatingIp>(body)?.port_id))].into()
            }
            Self::Port => {
                let port: model::Port = parse(body)?;
                Config::from([
                    ("network_id", json!(port.network_id)),
                    ("security_groups", json!(port.security_groups)),
                    ("port_security_enabled", json!(port.is_filtered.unwrap_or(true))),
                ])
            }
            Self::Volume => [("size", json!(parse::<model::Volume>(body)?.size))].into(),
            Self::LoadBalancer => {
                [("vip_subnet_id", json!(parse::<model::LoadBalancer>(body)?.vip_subnet_id))].into()
            }
            Self::Listener => {
                let listener: model::Listener = parse(body)?;
                Config::from([
                    ("default_pool_id", json!(listener.default_pool_id)),
                    ("allowed_cidrs", json!(listener.allowed_cidrs)),
                    ("timeout_client_data", json!(listener.timeout_client_data)),
                    ("timeout_member_data", json!(listener.timeout_member_data)),
                ])
            }
            Self::Pool => [("description", json!(parse::<model::Pool>(body)?.description))].into(),
            Self::Monitor => {
                let monitor: model::Monitor = parse(body)?;
                Config::from([
                    ("delay", json!(monitor.delay)),
                    ("timeout", json!(monitor.timeout)),
                    ("max_retries", json!(monitor.max_retries)),
                    ("max_retries_down", json!(monitor.max_retries_down)),
                    ("url_path", json!(monitor.url_path)),
                ])
            }
            // A member belongs to its machine, but the load balancer manages its `monitor_port`.
            Self::Member => {
                let member: model::Member = parse(body)?;
                [("address", json!(member.address)), ("protocol_port", json!(member.protocol_port))].into()
            }
            _ => Config::new(),
        })
    }
}

#[cfg(test)]
mod tests {
    use castrum_kit::json::overlay;

    use super::*;

    fn rule_name(fields: &Value) -> String {
        let rule = json!({ "security_group_id": "1", "direction": "ingress", "ethertype": "IPv4" });
        super::rule_name(&parse(&overlay(rule, fields)).unwrap())
    }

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
