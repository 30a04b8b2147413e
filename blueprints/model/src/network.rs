//! Ports and IPv4 ranges.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use ipnet::{IpNet, Ipv4Net, Ipv4Subnets};

/// The port of the node agent's own API (mutual TLS).
pub const AGENT_PORT: u16 = 7443;

/// A port number (1 to 65535) with its protocol. Displayed as `8080/tcp`.
#[derive(derive_more::Display)]
#[display("{number}/{}", protocol.as_str())]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct Port {
    pub number: u16,
    pub protocol: Protocol,
}

/// An inclusive range of ports with their protocol. Displayed as `30000-32767/tcp`, or as `8080/tcp`.
#[derive(derive_more::Display)]
#[display("{}/{}", self.numbers(), protocol.as_str())]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct PortRange {
    pub protocol: Protocol,
    pub first: u16,
    pub last: u16,
}

impl PortRange {
    /// The range without its protocol: `30000-32767`, or `8080`.
    pub fn numbers(self) -> String {
        if self.first == self.last { self.first.to_string() } else { format!("{}-{}", self.first, self.last) }
    }
}

impl From<Port> for PortRange {
    fn from(Port { number, protocol }: Port) -> Self {
        Self { protocol, first: number, last: number }
    }
}

/// A transport protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

impl Protocol {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }
}

/// Special-purpose ranges (RFC 6890) that no node or container network may use. `castrum plan` takes the placeholder
/// addresses of machines that do not exist yet from the benchmarking range.
const RESERVED: [(Ipv4Net, &str); 5] = [
    (Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 8), "unspecified"),
    (Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8), "loopback"),
    (Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16), "link-local"),
    (Ipv4Net::new_assert(Ipv4Addr::new(198, 18, 0, 0), 15), "benchmarking"),
    (Ipv4Net::new_assert(Ipv4Addr::new(224, 0, 0, 0), 3), "multicast"),
];

/// Parses `ADDRESS/PREFIX`. The address may have host bits set.
pub fn parse_cidr(text: &str) -> Option<Ipv4Net> {
    // `ipnet` accepts leading zeros, which other programs reject or read as octal.
    text.parse().ok().filter(|range: &Ipv4Net| range.to_string() == text)
}

/// The error message for a `range` that overlaps a reserved range; `None` if there is no overlap.
pub fn reserved(range: Ipv4Net) -> Option<String> {
    let (other, purpose) = RESERVED.into_iter().find(|(other, _)| overlap(range, *other))?;
    Some(format!("{range} overlaps the reserved {purpose} range {other}"))
}

pub fn overlap(one: Ipv4Net, other: Ipv4Net) -> bool {
    one.contains(&other) || other.contains(&one)
}

/// The value of a stack setting that is declared with `containerRange: true`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerRange {
    pub component: String,
    pub setting: String,
    pub range: Ipv4Net,
    /// Whether the value is the stack's default, and so does not appear in the blueprint.
    pub is_default: bool,
}

impl ContainerRange {
    pub fn contains(&self, address: IpAddr) -> bool {
        matches!(address.to_canonical(), IpAddr::V4(address) if self.range.contains(&address))
    }

    /// A hint that tells the user how to fix an overlap between this range and a node address.
    pub fn hint(&self) -> String {
        format!("set `{}` to a range that your networks do not use", self.keys().join("."))
    }

    /// The path of the setting in a blueprint.
    pub fn keys(&self) -> Vec<String> {
        ["stack", "settings", &self.component, &self.setting].map(str::to_owned).into()
    }
}

impl fmt::Display for ContainerRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let origin = if self.is_default { "the default of " } else { "" };
        write!(f, "the container range {} ({origin}`{}`)", self.range.trunc(), self.keys().join("."))
    }
}
