//! The fields of the services' APIs that the provider reads: <https://docs.openstack.org/api-quick-start/>.
//!
//! The structs require the fields that are always present and never null. A struct that is named after an object type also
//! reads the provider's own requests. One whose name ends in `State` has fields that only responses have.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use castrum_kit::labels::Labels;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

/// The fields that a listing reads from the objects of all types and owners.
#[derive(Debug, Deserialize)]
pub struct Resource {
    pub id: String,
    #[serde(default)]
    pub name: String,
    #[serde(default)]
    pub description: String,
    #[serde(default)]
    pub metadata: Labels,
    #[serde(default)]
    pub tags: Vec<String>,
}

/// An object of Nova or Cinder.
#[derive(Debug, Deserialize)]
pub struct Status {
    pub status: String,
}

/// An object of Octavia.
#[derive(Debug, Deserialize)]
pub struct Provisioning {
    pub provisioning_status: String,
}

#[derive(Debug, Deserialize)]
pub struct Subnet {
    pub network_id: String,
    pub cidr: String,
    pub dns_nameservers: Vec<String>,
}

#[derive(Debug, Clone, Deserialize)]
pub struct SubnetState {
    pub id: String,
    pub network_id: String,
    pub cidr: String,
}

#[derive(Debug, Deserialize)]
pub struct Router {
    pub external_gateway_info: Option<Gateway>,
}

#[derive(Debug, Deserialize)]
pub struct Gateway {
    pub network_id: String,
}

/// The body of the link between a router and a subnet. The API has no such object.
#[derive(Debug, Serialize, Deserialize)]
pub struct RouterInterface {
    pub router_id: String,
}

#[derive(Debug, Deserialize)]
pub struct SecurityGroupState {
    pub security_group_rules: Vec<RuleState>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Rule {
    pub security_group_id: String,
    pub direction: String,
    pub ethertype: String,
    #[serde(default)]
    pub protocol: String,
    pub port_range_min: Option<u16>,
    pub port_range_max: Option<u16>,
    pub remote_group_id: Option<String>,
    pub remote_address_group_id: Option<String>,
    pub remote_ip_prefix: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct RuleState {
    pub id: String,
    #[serde(flatten)]
    pub rule: Rule,
}

#[derive(Debug, Deserialize)]
pub struct FloatingIp {
    pub port_id: Option<String>,
}

#[derive(Debug, Deserialize)]
pub struct FloatingIpState {
    pub floating_ip_address: IpAddr,
}

#[derive(Debug, Deserialize)]
pub struct Port {
    pub network_id: String,
    pub security_groups: BTreeSet<String>,
    #[serde(rename = "port_security_enabled")]
    pub is_filtered: Option<bool>,
}

#[derive(Debug, Deserialize)]
pub struct PortState {
    pub network_id: String,
    /// Empty if the port is not in use.
    pub device_id: String,
    pub device_owner: String,
    pub fixed_ips: Vec<FixedIp>,
}

#[derive(Debug, Deserialize)]
pub struct FixedIp {
    pub subnet_id: String,
    pub ip_address: IpAddr,
}

#[derive(Debug, Deserialize)]
pub struct ServerState {
    pub status: String,
    pub created: jiff::Timestamp,
    #[serde(rename = "OS-EXT-STS:task_state")]
    pub task_state: Option<String>,
    pub fault: Option<Fault>,
    #[serde(rename = "os-extended-volumes:volumes_attached")]
    pub volumes: Vec<ServerVolume>,
}

impl ServerState {
    /// Whether a volume outlives the server. Nova deletes a root volume with its server.
    pub fn has_data_volumes(&self) -> bool {
        self.volumes.iter().any(|volume| !volume.delete_on_termination)
    }
}

#[derive(Debug, Deserialize)]
pub struct ServerVolume {
    #[serde(default)]
    pub delete_on_termination: bool,
}

#[derive(Debug, Deserialize)]
pub struct Volume {
    pub size: u64,
}

#[derive(Debug, Deserialize)]
pub struct VolumeState {
    pub attachments: Vec<Attachment>,
}

/// An attachment in a volume, and also the body of the link between a server and a volume.
#[derive(Debug, Serialize, Deserialize)]
pub struct Attachment {
    /// Empty if the volume is attached to a host instead of a server.
    #[serde(default)]
    pub server_id: String,
}

#[derive(Debug, Deserialize)]
pub struct LoadBalancer {
    pub vip_subnet_id: String,
}

/// Octavia allocates the address during the creation, which may fail earlier.
#[derive(Debug, Deserialize)]
pub struct LoadBalancerState {
    pub vip_address: Option<IpAddr>,
    pub vip_port_id: Option<String>,
}

#[derive(Debug, Deserialize)]
pub struct OctaviaProviders {
    pub providers: Vec<OctaviaProvider>,
}

#[derive(Debug, Deserialize)]
pub struct OctaviaProvider {
    pub name: String,
}

#[derive(Debug, Deserialize)]
pub struct Pool {
    #[serde(default)]
    pub description: String,
}

#[derive(Debug, Deserialize)]
pub struct Monitor {
    pub delay: u32,
    pub timeout: u32,
    pub max_retries: u32,
    pub max_retries_down: u32,
    pub url_path: Option<String>,
}

#[derive(Debug, Deserialize)]
pub struct PoolState {
    pub members: Vec<IgnoredAny>,
    pub healthmonitor_id: Option<String>,
}

#[derive(Debug, Deserialize)]
pub struct Listener {
    pub default_pool_id: Option<String>,
    #[serde(default)]
    pub allowed_cidrs: BTreeSet<String>,
    pub timeout_client_data: u32,
    pub timeout_member_data: u32,
}

#[derive(Debug, Deserialize)]
pub struct Member {
    /// The API has the pool only in the path. The provider adds it to each body.
    pub pool_id: String,
    pub address: String,
    pub protocol_port: u16,
    pub monitor_port: Option<u16>,
}

#[derive(Debug, Deserialize)]
pub struct Flavor {
    pub id: String,
    pub name: String,
    pub vcpus: u32,
    /// In MiB.
    pub ram: u64,
    /// In GiB.
    pub disk: u64,
    /// Nova's policy may hide these.
    #[serde(default)]
    pub extra_specs: BTreeMap<String, String>,
}

/// A Glance image. Its publisher decides which of the optional properties it has.
#[derive(Debug, Deserialize)]
pub struct Image {
    pub id: String,
    pub status: String,
    pub created_at: String,
    /// In GiB.
    pub min_disk: u64,
    /// In bytes.
    pub virtual_size: Option<u64>,
    #[serde(flatten)]
    pub properties: ImageProperties,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct ImageProperties {
    pub name: String,
    pub os_distro: String,
    pub os_version: String,
    pub architecture: String,
    pub image_type: String,
    pub base_image_ref: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Zones {
    pub availability_zone_info: Vec<Zone>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Zone {
    pub zone_name: String,
    pub zone_state: ZoneState,
}

#[derive(Debug, Deserialize)]
pub struct ZoneState {
    pub available: bool,
}

#[derive(Debug, Deserialize)]
pub struct LimitsResponse<T> {
    pub limits: Limits<T>,
}

#[derive(Debug, Deserialize)]
pub struct Limits<T> {
    pub absolute: T,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ComputeLimits {
    pub max_total_instances: i64,
    pub total_instances_used: i64,
    pub max_total_cores: i64,
    pub total_cores_used: i64,
    #[serde(rename = "maxTotalRAMSize")]
    pub max_total_ram: i64,
    #[serde(rename = "totalRAMUsed")]
    pub total_ram_used: i64,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeLimits {
    pub max_total_volumes: i64,
    pub total_volumes_used: i64,
    pub max_total_volume_gigabytes: i64,
    pub total_gigabytes_used: i64,
}

#[derive(Debug, Deserialize)]
pub struct QuotaDetails {
    pub quota: NetworkQuotas,
}

/// The optional quotas belong to extensions of Neutron.
#[derive(Debug, Deserialize)]
pub struct NetworkQuotas {
    pub network: Usage,
    pub subnet: Usage,
    pub port: Usage,
    pub router: Option<Usage>,
    pub security_group: Option<Usage>,
    pub floatingip: Option<Usage>,
}

#[derive(Debug, Deserialize)]
pub struct Usage {
    pub limit: i64,
    pub used: i64,
}

#[derive(Debug, Deserialize)]
pub struct PageLink {
    pub rel: String,
}

/// An error in a response, or the cause of a server's failure.
#[derive(Debug, Deserialize)]
pub struct Fault {
    /// Only Neutron has this field.
    #[serde(rename = "type")]
    pub code: Option<String>,
    #[serde(alias = "faultstring")]
    pub message: String,
}

/// The response to a server's action `os-getConsoleOutput`.
#[derive(Deserialize)]
pub struct ConsoleOutput {
    pub output: String,
}
