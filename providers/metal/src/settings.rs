//! The settings of a site and its hosts.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use castrum_model::settings::Settings;
use castrum_provider::settings::parse;
use castrum_provider::{Failure, InventoryHost};
use ipnet::Ipv4Net;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::bmc::{BmcSettings, Firmware};

/// The firmware of a large server can take several minutes to start.
const DEFAULT_TIMEOUT: Timeout = Timeout(Duration::from_mins(10));

/// A network of physical servers.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
#[schemars(extend("required" = ["interface"]))]
pub struct Site {
    /// This machine's network interface on the hosts' network. It must have an IPv4 address.
    #[schemars(pattern("^[A-Za-z0-9][A-Za-z0-9_.-]{0,14}$"))]
    pub interface: String,
    /// The IPv4 and IPv6 ranges from which operators reach the Kubernetes API and the other `admin` ports without SSH.
    pub admin: Vec<String>,
    /// `proxy` adds boot information beside the network's DHCP server. `server` is for a network without one, and needs
    /// a static address for each host.
    pub dhcp: DhcpMode,
    /// The port on which hosts and BMCs download boot files. By default, any free port.
    #[schemars(range(min = 1))]
    pub http_port: Option<u16>,
    /// The directory that records which cluster owns each host. Do not change it later.
    #[schemars(length(min = 1))]
    pub state_dir: PathBuf,
    /// A directory from `castrum image build --target metal`, whose kernel boots the imager. By default, Castrum builds
    /// Debian 13.
    #[schemars(length(min = 1))]
    pub imager: Option<PathBuf>,
    /// How long a host may take to reach the next boot stage, such as `90s` or `10m`.
    pub stage_timeout: Timeout,
    /// How long the installed system may take to answer on its SSH port.
    pub boot_timeout: Timeout,
}

impl Default for Site {
    fn default() -> Self {
        Self {
            interface: String::new(),
            admin: Vec::new(),
            dhcp: DhcpMode::Proxy,
            http_port: None,
            state_dir: "/var/lib/castrum/metal".into(),
            imager: None,
            stage_timeout: DEFAULT_TIMEOUT,
            boot_timeout: DEFAULT_TIMEOUT,
        }
    }
}

impl Site {
    pub fn parse(settings: &Settings) -> Result<Self, Failure> {
        parse("the site", settings)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum DhcpMode {
    Proxy,
    Server,
}

/// A physical server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Host {
    /// The host's name in the inventory. Not a setting.
    #[serde(default)]
    #[schemars(skip)]
    pub name: String,
    /// The server's baseboard management controller (BMC).
    pub bmc: BmcSettings,
    /// The MAC address of the port that the host boots from and uses as a node.
    pub boot_mac: Mac,
    /// How the host boots the imager. `virtual-media` needs Redfish.
    #[serde(default)]
    pub boot: BootMethod,
    /// The boot mode to request from the BMC. By default, the current mode with Redfish, and `uefi` with IPMI.
    pub firmware: Option<Firmware>,
    /// Hints that together match exactly one disk. By default, the only fixed disk.
    #[serde(default)]
    pub root_disk: DiskHints,
    /// The node's network configuration. By default, DHCP on `bootMac`.
    #[serde(default)]
    pub network: Network,
    /// Installs even if the host is running or its root disk holds data.
    #[serde(default)]
    pub overwrite_disk: bool,
    /// Erases the root disk when the node is removed or replaced.
    #[serde(default)]
    pub erase_on_destroy: bool,
}

impl Host {
    pub fn parse(host: &InventoryHost) -> Result<Self, Failure> {
        Ok(Self { name: host.name.clone(), ..parse(&format!("host `{}`", host.name), &host.settings)? })
    }

    /// Whether both entries describe one physical server. One of its two addresses may have changed.
    pub fn is_same_server(&self, other: &Self) -> bool {
        self.boot_mac == other.boot_mac || self.bmc.has_same_url(&other.bmc)
    }

    /// The MAC addresses of the ports that the node uses.
    pub fn macs(&self) -> &[Mac] {
        self.network.bond.as_ref().map_or(std::slice::from_ref(&self.boot_mac), |bond| &bond.macs)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum BootMethod {
    #[default]
    Pxe,
    VirtualMedia,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DiskHints {
    /// The serial number.
    #[schemars(length(min = 1))]
    pub serial: Option<String>,
    /// The World Wide Name, as `lsblk` prints it.
    #[schemars(length(min = 1))]
    pub wwn: Option<String>,
    /// The complete model name.
    #[schemars(length(min = 1))]
    pub model: Option<String>,
    /// The name in `/dev/disk/by-path`.
    #[schemars(length(min = 1))]
    pub path: Option<String>,
    /// The minimum size.
    #[serde(rename = "minSizeGiB")]
    #[schemars(range(min = 1))]
    pub min_size_gib: Option<u64>,
    /// True for a hard disk, false for an SSD.
    pub rotational: Option<bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Network {
    /// A static IPv4 address with its prefix length, such as `10.0.0.11/24`. By default, DHCP.
    pub address: Option<Address>,
    /// The default gateway for a static address.
    pub gateway: Option<Ipv4Addr>,
    /// The DNS servers.
    pub dns: Vec<IpAddr>,
    /// The VLAN ID for tagged traffic.
    #[schemars(range(min = 1, max = 4094))]
    pub vlan: Option<u16>,
    /// Combines several ports.
    pub bond: Option<Bond>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Bond {
    /// The bond's ports, including `bootMac`.
    #[schemars(length(min = 1), extend("uniqueItems" = true))]
    pub macs: Vec<Mac>,
    /// The Linux bonding mode.
    #[schemars(extend("enum" = ["802.3ad", "active-backup", "balance-alb", "balance-rr", "balance-tlb", "balance-xor"]))]
    pub mode: String,
}

/// A MAC address with colons. Castrum stores it in lower case.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema, derive_more::Display,
)]
#[schemars(extend("pattern" = "^([0-9A-Fa-f]{2}:){5}[0-9A-Fa-f]{2}$"))]
#[serde(try_from = "String")]
pub struct Mac(String);

impl Mac {
    pub fn is_multicast(&self) -> bool {
        u8::from_str_radix(&self.0[..2], 16).is_ok_and(|first| first & 1 == 1)
    }
}

impl FromStr for Mac {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_byte = |part: &str| part.len() == 2 && part.bytes().all(|digit| digit.is_ascii_hexdigit());
        let is_valid = text.len() == 17 && text.split(':').all(is_byte);
        is_valid.then(|| Self(text.to_ascii_lowercase())).ok_or("expected a MAC address")
    }
}

impl TryFrom<String> for Mac {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

/// An IPv4 address with its prefix length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
pub struct Address(pub Ipv4Net);

impl TryFrom<String> for Address {
    type Error = ipnet::AddrParseError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse().map(Self)
    }
}

impl From<Address> for String {
    fn from(address: Address) -> Self {
        address.0.to_string()
    }
}

/// A duration, written as `90s` or `10m`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, JsonSchema)]
#[schemars(extend("pattern" = "^[1-9][0-9]{0,3}[sm]$", "default" = DEFAULT_TIMEOUT.to_string()))]
#[serde(try_from = "String")]
pub struct Timeout(pub Duration);

impl TryFrom<String> for Timeout {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let seconds = |unit, factor| Some(u64::from(text.strip_suffix(unit)?.parse::<u16>().ok()?) * factor);
        let seconds = seconds('s', 1).or_else(|| seconds('m', 60));
        seconds.map(|seconds| Self(Duration::from_secs(seconds))).ok_or("expected a duration such as `10m`")
    }
}

impl fmt::Display for Timeout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.as_secs() {
            seconds if seconds % 60 == 0 => write!(f, "{}m", seconds / 60),
            seconds => write!(f, "{seconds}s"),
        }
    }
}

#[cfg(test)]
pub mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// A host with the required settings, and `extra`.
    pub fn inventory_host(name: &str, extra: &Value) -> InventoryHost {
        let bmc = json!({ "url": format!("ipmi://{name}"), "username": "admin", "password": "env:PASSWORD" });
        let mut settings: Settings =
            [("bmc".to_owned(), bmc), ("bootMac".to_owned(), json!("52:54:00:00:00:0A"))].into();
        settings.extend(extra.as_object().unwrap().clone());
        InventoryHost { name: name.to_owned(), settings }
    }

    pub fn host(extra: &Value) -> Host {
        Host::parse(&inventory_host("r1", extra)).unwrap()
    }
}
