//! The object types: where their labels are, which fields Castrum manages, and when they are ready.

use std::fmt;

use castrum_kit::Site;
use castrum_kit::failure::invalid;
use castrum_kit::json::{items, text};
use castrum_kit::labels::Labels;
use castrum_kit::objects::{Config, Object, ObjectType, Phase};
use castrum_model::names::ResourceKind;
use castrum_provider::Failure;
use serde_json::{Value, json};

use crate::{link, machine};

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
    /// The link between an instance and a load balancer's instance group. Its body has `instance` and `group`.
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
    pub fn object(self, site: &Site, mut body: Value) -> Object<Self> {
        if let Some(fields) = body.as_object_mut() {
            fields.remove("metadata");
        }
        let mut labels = Labels::new();
        if self.has_described_labels() {
            labels = serde_json::from_str(text(&body["description"])).unwrap_or_default();
        }
        if self.has_labels() {
            labels.extend(native_labels(&body));
        } else {
            // The user's tags do not apply to the type, so none is missing.
            labels.extend(site.settings.tags.clone());
        }
        let (id, name) = (link::of(&body["selfLink"]).to_owned(), text(&body["name"]).to_owned());
        // Most types have no status. While they are busy, calls that involve them fail with `resourceNotReady`.
        let phase = match text(&body["status"]) {
            "CREATING" | "DELETING" | "DEPROVISIONING" | "PENDING" | "PENDING_STOP" | "PROVISIONING"
            | "RESERVING" | "RESTORING" | "STAGING" | "STOPPING" | "SUSPENDING" => Phase::Busy,
            "FAILED" => {
                Phase::Failed(invalid(format!("Compute Engine could not create the {self} `{name}`")))
            }
            _ => Phase::Ready,
        };
        Object { object_type: self, id, name, labels, phase, body }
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
        let fields =
            |keys: &[&'static str]| keys.iter().map(|key| (*key, body[key].clone())).collect::<Config>();
        let each = |list: &str, key: &str| items(&body[list]).iter().map(|item| item[key].clone()).collect();
        let config = match self {
            Self::Network | Self::InstanceGroup => Config::new(),
            Self::Subnet => fields(&["ipCidrRange"]),
            Self::Router => [("NAT source", each("nats", "sourceSubnetworkIpRangesToNat"))].into(),
            Self::Firewall => fields(&[
                "allowed",
                "denied",
                "destinationRanges",
                "direction",
                "disabled",
                "priority",
                "sourceRanges",
                "sourceServiceAccounts",
                "sourceTags",
                "targetServiceAccounts",
                "targetTags",
            ]),
            Self::Address => fields(&["addressType"]),
            Self::Disk => [("size in GiB", body["sizeGb"].clone()), ("zone", zone(body).into())].into(),
            Self::HealthCheck => [("port", body["tcpHealthCheck"]["port"].clone())].into(),
            Self::BackendService => {
                let mut config = fields(&["connectionDraining", "healthChecks", "protocol"]);
                config.insert("backends", each("backends", "group"));
                config
            }
            Self::ForwardingRule => fields(&["IPAddress", "IPProtocol", "backendService", "ports"]),
            Self::Instance => machine::config(body),
            Self::Membership => fields(&["group"]),
        };
        Ok(config.into_iter().map(|(name, value)| (name, normalize(value))).collect())
    }
}

/// Removes the differences that the API introduces: full URLs, the order of lists, and omitted defaults.
fn normalize(value: Value) -> Value {
    match value {
        Value::Bool(false) => Value::Null,
        Value::String(text) => link::relative(&text).into(),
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

pub fn native_labels(body: &Value) -> Labels {
    serde_json::from_value(body["labels"].clone()).unwrap_or_default()
}

/// The name of the zone of a zonal object.
pub fn zone(body: &Value) -> &str {
    link::name(text(&body["zone"]))
}

/// A 64-bit integer, which the API represents as a string.
pub fn number(field: &Value) -> u64 {
    text(field).parse().unwrap_or_default()
}
