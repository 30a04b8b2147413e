//! The messages of the provider protocol (`docs/extending/provider-protocol.md`) and their JSON encoding.
//!
//! Only this module serializes user data, which holds a join token. The types that carry it do not implement `Debug`.

pub(crate) mod framing;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use castrum_model::names::{
    ClusterId, Digest, GroupName, NodeName, ResourceKind, ResourcePath, Role, SiteName,
};
use castrum_model::os::Architecture;
use castrum_model::resource::MachineSettings;
use castrum_model::settings::{SettingProblem, Settings};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    BootDevice, CLUSTER_LABEL, Capabilities, EnsureRequest, Failure, FirewallSpec, InventoryHost,
    LoadBalancerSpec, MachineSpec, MachineWarnings, PowerState, ProgressUpdate, RESOURCE_LABEL, ResourceSpec,
    UserData, idempotency_key,
};

/// The contract version that this crate implements.
pub const CONTRACT_VERSION: u32 = 2;

/// The first message to a provider, which selects the cluster and the site.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Hello {
    /// The contract version that the client implements.
    pub contract: u32,
    pub cluster: ClusterId,
    pub site: SiteName,
    /// The site's `settings` from the blueprint.
    #[serde(default)]
    pub settings: Settings,
    /// The site's inventory, including hosts that left the blueprint and may not be released yet.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hosts: BTreeMap<NodeName, InventoryHost>,
    /// The blueprint's directory, where relative paths in settings start; `None`: the working directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base_dir: Option<PathBuf>,
    /// The address ranges of containers, by the blueprint setting that holds each. No machine's subnet may overlap them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub container_ranges: BTreeMap<String, String>,
    /// Whether the client only wants the capabilities. The provider must then use neither credentials nor the network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub offline: bool,
}

impl Hello {
    /// Creates a `hello` with this crate's contract version.
    pub fn new(cluster: ClusterId, site: SiteName, settings: BTreeMap<String, Value>) -> Self {
        Self {
            contract: CONTRACT_VERSION,
            cluster,
            site,
            settings,
            hosts: BTreeMap::new(),
            base_dir: None,
            container_ranges: BTreeMap::new(),
            offline: false,
        }
    }
}

/// A provider's response to an accepted `hello`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct HelloResponse {
    pub(crate) contract: u32,
    pub(crate) provider: String,
    pub(crate) version: String,
    pub(crate) capabilities: WireCapabilities,
}

/// A provider's response to a rejected `hello`.
#[derive(Deserialize)]
pub(crate) struct HelloRejection {
    pub(crate) failure: Failure,
}

/// Capabilities as sent in the protocol. The provider's name is a separate field of the response.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent capabilities")]
pub(crate) struct WireCapabilities {
    kinds: Vec<String>,
    user_data: bool,
    power: bool,
    #[serde(default, skip_serializing_if = "is_zero")]
    stale_ms: u64,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    image_names: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    immutable: Vec<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    identity: bool,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    machine_settings: BTreeMap<Role, MachineSettings>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    image_sources: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    architectures: Vec<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    console: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    boot_device: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    zones: Vec<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    warnings: BTreeMap<NodeName, MachineWarnings>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    variables: BTreeMap<String, String>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(millis: &u64) -> bool {
    *millis == 0
}

impl WireCapabilities {
    pub(crate) fn from_capabilities(capabilities: &Capabilities) -> Self {
        Self {
            kinds: capabilities.kinds.iter().map(|kind| kind.as_str().to_owned()).collect(),
            user_data: capabilities.user_data,
            power: capabilities.power,
            stale_ms: capabilities.stale_ms,
            image_names: capabilities.image_names,
            immutable: capabilities.immutable.iter().map(|property| property.as_str().to_owned()).collect(),
            identity: capabilities.identity,
            machine_settings: capabilities.machine_settings.clone(),
            image_sources: capabilities.image_sources,
            architectures: capabilities.architectures.iter().map(ToString::to_string).collect(),
            console: capabilities.console,
            boot_device: capabilities.boot_device,
            zones: capabilities.zones.clone(),
            warnings: capabilities.warnings.clone(),
            variables: capabilities.variables.clone(),
        }
    }

    /// Converts to `Capabilities`. Drops unknown resource kinds and properties, which are never requested.
    pub(crate) fn to_capabilities(&self, provider: &str) -> Capabilities {
        let known = |kind: &ResourceKind| self.kinds.iter().any(|name| name == kind.as_str());
        Capabilities {
            provider: provider.to_owned(),
            kinds: ResourceKind::ALL.iter().copied().filter(known).collect(),
            user_data: self.user_data,
            power: self.power,
            stale_ms: self.stale_ms,
            image_names: self.image_names,
            immutable: self.immutable.iter().filter_map(|name| name.parse().ok()).collect(),
            identity: self.identity,
            machine_settings: self.machine_settings.clone(),
            image_sources: self.image_sources,
            architectures: self.architectures.iter().filter_map(|name| Architecture::named(name)).collect(),
            console: self.console,
            boot_device: self.boot_device,
            zones: self.zones.clone(),
            warnings: self.warnings.clone(),
            variables: self.variables.clone(),
        }
    }
}

/// The method and parameters of a call.
#[derive(Serialize, Deserialize)]
#[serde(tag = "method", rename_all = "kebab-case")]
pub(crate) enum Method {
    Observe,
    Ensure {
        request: Box<WireEnsureRequest>,
    },
    Remove {
        path: ResourcePath,
    },
    PowerState {
        machine: ResourcePath,
    },
    PowerSet {
        machine: ResourcePath,
        power: PowerState,
    },
    PowerKill {
        machine: ResourcePath,
    },
    SetBootDevice {
        machine: ResourcePath,
        device: BootDevice,
    },
    Console {
        machine: ResourcePath,
    },
    Preflight {
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        machines: Vec<MachineSpec>,
    },
    Billing {
        resources: Vec<ResourceSpec>,
    },
    FindImage {
        release: String,
        #[serde(default, skip_serializing_if = "Architecture::is_default")]
        architecture: Architecture,
    },
    #[serde(other)]
    Unknown,
}

impl Method {
    /// The method's name in the protocol.
    pub(crate) fn name(&self) -> String {
        let call = serde_json::to_value(self).unwrap_or_default();
        call["method"].as_str().unwrap_or_default().to_owned()
    }
}

/// The desired state of one resource, with derived values precomputed for providers in other languages.
#[derive(Serialize, Deserialize)]
pub(crate) struct WireEnsureRequest {
    path: ResourcePath,
    spec: ResourceSpec,
    digest: Digest,
    idempotency_key: String,
    /// The labels that the provider must set on the resource.
    labels: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    user_data: Option<String>,
}

impl WireEnsureRequest {
    pub(crate) fn new(request: &EnsureRequest, cluster: &ClusterId) -> Self {
        let labels = [(CLUSTER_LABEL, cluster.to_string()), (RESOURCE_LABEL, request.path.to_string())];
        Self {
            path: request.path.clone(),
            spec: request.spec.clone(),
            digest: request.spec.digest(),
            idempotency_key: idempotency_key(cluster, &request.path),
            labels: labels.map(|(name, value)| (name.to_owned(), value)).into(),
            user_data: request.user_data.as_ref().map(|user_data| user_data.expose().to_owned()),
        }
    }

    /// Converts to an `EnsureRequest`. Returns `None` if the spec's digest differs from the one sent, which
    /// means that the spec has fields that this version would silently ignore.
    pub(crate) fn into_request(self) -> Option<EnsureRequest> {
        let user_data = self.user_data.map(UserData::new);
        (self.spec.digest() == self.digest).then_some(EnsureRequest {
            path: self.path,
            spec: self.spec,
            user_data,
        })
    }
}

/// A message from Castrum to a provider.
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub(crate) enum ClientMessage<'a> {
    Hello(&'a Hello),
    /// A `hello` that asks for validation only.
    #[serde(rename = "hello")]
    Validate {
        #[serde(flatten)]
        hello: &'a Hello,
        validate: WireValidationRequest,
    },
    Call {
        id: u64,
        deadline_ms: u64,
        #[serde(flatten)]
        method: &'a Method,
    },
    Cancel {
        id: u64,
    },
    Shutdown,
}

/// A message from a provider to Castrum.
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub(crate) enum ServerMessage<'a> {
    Hello(Box<HelloResponse>),
    Validated(Box<Validation>),
    Reject {
        failure: &'a Failure,
    },
    Progress {
        id: u64,
        #[serde(flatten)]
        update: &'a ProgressUpdate,
    },
    Response {
        id: u64,
        result: &'a Value,
    },
    Failure {
        id: u64,
        failure: &'a Failure,
    },
}

/// Encodes a message as one line of JSON.
pub(crate) fn encode(message: &impl Serialize) -> String {
    // Serialization cannot fail: all messages are plain data with string keys.
    format!("{}\n", serde_json::to_value(message).unwrap_or_default())
}

/// Describes a JSON error without quoting the input, which may contain secrets.
pub(crate) fn describe_json_error(error: &serde_json::Error) -> String {
    format!("{:?} error in column {}", error.classify(), error.column())
}

/// The part of a blueprint that a provider validates.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ValidationRequest {
    pub settings: BTreeMap<String, Value>,
    /// Every zone that the site's settings or its groups name.
    pub zones: Vec<String>,
    /// The provider-specific `settings` of the site's groups.
    pub groups: BTreeMap<GroupName, Settings>,
    /// The inventory hosts of the site's groups.
    pub hosts: Vec<InventoryHost>,
    /// Set in a second request, which follows if the blueprint is valid and the site has [`Validation::firewalls`].
    pub layout: Option<SiteLayout>,
}

/// The resources that a blueprint needs in one site, for a provider to count against its quotas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteLayout {
    pub firewall: FirewallSpec,
    /// Listed even if the site's settings turn load balancers off. The same holds for their firewall rules.
    pub load_balancers: Vec<LoadBalancerSpec>,
    /// The number of machines by role, with autoscaled groups at their maximum.
    pub machines: BTreeMap<Role, u32>,
}

/// The field `validate` of a `hello`: a [`ValidationRequest`] without the site's settings, which the `hello` has.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct WireValidationRequest {
    zones: Vec<String>,
    groups: BTreeMap<GroupName, Settings>,
    hosts: Vec<InventoryHost>,
    #[serde(skip_serializing_if = "Option::is_none")]
    layout: Option<SiteLayout>,
}

impl WireValidationRequest {
    pub(crate) fn new(request: &ValidationRequest) -> Self {
        let ValidationRequest { zones, groups, hosts, layout, .. } = request.clone();
        Self { zones, groups, hosts, layout }
    }

    pub(crate) fn into_request(self, settings: Settings) -> ValidationRequest {
        ValidationRequest {
            settings,
            zones: self.zones,
            groups: self.groups,
            hosts: self.hosts,
            layout: self.layout,
        }
    }
}

/// JSON Schemas for a provider's `settings` maps. `castrum validate` checks a blueprint against them, and
/// `castrum explain` prints their descriptions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingsSchema {
    /// For `sites.NAME.settings`; `None`: the provider has no site settings.
    pub site: Option<Value>,
    /// For `groups.NAME.settings`; `None`: the provider has no group settings.
    pub group: Option<Value>,
    /// For `groups.NAME.machines[].settings`. A provider with this schema has an inventory: each of its groups must
    /// list hosts by name.
    pub host: Option<Value>,
}

/// A provider's verdict on a site's settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent fields of the protocol")]
pub struct Validation {
    #[serde(default)]
    pub schema: SettingsSchema,
    /// The problems in the site's settings that the schema cannot express.
    pub problems: Vec<SettingProblem>,
    /// The quotas whose defaults the request's [`SiteLayout`] exceeds, but which the account may have had raised.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub quota_warnings: Vec<SettingProblem>,
    /// The problems in the settings of inventory hosts that the schema cannot express, by host name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub host_problems: BTreeMap<String, Vec<SettingProblem>>,
    /// Settings of inventory hosts that are valid but probably unintended, by host name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub host_warnings: BTreeMap<String, Vec<SettingProblem>>,
    /// The IPv4 networks, in CIDR notation, that the site's nodes are in. Empty unless the settings determine the network
    /// of every node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ranges: Vec<String>,
    /// The IPv4 range from which the provider picks the network of a site without `cidr`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_pool: Option<String>,
    /// Whether the site may have an `image`. Must equal [`Capabilities::image_sources`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub image_sources: bool,
    /// Whether the provider cannot choose the operating system of machines, so that `os` is an error.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fixed_os: bool,
    /// Whether the site has firewalls, which need the address ranges of all other sites.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub firewalls: bool,
    /// Whether the provider creates the site's network. No other site may use an address in such a network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub creates_network: bool,
    /// The addresses that the site assigns on an existing network, which it may share with other sites.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<AssignedAddresses>,
    /// Why other sites cannot reach the site's nodes. Castrum reports the problem only if the cluster has nodes in another
    /// site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub isolated: Option<SettingProblem>,
}

/// An inclusive span of addresses that a setting assigns to nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignedAddresses {
    pub first: Ipv4Addr,
    pub last: Ipv4Addr,
    /// The inventory host that has the setting; `None` for a site setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The keys from the `settings` map to the setting.
    pub path: Vec<String>,
}

/// The hint for a provider and a client with different contract versions.
pub(crate) const VERSION_HINT: &str = "use provider and Castrum releases with the same contract version";

#[cfg(test)]
mod tests {
    use castrum_model::resource::MachineProperty;

    use super::*;

    #[test]
    fn capabilities_round_trip_and_unknown_values_are_dropped() {
        let warnings =
            MachineWarnings { create: Some("overwrites the disk".to_owned()), ..MachineWarnings::default() };
        let original = Capabilities {
            provider: "example".to_owned(),
            kinds: vec![ResourceKind::Network, ResourceKind::Machine],
            user_data: true,
            power: true,
            stale_ms: 7,
            image_names: true,
            immutable: MachineProperty::ALL.into(),
            identity: true,
            machine_settings: [(Role::PublicAgent, [("spot".to_owned(), "true".to_owned())].into())].into(),
            image_sources: true,
            architectures: Architecture::ALL.into(),
            console: true,
            boot_device: true,
            zones: vec!["a".to_owned()],
            warnings: [("agents-1".parse().expect("a name"), warnings)].into(),
            variables: [("region".to_owned(), "west".to_owned())].into(),
        };
        let mut wire = serde_json::to_value(WireCapabilities::from_capabilities(&original)).expect("JSON");
        wire["immutable"].as_array_mut().expect("a list").push("colour".into());
        wire["kinds"].as_array_mut().expect("a list").push("moon".into());
        let read: WireCapabilities = serde_json::from_value(wire).expect("valid capabilities");
        assert_eq!(read.to_capabilities("example"), original);
    }
}
