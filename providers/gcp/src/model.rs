//! The fields of Google's APIs that the provider reads: <https://cloud.google.com/compute/docs/reference/rest/v1>.
//!
//! The SDK's models make every field optional. These structs require the fields that are always present. The API omits
//! empty lists. A struct that is named after an object type also reads the provider's own requests.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::num::ParseIntError;

use castrum_kit::labels::Labels;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::link::Link;

/// A size in GiB. The API represents 64-bit integers as strings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Gib(pub u64);

impl TryFrom<String> for Gib {
    type Error = ParseIntError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse().map(Self)
    }
}

impl From<Gib> for String {
    fn from(size: Gib) -> Self {
        size.0.to_string()
    }
}

/// The fields that a listing reads from the objects of all types and owners.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Resource {
    pub name: String,
    pub self_link: Link,
    #[serde(default)]
    pub description: String,
    #[serde(default)]
    pub labels: Labels,
    pub status: Option<String>,
    /// The objects that use an address or a disk.
    #[serde(default)]
    pub users: Vec<Link>,
}

/// A listed object of a type that has labels.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Labeled {
    pub self_link: Link,
    pub label_fingerprint: Option<String>,
}

/// A disk, an instance or an instance group.
#[derive(Debug, Deserialize)]
pub struct Zonal {
    pub zone: Link,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Subnet {
    pub network: Link,
    /// An IPv6-only subnet has none.
    pub ip_cidr_range: Option<String>,
    pub purpose: Option<String>,
}

#[derive(Debug, Deserialize)]
pub struct Router {
    #[serde(default)]
    pub nats: Vec<Nat>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Nat {
    /// A gateway that translates only IPv6 has none.
    pub source_subnetwork_ip_ranges_to_nat: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Firewall {
    pub network: Link,
    pub direction: String,
    pub priority: u16,
    pub disabled: bool,
    #[serde(default)]
    pub allowed: Vec<Traffic>,
    #[serde(default)]
    pub denied: Vec<Traffic>,
    #[serde(default)]
    pub destination_ranges: Vec<String>,
    #[serde(default)]
    pub source_ranges: Vec<String>,
    #[serde(default)]
    pub source_service_accounts: Vec<String>,
    #[serde(default)]
    pub source_tags: Vec<String>,
    #[serde(default)]
    pub target_service_accounts: Vec<String>,
    #[serde(default)]
    pub target_tags: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Traffic {
    #[serde(rename = "IPProtocol")]
    pub protocol: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Address {
    pub address_type: Option<String>,
}

/// An address whose creation is complete.
#[derive(Debug, Deserialize)]
pub struct ReservedAddress {
    pub address: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Disk {
    pub zone: Link,
    pub size_gb: Gib,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HealthCheck {
    #[serde(rename = "type")]
    pub protocol: String,
    pub check_interval_sec: u32,
    pub healthy_threshold: u32,
    pub unhealthy_threshold: u32,
    #[serde(rename = "tcpHealthCheck", alias = "httpHealthCheck", alias = "httpsHealthCheck")]
    pub probe: Option<Probe>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Probe {
    pub port: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_path: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackendService {
    pub protocol: Option<String>,
    pub connection_draining: ConnectionDraining,
    #[serde(default)]
    pub health_checks: Vec<Link>,
    #[serde(default)]
    pub backends: Vec<Backend>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ConnectionDraining {
    pub draining_timeout_sec: u32,
}

#[derive(Debug, Deserialize)]
pub struct Backend {
    pub group: Link,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ForwardingRule {
    #[serde(rename = "IPAddress")]
    pub address: String,
    #[serde(rename = "IPProtocol")]
    pub protocol: String,
    pub backend_service: Option<Link>,
    #[serde(default)]
    pub ports: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Instance {
    pub zone: Link,
    pub tags: Tags,
    /// The boot disk comes first. A stopped instance may have no disks.
    #[serde(default)]
    pub disks: Vec<AttachedDisk>,
    pub network_interfaces: Vec<NetworkInterface>,
}

/// The fields of an instance that only responses have.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct InstanceState {
    pub id: String,
    pub status: String,
    pub creation_timestamp: jiff::Timestamp,
}

#[derive(Debug, Deserialize)]
pub struct Tags {
    #[serde(default)]
    pub items: Vec<String>,
    pub fingerprint: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AttachedDisk {
    /// Empty for a local SSD, and for the boot disk in a request.
    #[serde(default)]
    pub source: Link,
    #[serde(default)]
    pub device_name: String,
    pub disk_size_gb: Option<Gib>,
    pub initialize_params: Option<NewDisk>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NewDisk {
    pub disk_size_gb: Option<Gib>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NetworkInterface {
    #[serde(rename = "networkIP")]
    pub address: Option<IpAddr>,
    #[serde(default)]
    pub access_configs: Vec<AccessConfig>,
}

#[derive(Debug, Deserialize)]
pub struct AccessConfig {
    pub name: String,
    /// A stopped instance has no ephemeral address.
    #[serde(rename = "natIP")]
    pub address: Option<String>,
}

/// The body of a [`Type::Membership`](crate::types::Type::Membership), with relative links. The API has no such object.
#[derive(Debug, Serialize, Deserialize)]
pub struct Membership {
    pub group: String,
    pub instance: String,
}

#[derive(Debug, Deserialize)]
pub struct GroupMember {
    pub instance: Link,
}

#[derive(Debug, Deserialize)]
pub struct Region {
    pub zones: Vec<Link>,
    /// The API omits these while its quota service is unavailable.
    #[serde(default)]
    pub quotas: Vec<Quota>,
}

#[derive(Debug, Deserialize)]
pub struct Project {
    #[serde(default)]
    pub quotas: Vec<Quota>,
}

#[derive(Debug, Deserialize)]
pub struct Quota {
    pub metric: String,
    /// Negative if there is no limit.
    pub limit: f64,
    pub usage: f64,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MachineType {
    pub name: String,
    pub self_link: Link,
    pub guest_cpus: u32,
    pub memory_mb: u64,
    #[serde(default)]
    pub is_shared_cpu: bool,
    pub architecture: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Image {
    pub self_link: Link,
    pub disk_size_gb: Gib,
    pub architecture: Option<String>,
    pub deprecated: Option<Deprecation>,
}

#[derive(Debug, Deserialize)]
pub struct Deprecation {
    #[serde(default)]
    pub state: String,
}

#[derive(Debug, Deserialize)]
pub struct GrantedPermissions {
    #[serde(default)]
    pub permissions: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Operation {
    pub self_link: Link,
    pub status: String,
    pub http_error_status_code: Option<u16>,
    pub error: Option<OperationErrors>,
}

#[derive(Debug, Deserialize)]
pub struct OperationErrors {
    #[serde(default)]
    pub errors: Vec<OperationError>,
}

#[derive(Debug, Deserialize)]
pub struct OperationError {
    pub code: String,
    #[serde(default)]
    pub message: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Page<T> {
    #[serde(default)]
    pub items: T,
    #[serde(default)]
    pub next_page_token: String,
    /// The zones that an aggregated list could not read.
    #[serde(default)]
    pub unreachables: Vec<String>,
}

/// The items of an aggregated list, by zone.
pub type ByZone = BTreeMap<String, ZoneItems>;

#[derive(Debug, Deserialize)]
pub struct ZoneItems {
    #[serde(default, rename = "instances", alias = "disks", alias = "instanceGroups")]
    pub objects: Vec<Value>,
}
