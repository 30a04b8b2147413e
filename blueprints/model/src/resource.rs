//! Provider resources: their desired specs and their observed state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::names::{Digest, NodeName, ResourceKind, ResourcePath, Role, SiteName, Timestamp};
use crate::network::Port;

/// The features that a provider supports, as input for the planner.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent capabilities")]
pub struct Capabilities {
    /// The provider's name.
    pub provider: String,
    /// The resource kinds that the provider creates.
    pub kinds: Vec<ResourceKind>,
    /// Whether machines read user data. If not, the CLI installs the agent over SSH.
    pub user_data: bool,
    /// Whether the provider can power machines on and off.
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
    /// Whether `observe` reports the identity of the site.
    #[serde(default)]
    pub identity: bool,
    /// The site settings that apply to new machines of each role. Changing one replaces the machines of that role.
    #[serde(default)]
    pub machine_settings: BTreeMap<Role, MachineSettings>,
}

/// Site settings that only take effect when a machine is created, such as the instance type: values by setting name.
pub type MachineSettings = BTreeMap<String, String>;

/// The machine setting that decides CPUs and memory, in place of the group's `size`.
pub const INSTANCE_TYPE: &str = "instanceType";

/// The properties of one resource, by kind.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum ResourceSpec {
    /// A machine image.
    Image(ImageSpec),
    /// A private network.
    Network(NetworkSpec),
    /// A public address.
    Address,
    /// A subnet of the network.
    Subnet(SubnetSpec),
    /// A set of packet filter rules.
    Firewall(FirewallSpec),
    /// An SSH public key.
    Key(KeySpec),
    /// A placement group.
    Placement,
    /// A block volume.
    Volume(VolumeSpec),
    /// A load balancer.
    LoadBalancer(LoadBalancerSpec),
    /// A machine.
    Machine(Box<MachineSpec>),
}

/// The kind and name of a resource in the same site that another resource depends on.
pub type ResourceDependency<'a> = (ResourceKind, &'a str);

impl ResourceSpec {
    /// The kind of this resource.
    pub fn kind(&self) -> ResourceKind {
        match self {
            Self::Image(_) => ResourceKind::Image,
            Self::Network(_) => ResourceKind::Network,
            Self::Address => ResourceKind::Address,
            Self::Subnet(_) => ResourceKind::Subnet,
            Self::Firewall(_) => ResourceKind::Firewall,
            Self::Key(_) => ResourceKind::Key,
            Self::Placement => ResourceKind::Placement,
            Self::Volume(_) => ResourceKind::Volume,
            Self::LoadBalancer(_) => ResourceKind::LoadBalancer,
            Self::Machine(_) => ResourceKind::Machine,
        }
    }

    /// The resources of the same site that must be ready first, by their names in this spec.
    pub fn dependencies(&self) -> Vec<ResourceDependency<'_>> {
        match self {
            Self::Subnet(spec) => spec.dependencies(),
            Self::Firewall(spec) => spec.dependencies(),
            Self::LoadBalancer(spec) => spec.dependencies(),
            Self::Machine(spec) => spec.attached.dependencies().collect(),
            Self::Image(_)
            | Self::Network(_)
            | Self::Address
            | Self::Key(_)
            | Self::Placement
            | Self::Volume(_) => Vec::new(),
        }
    }

    /// The digest that providers and the planner compare to detect a changed spec.
    pub fn digest(&self) -> Digest {
        Digest::of(&serde_json::to_vec(self).expect("a resource spec serializes to JSON"))
    }
}

/// A machine image, identified by its contents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageSpec {
    /// The operating system release, as in `debian-12`.
    pub release: String,
}

/// A private network for all nodes of the cluster in this site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSpec {
    /// The minimum number of node addresses.
    pub nodes: u32,
    /// The range to use, as in `10.20.0.0/24`; `None`: one derived from the cluster id.
    pub cidr: Option<String>,
}

/// A subnet of the network, in one zone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubnetSpec {
    /// The network that contains the subnet.
    pub network: String,
    /// The zone.
    pub zone: String,
    /// How the subnet reaches the internet.
    pub egress: Egress,
    /// The public address of a NAT gateway in this subnet, which private subnets route through.
    pub gateway: Option<String>,
}

/// How a subnet reaches the internet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Egress {
    /// Machines have public addresses and are reachable at them.
    Direct,
    /// Machines use the NAT gateway of the named subnet and are not reachable from outside.
    Nat(String),
}

impl SubnetSpec {
    fn dependencies(&self) -> Vec<ResourceDependency<'_>> {
        let mut dependencies = vec![(ResourceKind::Network, self.network.as_str())];
        dependencies.extend(self.gateway.iter().map(|address| (ResourceKind::Address, address.as_str())));
        if let Egress::Nat(subnet) = &self.egress {
            dependencies.push((ResourceKind::Subnet, subnet));
        }
        dependencies
    }
}

/// A set of packet filter rules. Inbound traffic is denied unless a rule allows it. Outbound traffic is
/// always allowed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirewallSpec {
    /// The network that the firewall belongs to.
    pub network: String,
    /// The inbound rules, sorted and without duplicates.
    pub rules: Vec<FirewallRule>,
}

impl FirewallSpec {
    fn dependencies(&self) -> Vec<ResourceDependency<'_>> {
        let others: BTreeSet<&str> = self.rules.iter().filter_map(|rule| rule.from.firewall()).collect();
        let others = others.into_iter().map(|name| (ResourceKind::Firewall, name));
        others.chain([(ResourceKind::Network, self.network.as_str())]).collect()
    }
}

/// Allows inbound traffic to one port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FirewallRule {
    /// The port.
    pub port: Port,
    /// The allowed source.
    pub from: TrafficSource,
}

/// The source of the traffic that a firewall rule allows.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TrafficSource {
    /// Machines attached to the firewall that contains the rule.
    SameFirewall,
    /// Machines and load balancers attached to the named firewall.
    Firewall(String),
    /// Operators and the CLI: the address ranges from the site's settings.
    Admin,
    /// Any address.
    Anywhere,
}

impl TrafficSource {
    fn firewall(&self) -> Option<&str> {
        match self {
            Self::Firewall(name) => Some(name),
            Self::SameFirewall | Self::Admin | Self::Anywhere => None,
        }
    }
}

/// An SSH public key that machines accept in addition to the keys in their user data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySpec {
    /// The public key line.
    pub public_key: String,
}

/// A block volume that outlives the machine it is attached to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSpec {
    /// The zone, which must be that of the machine.
    pub zone: String,
    /// Size in GiB.
    pub size_gib: u64,
}

/// A load balancer for TCP and UDP, which machines register with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadBalancerSpec {
    /// The network of its machines.
    pub network: String,
    /// The load balancer's subnets, one per zone.
    pub subnets: Vec<String>,
    /// The attached firewalls.
    pub firewalls: Vec<String>,
    /// The ports that are forwarded, each to the same port on the machines.
    pub ports: Vec<Port>,
}

impl LoadBalancerSpec {
    fn dependencies(&self) -> Vec<ResourceDependency<'_>> {
        let subnets = self.subnets.iter().map(|name| (ResourceKind::Subnet, name.as_str()));
        let firewalls = self.firewalls.iter().map(|name| (ResourceKind::Firewall, name.as_str()));
        subnets.chain(firewalls).chain([(ResourceKind::Network, self.network.as_str())]).collect()
    }
}

/// The names of the resources in the same site that a machine is attached to. Kinds that the provider does
/// not support stay empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachments {
    /// The machine's subnet.
    pub subnet: Option<String>,
    /// The attached firewalls.
    pub firewalls: Vec<String>,
    /// The machine's static public address.
    pub address: Option<String>,
    /// The SSH key that the machine accepts.
    pub key: Option<String>,
    /// The machine's placement group.
    pub placement: Option<String>,
    /// The volumes for the machine's additional disks, in order.
    pub volumes: Vec<String>,
    /// The load balancers that forward to the machine.
    pub balancers: Vec<String>,
}

impl Attachments {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    fn dependencies(&self) -> impl Iterator<Item = ResourceDependency<'_>> {
        let single = [
            (ResourceKind::Subnet, &self.subnet),
            (ResourceKind::Address, &self.address),
            (ResourceKind::Key, &self.key),
            (ResourceKind::Placement, &self.placement),
        ];
        let single = single.into_iter().filter_map(|(kind, name)| Some((kind, name.as_deref()?)));
        let several = [
            (ResourceKind::Firewall, &self.firewalls),
            (ResourceKind::Volume, &self.volumes),
            (ResourceKind::LoadBalancer, &self.balancers),
        ];
        let several =
            several.into_iter().flat_map(|(kind, names)| names.iter().map(move |name| (kind, name.as_str())));
        single.chain(several)
    }
}

/// A machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineSpec {
    /// The node that runs on it; also its host name.
    pub node: NodeName,
    /// The node's role.
    pub role: Role,
    /// The machine's CPUs, memory and root disk.
    pub size: Size,
    /// Additional disks.
    pub disks: Vec<Disk>,
    /// The machine's zone.
    pub zone: Option<String>,
    /// The boot image: the name of an image resource in the same site, or the provider's image ID.
    pub image: Option<String>,
    /// Ports reachable from outside the cluster.
    pub open_ports: Vec<Port>,
    /// How to reach the machine, if it is an existing host.
    pub existing: Option<ExistingMachine>,
    /// The resources that the machine is attached to.
    #[serde(default, skip_serializing_if = "Attachments::is_empty")]
    pub attached: Attachments,
    /// The provider's [`Capabilities::machine_settings`] for this role, so that the digest covers them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: MachineSettings,
}

/// One resource as the provider observed it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedResource {
    /// The resource's path, read from its label.
    pub path: ResourcePath,
    /// The provider's ID of the resource.
    pub id: String,
    /// The digest of the spec that the resource was created from; `None` if the provider does not report it.
    pub spec: Option<Digest>,
    /// Whether the resource is fully created and not being deleted.
    pub ready: bool,
    /// Why the resource is not ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// Machine details, if the resource is a machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<ObservedMachine>,
}

/// The observed state of a machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObservedMachine {
    /// The address by which other nodes reach it.
    pub address: Option<IpAddr>,
    /// The address at which the CLI reaches the machine, if it differs from `address`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_address: Option<IpAddr>,
    /// Its power state.
    pub power: PowerState,
    /// When the machine was created.
    pub created_at: Timestamp,
    /// Distinguishes this machine from earlier and later machines with the same name.
    pub incarnation: String,
}

/// The power state of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PowerState {
    /// Running.
    On,
    /// Not running; its disk is kept.
    Off,
    /// Suspended; its memory is kept.
    Paused,
    /// The provider does not report the power state.
    Unknown,
}

/// A site, or one resource kind in it, that could not be observed. The planner never treats unobserved
/// resources as absent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnobservedSite {
    /// The site.
    pub site: SiteName,
    /// The kind that could not be listed; `None`: the whole site.
    pub kind: Option<ResourceKind>,
    /// The error that prevented the observation.
    pub reason: String,
}

/// The CPUs, memory and root disk of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Size {
    /// The number of CPUs.
    pub cpus: u32,
    /// Memory, in MiB.
    pub memory_mib: u64,
    /// Root disk, in GiB.
    pub disk_gib: u64,
}

/// An additional disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// Size in GiB.
    pub size_gib: u64,
    /// The mount point, as an absolute path.
    pub mount: String,
}

/// A machine that exists already, reached over SSH.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExistingMachine {
    /// A host name or an address; an alias of `~/.ssh/config` works too.
    pub address: String,
    /// The address by which the other nodes reach it, if it is not `address`.
    pub private_address: Option<IpAddr>,
    /// The SSH port; `None`: that of `~/.ssh/config`, else 22.
    pub port: Option<u16>,
    /// The user to log in as; it must be root or have sudo without a password.
    pub user: Option<String>,
    /// The path of a private key; `None`: agent and default keys.
    pub key: Option<String>,
    /// The host's public key line (`ssh-ed25519 AAAA...`); `None`: it must be in `known_hosts`.
    pub host_key: Option<String>,
}

impl ExistingMachine {
    /// The SSH host and port. Together they identify the machine, because several machines may share one
    /// address.
    pub fn endpoint(&self) -> (String, u16) {
        (self.address.to_ascii_lowercase(), self.port.unwrap_or(22))
    }
}

/// A machine property that can differ from the desired spec.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MachineProperty {
    /// The number of CPUs.
    Cpus,
    /// Memory.
    Memory,
    /// The size of the root disk.
    Disk,
    /// The set of additional disks, by mount point.
    Disks,
    /// The zone.
    Zone,
}

impl MachineProperty {
    /// Every property.
    pub const ALL: [Self; 5] = [Self::Cpus, Self::Memory, Self::Disk, Self::Disks, Self::Zone];

    /// The name used in settings and output.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Cpus => "cpus",
            Self::Memory => "memory",
            Self::Disk => "disk",
            Self::Disks => "disks",
            Self::Zone => "zone",
        }
    }
}

/// A string is not the name of a machine property.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a machine property")]
pub struct UnknownProperty(String);

impl FromStr for MachineProperty {
    type Err = UnknownProperty;

    fn from_str(text: &str) -> Result<Self, UnknownProperty> {
        let named = Self::ALL.into_iter().find(|property| property.as_str() == text);
        named.ok_or_else(|| UnknownProperty(text.to_owned()))
    }
}
