//! The typed settings of a site and its hosts. [`crate::validate`] has their schemas.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use castrum_model::settings::Settings;
use castrum_provider::{Failure, FailureClass, InventoryHost};
use ipnet::Ipv4Net;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::bmc::{BmcSettings, Firmware};

pub const DEFAULT_STATE_DIR: &str = "/var/lib/castrum/metal";
/// The firmware of a large server can take several minutes to start.
pub const DEFAULT_TIMEOUT: Timeout = Timeout(Duration::from_mins(10));

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Site {
    pub interface: String,
    pub dhcp: DhcpMode,
    /// 0 picks a free port.
    pub http_port: u16,
    pub state_dir: PathBuf,
    pub imager: Option<PathBuf>,
    pub stage_timeout: Timeout,
    pub boot_timeout: Timeout,
}

impl Default for Site {
    fn default() -> Self {
        Self {
            interface: String::new(),
            dhcp: DhcpMode::Proxy,
            http_port: 0,
            state_dir: DEFAULT_STATE_DIR.into(),
            imager: None,
            stage_timeout: DEFAULT_TIMEOUT,
            boot_timeout: DEFAULT_TIMEOUT,
        }
    }
}

impl Site {
    pub fn parse(settings: &Settings) -> Result<Self, Failure> {
        parse(settings, "the site")
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DhcpMode {
    Proxy,
    Server,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Host {
    /// The host's name in the inventory. Not a setting.
    #[serde(default)]
    pub name: String,
    pub bmc: BmcSettings,
    pub boot_mac: Mac,
    #[serde(default)]
    pub boot: BootMethod,
    pub firmware: Option<Firmware>,
    #[serde(default)]
    pub root_disk: DiskHints,
    #[serde(default)]
    pub network: Network,
    #[serde(default)]
    pub overwrite_disk: bool,
    #[serde(default)]
    pub erase_on_destroy: bool,
}

impl Host {
    pub fn parse(host: &InventoryHost) -> Result<Self, Failure> {
        Ok(Self { name: host.name.clone(), ..parse(&host.settings, &format!("host `{}`", host.name))? })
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

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BootMethod {
    #[default]
    Pxe,
    VirtualMedia,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskHints {
    pub serial: Option<String>,
    pub wwn: Option<String>,
    pub model: Option<String>,
    pub path: Option<String>,
    #[serde(rename = "minSizeGiB")]
    pub min_size_gib: Option<u64>,
    pub rotational: Option<bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Network {
    /// `None` uses DHCP.
    pub address: Option<Address>,
    pub gateway: Option<Ipv4Addr>,
    pub dns: Vec<IpAddr>,
    pub vlan: Option<u16>,
    pub bond: Option<Bond>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Bond {
    pub macs: Vec<Mac>,
    pub mode: String,
}

/// A MAC address, in lower case with colons.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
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

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// An IPv4 address with its prefix length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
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

fn parse<T: DeserializeOwned>(settings: &Settings, owner: &str) -> Result<T, Failure> {
    // The cause is omitted, because it can quote a password that was written in the wrong place.
    serde_json::from_value(json!(settings)).map_err(|_| {
        Failure::new(FailureClass::Invalid, format!("the settings of {owner} are invalid"))
            .with_hint("run `castrum validate` for the details")
    })
}

#[cfg(test)]
pub mod tests {
    use serde_json::Value;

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
