//! Provider resources: their desired specs and their observed state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::names::{Digest, NodeName, ResourceKind, ResourcePath, Role, SiteName, Timestamp};
use crate::network::{AGENT_PORT, Port, PortRange, Protocol};
use crate::os::Architecture;
use crate::settings::Settings;

/// The features that a provider supports, as input for the planner.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[expect(clippy::struct_excessive_bools, reason = "independent capabilities")]
pub struct Capabilities {
    pub provider: String,
    pub kinds: Vec<ResourceKind>,
    /// Whether machines read user data. If not, the CLI installs the node agent over SSH.
    pub user_data: bool,
    pub power: bool,
    /// How long an observation may miss a creation or deletion, in milliseconds; 0 if the provider's API is
    /// strongly consistent.
    #[serde(default)]
    pub stale_ms: u64,
    /// Whether machines boot from the provider's own images, which are looked up once and pinned.
    #[serde(default)]
    pub image_names: bool,
    /// The properties that cannot be changed on an existing machine.
    #[serde(default)]
    pub immutable: BTreeSet<MachineProperty>,
    /// Whether the provider's `observe` call reports the site's identity, such as the cloud account and region.
    #[serde(default)]
    pub identity: bool,
    /// The site settings that apply to new machines of each role. Changing one replaces the machines of that role.
    #[serde(default)]
    pub machine_settings: BTreeMap<Role, MachineSettings>,
    /// The CPU architectures that machines can have. Empty means only `amd64`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub architectures: BTreeSet<Architecture>,
    /// Whether machines can boot from an [`ImageSource`].
    #[serde(default)]
    pub image_sources: bool,
    /// Whether the provider can read a machine's console and boot stages.
    #[serde(default)]
    pub console: bool,
    /// Whether the provider can select the device for a machine's next boot.
    #[serde(default)]
    pub boot_device: bool,
    /// The site's zones, over which the planner spreads the machines of groups that name none.
    #[serde(default)]
    pub zones: Vec<String>,
    /// What the plan must tell the operator before a node's machine is created, updated or removed.
    #[serde(default)]
    pub warnings: BTreeMap<NodeName, MachineWarnings>,
    /// Facts about the site, such as `region`, to which the values of an add-on refer as `${site.NAME}`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub variables: BTreeMap<String, String>,
}

/// Destructive side effects of creating or removing a machine, such as `overwrites the data on the root disk`.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MachineWarnings {
    pub create: Option<String>,
    pub remove: Option<String>,
    /// Why the provider will refuse to update the existing machine to the blueprint's settings, and what to do instead.
    pub refusal: Option<String>,
}

/// Site settings that only take effect when a machine is created, such as the instance type: values by setting name.
pub type MachineSettings = BTreeMap<String, String>;

/// The machine setting that decides CPUs and memory, in place of the group's `size`.
pub const INSTANCE_TYPE: &str = "instanceType";

/// The properties of one resource, by kind.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum ResourceSpec {
    Image(ImageSpec),
    Network(NetworkSpec),
    Address,
    Firewall(FirewallSpec),
    Volume(VolumeSpec),
    LoadBalancer(LoadBalancerSpec),
    Machine(Box<MachineSpec>),
}

/// The kind and name of a resource in the same site that another resource depends on.
pub type ResourceDependency<'a> = (ResourceKind, &'a str);

impl ResourceSpec {
    pub fn kind(&self) -> ResourceKind {
        match self {
            Self::Image(_) => ResourceKind::Image,
            Self::Network(_) => ResourceKind::Network,
            Self::Address => ResourceKind::Address,
            Self::Firewall(_) => ResourceKind::Firewall,
            Self::Volume(_) => ResourceKind::Volume,
            Self::LoadBalancer(_) => ResourceKind::LoadBalancer,
            Self::Machine(_) => ResourceKind::Machine,
        }
    }

    /// The resources of the same site that must be ready first, by their names in this spec.
    pub fn dependencies(&self) -> Vec<ResourceDependency<'_>> {
        use ResourceKind::{Firewall, Network};
        match self {
            Self::Firewall(spec) => named(Network, &spec.network),
            Self::LoadBalancer(spec) => {
                [named(Network, &spec.network), named(Firewall, &spec.firewall)].concat()
            }
            Self::Machine(spec) => spec.attached.references(),
            Self::Image(_) | Self::Network(_) | Self::Address | Self::Volume(_) => Vec::new(),
        }
    }

    /// The digest that providers and the planner compare to detect a changed spec.
    ///
    /// An image's location is not covered, because its `sha256` identifies it wherever the file is.
    pub fn digest(&self) -> Digest {
        let Self::Image(spec @ ImageSpec { source: Some(source), .. }) = self else {
            return Digest::of_json(self);
        };
        let source = Some(ImageSource { location: String::new(), sha256: source.sha256.clone() });
        Digest::of_json(&Self::Image(ImageSpec { source, ..spec.clone() }))
    }
}

fn named<'a>(kind: ResourceKind, names: impl IntoIterator<Item = &'a String>) -> Vec<ResourceDependency<'a>> {
    names.into_iter().map(|name| (kind, name.as_str())).collect()
}

/// A machine image, identified by its contents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ImageSpec {
    /// The operating system release, as in `debian-12`.
    pub release: String,
    #[serde(default, skip_serializing_if = "Architecture::is_default")]
    pub architecture: Architecture,
    /// The file to boot from; `None`: the provider supplies an image of the release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<ImageSource>,
}

impl ImageSpec {
    /// The provider's own image of `release`.
    pub fn of_release(release: &str) -> Self {
        Self { release: release.to_owned(), architecture: Architecture::default(), source: None }
    }
}

/// A vendor's disk image, raw or qcow2, that has cloud-init installed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ImageSource {
    /// An `http://` or `https://` URL, or an absolute path.
    pub location: String,
    /// The digest that the file must have.
    pub sha256: Digest,
}

impl ImageSource {
    /// The path of the file; `None` if the location is a URL.
    pub fn path(&self) -> Option<&str> {
        let is_url = ["http://", "https://"].iter().any(|scheme| self.location.starts_with(scheme));
        (!is_url).then_some(&self.location)
    }
}

/// A private network for all nodes of the cluster in this site. The provider decides its subnets, routers and gateways.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NetworkSpec {
    /// The minimum number of node addresses.
    pub nodes: u32,
    /// The range to use, as in `10.20.0.0/24`. With `None`, the provider derives a range from the cluster id.
    pub cidr: Option<String>,
    /// The zones that the network must cover. Empty for a provider without firewalls.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub zones: Vec<String>,
    /// Whether machines without a public address need outbound access to the internet, for example through NAT. False
    /// for a provider without firewalls.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub egress: bool,
}

/// The packet filter for all machines of a site. Inbound traffic is denied unless a rule allows it. Outbound traffic is
/// always allowed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FirewallSpec {
    /// The name of the network resource; `None` if the site uses an existing network.
    pub network: Option<String>,
    /// The inbound rules, sorted and without duplicates.
    pub rules: Vec<FirewallRule>,
}

/// Allows inbound traffic to the machines of one role.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct FirewallRule {
    pub to: Role,
    pub from: TrafficSource,
    pub ports: PortRange,
}

/// The source of the traffic that a firewall rule allows.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum TrafficSource {
    /// All of the cluster's machines in this site.
    Nodes,
    /// The cluster's machines in this site that have the role.
    Role(Role),
    /// The load balancer of the rule's role, including its health checks.
    LoadBalancer,
    /// Operators and the CLI: the address ranges from the site's settings.
    Admin,
    Anywhere,
    /// An IPv4 range without host bits, such as `10.20.0.0/24`.
    Cidr(String),
}

/// A block volume that outlives the machine it is attached to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VolumeSpec {
    /// The zone, which must be that of the machine.
    pub zone: String,
    pub size_gib: u64,
}

/// A TCP and UDP load balancer for the machines of one role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LoadBalancerSpec {
    /// The name of the network resource; `None` if the site uses an existing network.
    pub network: Option<String>,
    /// The name of the firewall resource. Its rules for `role` decide which clients may connect.
    pub firewall: Option<String>,
    pub role: Role,
    /// The zones that the load balancer must cover.
    pub zones: Vec<String>,
    /// The ports that are forwarded, each to the same port on the machines. Sorted and without duplicates.
    pub ports: Vec<Port>,
    /// The checks of those TCP ports for which a connection does not prove readiness.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub health_checks: Vec<PortHealthCheck>,
}

impl LoadBalancerSpec {
    /// The check that shows whether a machine can serve `port`. UDP has no handshake, so the node agent's port is
    /// checked instead.
    pub fn health_check(&self, port: Port) -> HealthCheck {
        if let Some(declared) = self.health_checks.iter().find(|declared| declared.port == port) {
            return declared.check.clone();
        }
        match port.protocol {
            Protocol::Tcp => HealthCheck { port: port.number, http: None },
            Protocol::Udp => HealthCheck { port: AGENT_PORT, http: None },
        }
    }
}

/// The health check for one of a load balancer's ports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PortHealthCheck {
    pub port: Port,
    pub check: HealthCheck,
}

/// How a load balancer decides whether to send new connections to a machine.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HealthCheck {
    /// The TCP port to connect to.
    pub port: u16,
    /// A request that must return status 200. Without it, a connection is enough.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<HttpCheck>,
}

impl HealthCheck {
    /// The shortest interval that all clouds accept.
    pub const INTERVAL_SECONDS: u8 = 5;
    /// The number of equal results in a row that change a machine's state.
    pub const THRESHOLD: u8 = 2;
}

/// A load balancer's `GET` request.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HttpCheck {
    /// An absolute path, such as `/readyz`.
    pub path: String,
    /// Whether to use HTTPS. Load balancers do not verify the certificate.
    #[serde(default)]
    pub tls: bool,
}

/// The names of the resources in the same site that a machine is attached to. Kinds that the provider does
/// not support stay empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Attachments {
    /// Set only together with `firewall`. A machine of any other provider is in its site's only network.
    pub network: Option<String>,
    pub firewall: Option<String>,
    /// The name of the address resource that gives the machine a static public address.
    pub address: Option<String>,
    /// The volumes for the machine's additional disks, in order.
    pub volumes: Vec<String>,
    pub balancer: Option<String>,
}

impl Attachments {
    /// The kind and name of each attached resource.
    pub fn references(&self) -> Vec<ResourceDependency<'_>> {
        [
            named(ResourceKind::Network, &self.network),
            named(ResourceKind::Address, &self.address),
            named(ResourceKind::Firewall, &self.firewall),
            named(ResourceKind::Volume, &self.volumes),
            named(ResourceKind::LoadBalancer, &self.balancer),
        ]
        .concat()
    }

    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MachineSpec {
    /// The node that runs on the machine; also the machine's host name.
    pub node: NodeName,
    pub role: Role,
    #[serde(default, skip_serializing_if = "Architecture::is_default")]
    pub architecture: Architecture,
    pub size: Size,
    pub disks: Vec<Disk>,
    pub zone: Option<String>,
    /// The boot image: the name of an image resource in the same site, or the provider's image ID.
    pub image: Option<String>,
    /// Ports reachable from outside the cluster.
    pub open_ports: Vec<Port>,
    /// How to reach the machine, if it is a bring-your-own host that the provider does not create.
    pub existing: Option<ExistingMachine>,
    #[serde(default, skip_serializing_if = "Attachments::is_empty")]
    pub attached: Attachments,
    /// The provider's [`Capabilities::machine_settings`] for this role, so that the digest covers them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: MachineSettings,
    /// The group's provider-specific `settings` from the blueprint.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub group_settings: Settings,
    /// The physical host to install, if the provider has an inventory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<InventoryHost>,
}

/// A host that a group lists under `machines`, and on which the provider installs the operating system.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct InventoryHost {
    /// Identifies the host in the cluster, whatever its position in the list. For example, `rack1-u07`.
    pub name: String,
    /// Provider-specific settings, such as the BMC's address. Secrets appear only as references.
    #[serde(default)]
    pub settings: Settings,
}

/// An entry of a group's `machines`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum ListedHost {
    Ssh(ExistingMachine),
    Inventory(InventoryHost),
}

impl ListedHost {
    /// See [`ExistingMachine::node_name`].
    pub fn node_name(&self) -> Option<&str> {
        self.ssh()?.node_name.as_deref()
    }

    pub fn ssh(&self) -> Option<&ExistingMachine> {
        match self {
            Self::Ssh(machine) => Some(machine),
            Self::Inventory(_) => None,
        }
    }

    pub fn inventory(&self) -> Option<&InventoryHost> {
        match self {
            Self::Ssh(_) => None,
            Self::Inventory(host) => Some(host),
        }
    }

    /// Whether both entries have the same SSH endpoint or the same inventory name.
    pub fn is_same_host(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Ssh(one), Self::Ssh(other)) => one.endpoint() == other.endpoint(),
            (Self::Inventory(one), Self::Inventory(other)) => one.name == other.name,
            _ => false,
        }
    }
}

/// One resource as the provider observed it.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ObservedResource {
    /// The resource's path, read from its label.
    pub path: ResourcePath,
    pub id: String,
    /// The digest of the spec that was last applied to the resource; `None` if the provider reports none.
    #[serialize_always]
    pub spec: Option<Digest>,
    /// Whether the resource is fully created and not being deleted.
    pub ready: bool,
    /// Why the resource is not ready. On a ready resource: that another one has the same label.
    pub note: Option<String>,
    pub machine: Option<ObservedMachine>,
    /// The IP address or DNS name at which clients reach a load balancer or an address resource.
    /// For a network that exists only inside one machine, that machine's address in it. The nodes' firewalls admit it.
    pub address: Option<String>,
}

/// The observed state of a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ObservedMachine {
    /// The address by which other nodes reach the machine.
    pub address: Option<IpAddr>,
    /// The address at which the CLI reaches the machine, if it differs from `address`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_address: Option<IpAddr>,
    pub power: PowerState,
    pub created_at: Timestamp,
    /// Distinguishes this machine from earlier and later machines with the same name.
    pub incarnation: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<CloudInstance>,
}

/// How a cloud's controller manager and CSI driver identify a machine.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
pub struct CloudInstance {
    /// The `spec.providerID` of its Node, such as `aws:///eu-central-1a/i-0123456789abcdef0`.
    pub provider_id: String,
    /// The name that its Node must have; `None` if any name works.
    pub node_name: Option<String>,
    /// Its Node's label `topology.kubernetes.io/zone`; `None` if that is the zone of the blueprint.
    pub zone: Option<String>,
}

/// The power state of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum PowerState {
    On,
    /// Not running; its disk is kept.
    Off,
    /// Suspended; its memory is kept.
    Paused,
    Unknown,
}

/// A site, or one resource kind in it, that could not be observed. The planner never treats unobserved
/// resources as absent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UnobservedSite {
    pub site: SiteName,
    /// The kind that could not be listed; `None` if nothing in the site could be listed.
    pub kind: Option<ResourceKind>,
    pub reason: String,
}

/// The CPUs, memory and root disk of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Size {
    pub cpus: u32,
    pub memory_mib: u64,
    pub disk_gib: u64,
}

/// An additional disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Disk {
    pub size_gib: u64,
    /// The mount point, as an absolute path.
    pub mount: String,
}

/// A machine that exists already, reached over SSH.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ExistingMachine {
    /// A host name, an IP address, or a `Host` alias defined in `~/.ssh/config`.
    pub address: String,
    /// The address by which the other nodes reach the machine, if that differs from `address`.
    pub private_address: Option<IpAddr>,
    /// The address by which the nodes of other sites reach a master with WireGuard, if that differs from `address`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_address: Option<IpAddr>,
    /// The SSH port. `None` uses the port from `~/.ssh/config`, or else 22.
    pub port: Option<u16>,
    /// The user to log in as; it must be root or have sudo without a password.
    pub user: Option<String>,
    /// The path of an SSH private key. `None` uses `ssh-agent` and the default identity files.
    pub key: Option<String>,
    /// The host's public key line (`ssh-ed25519 AAAA...`). With `None`, the key must be in `known_hosts`.
    pub host_key: Option<String>,
    /// The name of the host's Kubernetes Node. `None` uses Castrum's name for the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_name: Option<String>,
}

impl ExistingMachine {
    /// The SSH host and port that identify the machine, since several machines may share one address. An
    /// unset port counts as 22, whatever `~/.ssh/config` says.
    pub fn endpoint(&self) -> (String, u16) {
        (self.address.to_ascii_lowercase(), self.port.unwrap_or(22))
    }

    /// The ID of the machine's resource: `ADDRESS`, or `ADDRESS:PORT` for a port other than 22.
    pub fn id(&self) -> String {
        match self.port {
            None | Some(22) => self.address.clone(),
            Some(port) if self.address.contains(':') => format!("[{}]:{port}", self.address),
            Some(port) => format!("{}:{port}", self.address),
        }
    }
}

/// A machine property that can differ from the desired spec.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum MachineProperty {
    Cpus,
    Memory,
    /// The size of the root disk.
    Disk,
    /// The set of additional disks, by mount point.
    Disks,
    Zone,
}

impl MachineProperty {
    pub const ALL: [Self; 5] = [Self::Cpus, Self::Memory, Self::Disk, Self::Disks, Self::Zone];

    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
