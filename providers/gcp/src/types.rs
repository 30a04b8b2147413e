//! The object types: where their labels are, which fields Castrum manages, and when they are ready.

use std::fmt;

use castrum_kit::Site;
use castrum_kit::json::parse;
use castrum_kit::labels::Labels;
use castrum_kit::objects::{Config, Object, ObjectType, Phase};
use castrum_model::names::ResourceKind;
use castrum_provider::Failure;
use serde_json::{Value, json};

use crate::model::{
    Address, BackendService, Disk, Firewall, ForwardingRule, HealthCheck, Instance, Membership, Resource,
    Router, Subnet,
};

/// The start of the keys of Castrum's labels, and of the names of its objects and network tags.
pub const OWN_PREFIX: &str = "castrum-";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Type {
    Network,
    Subnet,
    Router,
    Firewall,
    Address,
    Disk,
    InstanceGroup,
    HealthCheck,
    BackendService,
    ForwardingRule,
    Instance,
    /// The link between an instance and a load balancer's instance group.
    Membership,
}

impl fmt::Display for Type {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Network => "network",
            Self::Subnet => "subnet",
            Self::Router => "router",
            Self::Firewall => "firewall rule",
            Self::Address => "address",
            Self::Disk => "disk",
            Self::InstanceGroup => "instance group",
            Self::HealthCheck => "health check",
            Self::BackendService => "backend service",
            Self::ForwardingRule => "forwarding rule",
            Self::Instance => "instance",
            Self::Membership => "instance group membership",
        })
    }
}

impl Type {
    /// The type's segment in links.
    pub fn collection(self) -> &'static str {
        match self {
            Self::Network => "networks",
            Self::Subnet => "subnetworks",
            Self::Router => "routers",
            Self::Firewall => "firewalls",
            Self::Address => "addresses",
            Self::Disk => "disks",
            Self::InstanceGroup | Self::Membership => "instanceGroups",
            Self::HealthCheck => "healthChecks",
            Self::BackendService => "backendServices",
            Self::ForwardingRule => "forwardingRules",
            Self::Instance => "instances",
        }
    }

    pub fn is_zonal(self) -> bool {
        matches!(self, Self::Disk | Self::Instance | Self::InstanceGroup)
    }

    /// Whether the API has labels for the type.
    pub fn has_labels(self) -> bool {
        matches!(self, Self::Address | Self::Disk | Self::ForwardingRule | Self::Instance)
    }

    /// Whether Castrum's labels are in the object's description. Addresses and forwarding rules need that too, because
    /// they can get labels only after their creation.
    pub fn has_described_labels(self) -> bool {
        !matches!(self, Self::Disk | Self::Instance)
    }

    /// Converts the API's representation. Drops an instance's metadata, which has the user data.
    pub fn object(self, site: &Site, mut body: Value) -> Result<Object<Self>, Failure> {
        if let Some(fields) = body.as_object_mut() {
            fields.remove("metadata");
        }
        let resource: Resource = parse(&body)?;

        let mut labels = Labels::new();
        if self.has_described_labels() {
            labels = serde_json::from_str(&resource.description).unwrap_or_default();
        }
        if self.has_labels() {
            labels.extend(resource.labels);
        } else {
            // The user's tags do not apply to the type, so none is missing.
            labels.extend(site.settings.tags.clone());
        }

        let name = resource.name;
        // Most types have no status. While they are busy, calls that involve them fail with `resourceNotReady`.
        let phase = match resource.status.as_deref().unwrap_or_default() {
            "CREATING" | "DELETING" | "DEPROVISIONING" | "PENDING" | "PENDING_STOP" | "PROVISIONING"
            | "RESERVING" | "RESTORING" | "STAGING" | "STOPPING" | "SUSPENDING" => Phase::Busy,
            "FAILED" => Phase::Failed(Failure::invalid(format!(
                "Compute Engine could not create the {self} `{name}`"
            ))),
            _ => Phase::Ready,
        };

        Ok(Object { object_type: self, id: resource.self_link.into(), name, labels, phase, body })
    }
}

impl ObjectType for Type {
    fn of(kind: ResourceKind) -> &'static [Self] {
        match kind {
            ResourceKind::Network => &[Self::Network, Self::Subnet, Self::Router],
            ResourceKind::Firewall => &[Self::Firewall],
            ResourceKind::Address => &[Self::Address],
            ResourceKind::Volume => &[Self::Disk],
            ResourceKind::LoadBalancer => &[
                Self::Address,
                Self::InstanceGroup,
                Self::HealthCheck,
                Self::BackendService,
                Self::ForwardingRule,
            ],
            ResourceKind::Machine => &[Self::Instance, Self::Membership],
            _ => &[],
        }
    }

    fn main(kind: ResourceKind) -> Self {
        match kind {
            // The descriptions of networks and subnets are immutable.
            ResourceKind::Network => Self::Router,
            ResourceKind::Firewall => Self::Firewall,
            ResourceKind::Address | ResourceKind::LoadBalancer => Self::Address,
            ResourceKind::Volume => Self::Disk,
            _ => Self::Instance,
        }
    }

    fn has_mutable_labels(self) -> bool {
        self.has_labels() || matches!(self, Self::Router | Self::Firewall)
    }

    fn config(self, body: &Value) -> Result<Config, Failure> {
        let config: Config = match self {
            Self::Network | Self::InstanceGroup => Config::new(),
            Self::Subnet => [("ipCidrRange", json!(parse::<Subnet>(body)?.ip_cidr_range))].into(),
            Self::Router => {
                let nats = parse::<Router>(body)?.nats.into_iter();
                [("NAT source", nats.map(|nat| nat.source_subnetwork_ip_ranges_to_nat).collect())].into()
            }
            Self::Firewall => {
                let rule: Firewall = parse(body)?;
                Config::from([
                    ("allowed", json!(rule.allowed)),
                    ("denied", json!(rule.denied)),
                    ("destinationRanges", json!(rule.destination_ranges)),
                    ("direction", json!(rule.direction)),
                    ("disabled", json!(rule.disabled)),
                    ("priority", json!(rule.priority)),
                    ("sourceRanges", json!(rule.source_ranges)),
                    ("sourceServiceAccounts", json!(rule.source_service_accounts)),
                    ("sourceTags", json!(rule.source_tags)),
                    ("targetServiceAccounts", json!(rule.target_service_accounts)),
                    ("targetTags", json!(rule.target_tags)),
                ])
            }
            Self::Address => [("addressType", json!(parse::<Address>(body)?.address_type))].into(),
            Self::Disk => {
                let disk: Disk = parse(body)?;
                [("size in GiB", json!(disk.size_gb)), ("zone", json!(disk.zone.name()))].into()
            }
            Self::HealthCheck => {
                let check: HealthCheck = parse(body)?;
                Config::from([
                    ("type", json!(check.protocol)),
                    ("probe", json!(check.probe)),
                    ("checkIntervalSec", json!(check.check_interval_sec)),
                    ("healthyThreshold", json!(check.healthy_threshold)),
                    ("unhealthyThreshold", json!(check.unhealthy_threshold)),
                ])
            }
            Self::BackendService => {
                let service: BackendService = parse(body)?;
                Config::from([
                    ("backends", service.backends.iter().map(|backend| backend.group.as_str()).collect()),
                    ("connectionDraining", json!(service.connection_draining)),
                    ("healthChecks", json!(service.health_checks)),
                    ("protocol", json!(service.protocol)),
                ])
            }
            Self::ForwardingRule => {
                let rule: ForwardingRule = parse(body)?;
                Config::from([
                    ("IPAddress", json!(rule.address)),
                    ("IPProtocol", json!(rule.protocol)),
                    ("backendService", json!(rule.backend_service)),
                    ("ports", json!(rule.ports)),
                ])
            }
            Self::Instance => parse::<Instance>(body)?.config(),
            Self::Membership => [("group", json!(parse::<Membership>(body)?.group))].into(),
        };

        Ok(config.into_iter().map(|(name, value)| (name, normalize(value))).collect())
    }
}

/// Removes the differences that the API introduces: the order of lists, and omitted defaults.
fn normalize(value: Value) -> Value {
    match value {
        Value::Bool(false) => Value::Null,
        Value::Array(items) if items.is_empty() => Value::Null,
        Value::Array(items) => {
            let mut items: Vec<_> = items.into_iter().map(normalize).collect();
            items.sort_by_cached_key(Value::to_string);
            items.into()
        }
        Value::Object(mut fields) => {
            fields.sort_keys();
            fields.into_iter().map(|(key, field)| (key, normalize(field))).collect()
        }
        other => other,
    }
}

/// The description that holds Castrum's own labels.
pub fn description(labels: &Labels) -> Value {
    let own = labels.iter().filter(|(key, _)| key.starts_with(OWN_PREFIX));
    own.map(|(key, value)| (key.clone(), json!(value))).collect::<Value>().to_string().into()
}
