//! The entries of a group's `openPorts`.

use std::fmt;

use castrum_model::network::{Port, parse_cidr};
use serde::{Deserialize, Serialize};

use crate::document::formats::port;

/// A port and the clients that may reach it. Displayed as `8080/tcp`, or as `9100/tcp from cluster`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OpenPort {
    #[serde(flatten)]
    pub port: Port,
    #[serde(default)]
    pub from: PortSource,
}

/// The clients that may reach a port.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PortSource {
    /// Any address. Only these ports are forwarded by a cloud's load balancer.
    #[default]
    Anywhere,
    /// The ranges in the site's `admin` setting.
    Admin,
    /// The nodes of all sites.
    Cluster,
    Masters,
    /// An IPv4 range without host bits.
    Cidr(String),
}

impl PortSource {
    pub fn as_str(&self) -> &str {
        match self {
            Self::Anywhere => "anywhere",
            Self::Admin => "admin",
            Self::Cluster => "cluster",
            Self::Masters => "masters",
            Self::Cidr(range) => range,
        }
    }
}

impl OpenPort {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (number, source) = text.split_once(" from ").unwrap_or((text, "anywhere"));
        let from = match source {
            "anywhere" | "0.0.0.0/0" => PortSource::Anywhere,
            "admin" => PortSource::Admin,
            "cluster" => PortSource::Cluster,
            "masters" => PortSource::Masters,
            range => PortSource::Cidr(parse_cidr(range)?.trunc().to_string()),
        };
        Some(Self { port: port(number)?, from })
    }

    /// Whether any address may reach the port.
    pub fn is_public(&self) -> bool {
        self.from == PortSource::Anywhere
    }
}

impl From<Port> for OpenPort {
    fn from(port: Port) -> Self {
        Self { port, from: PortSource::Anywhere }
    }
}

impl fmt::Display for OpenPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_public() {
            self.port.fmt(f)
        } else {
            write!(f, "{} from {}", self.port, self.from.as_str())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_is_normalized_and_a_mistyped_one_is_refused() {
        for (text, expected) in [
            ("53/udp from cluster", Some("53/udp from cluster")),
            ("80/tcp from 10.1.2.3/16", Some("80/tcp from 10.1.0.0/16")),
            ("80/tcp from 0.0.0.0/0", Some("80/tcp")),
            ("80/tcp from clutser", None),
            ("80/tcp from 10.1.2.3", None),
            ("80/tcp from", None),
        ] {
            assert_eq!(OpenPort::parse(text).map(|open| open.to_string()).as_deref(), expected);
        }
    }
}
