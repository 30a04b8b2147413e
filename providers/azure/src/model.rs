//! The fields of Azure Resource Manager that the provider reads: <https://learn.microsoft.com/rest/api/azure/>.
//!
//! The structs require the fields that are always present. Azure omits many empty lists. A struct that is named after an
//! object type has that type's `properties`, and also reads the provider's own requests.

use std::collections::BTreeSet;
use std::net::IpAddr;

use castrum_kit::labels::Labels;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

/// A top-level object with the properties `P`, in a request or a response.
#[derive(Debug, Deserialize)]
pub struct Body<P> {
    #[serde(default)]
    pub zones: Vec<String>,
    pub properties: P,
}

/// An entry of a list in another object's properties, such as a subnet.
#[derive(Debug, Deserialize)]
pub struct Child<P> {
    pub name: String,
    pub properties: P,
}

/// The properties of the child `name`. Azure ignores the case of names.
pub fn named<'a, P>(children: &'a [Child<P>], name: &str) -> Option<&'a P> {
    children.iter().find(|child| child.name.eq_ignore_ascii_case(name)).map(|child| &child.properties)
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Reference {
    pub id: String,
}

impl Reference {
    /// The ID in lower case, for comparisons. Its case in a response depends on the call.
    pub fn key(&self) -> String {
        self.id.to_lowercase()
    }
}

/// The fields that a listing reads from the objects of all types and owners.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Resource {
    pub name: String,
    #[serde(default)]
    pub tags: Labels,
    /// The machine that a disk is attached to.
    pub managed_by: Option<String>,
    pub properties: State,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct State {
    pub provisioning_state: String,
    #[serde(default)]
    pub instance_view: InstanceView,
}

/// Only machines have one, and only if the call asks for it.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct InstanceView {
    #[serde(default)]
    pub statuses: Vec<InstanceStatus>,
}

impl InstanceView {
    /// The rest of the first status code that begins with `prefix`, and that status's message.
    pub fn status(&self, prefix: &str) -> Option<(&str, &str)> {
        self.statuses
            .iter()
            .find_map(|status| Some((status.code.strip_prefix(prefix)?, status.message.as_str())))
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct InstanceStatus {
    pub code: String,
    #[serde(default)]
    pub message: String,
}

/// An entry of the machine listing with `statusOnly`.
#[derive(Debug, Deserialize)]
pub struct MachineStatus {
    pub id: String,
    #[serde(default)]
    pub properties: MachineStatusProperties,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MachineStatusProperties {
    pub instance_view: Option<InstanceView>,
}

/// An object of `Microsoft.Network` in a response.
#[derive(Debug, Deserialize)]
pub struct NetworkObject<P = IgnoredAny> {
    pub id: String,
    pub location: String,
    pub etag: String,
    pub properties: P,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PublicIp {
    #[serde(rename = "publicIPAllocationMethod")]
    pub allocation_method: String,
    pub ip_address: Option<String>,
    pub ip_configuration: Option<Reference>,
    pub nat_gateway: Option<Reference>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NatGateway {
    #[serde(default)]
    pub public_ip_addresses: Vec<Reference>,
    #[serde(default)]
    pub subnets: Vec<Reference>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Network {
    pub subnets: Vec<Child<Subnet>>,
    #[serde(default)]
    pub virtual_network_peerings: Vec<Reference>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Subnet {
    pub address_prefix: Option<String>,
    #[serde(default)]
    pub address_prefixes: Vec<String>,
    pub default_outbound_access: Option<bool>,
    pub nat_gateway: Option<Reference>,
    pub route_table: Option<Reference>,
    #[serde(default)]
    pub ip_configurations: Vec<Reference>,
}

impl Subnet {
    pub fn ranges(&self) -> BTreeSet<&String> {
        one_or_many(self.address_prefix.as_ref(), &self.address_prefixes)
    }
}

/// The values of a field that has a singular and a plural form.
pub fn one_or_many<'a>(one: Option<&'a String>, many: &'a [String]) -> BTreeSet<&'a String> {
    many.iter().chain(one).filter(|value| !value.is_empty()).collect()
}

/// An update reads each rule as a `Value`, to keep all of its fields.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SecurityGroup<R = Child<SecurityRule>> {
    pub security_rules: Vec<R>,
    #[serde(default)]
    pub network_interfaces: Vec<Reference>,
    #[serde(default)]
    pub subnets: Vec<Reference>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SecurityRule {
    pub priority: u32,
    pub direction: String,
    pub access: String,
    pub protocol: String,
    pub source_address_prefix: Option<String>,
    #[serde(default)]
    pub source_address_prefixes: Vec<String>,
    #[serde(default)]
    pub source_application_security_groups: Vec<Reference>,
    pub source_port_range: Option<String>,
    #[serde(default)]
    pub source_port_ranges: Vec<String>,
    pub destination_address_prefix: Option<String>,
    #[serde(default)]
    pub destination_address_prefixes: Vec<String>,
    #[serde(default)]
    pub destination_application_security_groups: Vec<Reference>,
    pub destination_port_range: Option<String>,
    #[serde(default)]
    pub destination_port_ranges: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LoadBalancer {
    #[serde(rename = "frontendIPConfigurations")]
    pub frontends: Vec<Child<IpConfiguration>>,
    pub backend_address_pools: Vec<Child<Option<BackendPool>>>,
    pub load_balancing_rules: Vec<Child<BalancingRule>>,
    pub probes: Vec<Child<Probe>>,
}

#[derive(Debug, Deserialize)]
pub struct BackendPool {
    #[serde(default, rename = "backendIPConfigurations")]
    pub members: Vec<Reference>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BalancingRule {
    pub protocol: String,
    pub frontend_port: u16,
    pub backend_port: u16,
    #[serde(rename = "frontendIPConfiguration")]
    pub frontend: Reference,
    pub backend_address_pool: Option<Reference>,
    pub probe: Option<Reference>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Probe {
    pub protocol: String,
    pub port: u16,
    #[serde(default)]
    pub request_path: String,
    pub interval_in_seconds: Option<u32>,
    #[serde(rename = "probeThreshold")]
    pub threshold: Option<u32>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Interface {
    pub ip_configurations: Vec<Child<IpConfiguration>>,
    pub network_security_group: Option<Reference>,
    pub virtual_machine: Option<Reference>,
}

/// The field that Castrum adds to a listed network interface: the public IP address that the interface refers to.
#[derive(Debug, Serialize, Deserialize)]
pub struct ResolvedInterface {
    pub public_address: Option<String>,
}

/// An address of a network interface, or a frontend of a load balancer.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct IpConfiguration {
    pub subnet: Option<Reference>,
    #[serde(rename = "privateIPAddress")]
    pub private_address: Option<IpAddr>,
    #[serde(rename = "publicIPAddress")]
    pub public_ip: Option<Reference>,
    pub application_security_groups: Vec<Reference>,
    #[serde(rename = "loadBalancerBackendAddressPools")]
    pub pools: Vec<Reference>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Disk {
    pub os_type: Option<String>,
    #[serde(rename = "diskSizeGB")]
    pub size_gib: Option<u64>,
}

/// An update reads each data disk as a `Value`, to keep all of its fields.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Machine<D = DataDisk> {
    pub storage_profile: StorageProfile<D>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StorageProfile<D> {
    pub data_disks: Vec<D>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DataDisk {
    pub lun: u32,
    pub delete_option: Option<String>,
    pub managed_disk: Option<ManagedDisk>,
}

#[derive(Debug, Deserialize)]
pub struct ManagedDisk {
    /// Absent while Azure creates the disk as part of a change to the machine.
    pub id: Option<String>,
}

/// The properties of a machine that only responses have.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MachineState {
    pub vm_id: String,
    pub time_created: String,
    #[serde(default)]
    pub instance_view: InstanceView,
}

/// An entry of the Resource SKUs API, for any resource type.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Sku {
    pub resource_type: String,
    pub locations: Vec<String>,
}

/// A virtual machine entry of the Resource SKUs API.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Size {
    pub name: String,
    #[serde(default)]
    pub family: String,
    #[serde(default)]
    pub capabilities: Vec<Capability>,
    pub location_info: Vec<Zones>,
    pub restrictions: Vec<Restriction>,
}

#[derive(Debug, Deserialize)]
pub struct Capability {
    pub name: String,
    pub value: String,
}

#[derive(Debug, Default, Deserialize)]
pub struct Zones {
    #[serde(default)]
    pub zones: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Restriction {
    #[serde(rename = "type")]
    pub scope: String,
    #[serde(default)]
    pub restriction_info: Zones,
}

#[derive(Debug, Deserialize)]
pub struct ImageVersion {
    pub name: String,
}

/// The properties of a marketplace image, a managed image or a gallery image version.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageProperties {
    pub plan: Option<IgnoredAny>,
    /// Only marketplace images state their architecture.
    pub architecture: Option<String>,
    #[serde(default)]
    pub hyper_v_generation: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Permission {
    pub actions: Vec<String>,
    pub not_actions: Vec<String>,
}

/// A file in `roles/`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RoleDefinition {
    pub actions: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Usage {
    pub name: UsageName,
    /// Negative if there is no limit.
    pub limit: i64,
    pub current_value: i64,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UsageName {
    pub value: String,
    pub localized_value: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Page<T> {
    pub value: Vec<T>,
    #[serde(default)]
    pub next_link: String,
}

/// The body at an `Azure-AsyncOperation` link.
#[derive(Debug, Deserialize)]
pub struct Operation {
    pub status: String,
}

#[derive(Debug, Deserialize)]
pub struct ErrorEnvelope {
    pub error: ErrorDetail,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct ErrorDetail {
    pub code: String,
    pub message: String,
    pub details: Vec<ErrorDetail>,
}

/// The response to `retrieveBootDiagnosticsData`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BootDiagnostics {
    /// A URL with a shared access signature.
    pub serial_console_log_blob_uri: String,
}
