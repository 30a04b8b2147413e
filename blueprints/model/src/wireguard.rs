//! The encrypted network between the nodes: the list of peers that the masters serve, and each node's report.
//!
//! A node reports only its public key. The CLI decides which addresses belong to that key, and signs the list into the masters'
//! manifests. `docs/design/network.md` has the reasons.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::manifest::Peer;
use crate::names::{Digest, NodeName, SiteName, text_type};

/// The component that runs the tunnel.
pub const COMPONENT: &str = "wireguard";
/// The UDP port of the tunnel on every node.
pub const PORT: u16 = 51820;
/// The file from which the node agent copies the [`Report`] into the node's status.
pub const REPORT_FILE: &str = "/run/castrum-wireguard/report.json";
/// The bytes that WireGuard adds to a packet: 20 for IPv4, 8 for UDP, and 32 for its own header and tag.
pub const OVERHEAD: u32 = 60;
/// The smallest MTU inside the tunnel, in bytes.
pub const MIN_MTU: u32 = 1280;
/// The largest TCP segment of the ports outside the tunnel, in bytes. It fits every path on which the tunnel works, also without ICMP.
pub const UNDERLAY_SEGMENT: u32 = MIN_MTU + OVERHEAD - 40;

/// A Curve25519 public key in base64, as `wg pubkey` prints it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, derive_more::Display)]
#[serde(try_from = "String", into = "String")]
pub struct PublicKey(String);

text_type!(PublicKey);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a WireGuard key must be 32 bytes in base64")]
pub struct InvalidKey;

impl FromStr for PublicKey {
    type Err = InvalidKey;

    /// Accepts only the canonical form, so that equal keys have equal texts. One key that `wg` refuses would fail all peers.
    fn from_str(text: &str) -> Result<Self, InvalidKey> {
        let is_digit = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/".contains(byte);
        match text.as_bytes() {
            [digits @ .., last, b'='] if digits.len() == 42 && digits.iter().all(is_digit) => {
                // The last digit has two unused bits, which must be 0.
                b"AEIMQUYcgkosw048".contains(last).then(|| Self(text.to_owned())).ok_or(InvalidKey)
            }
            _ => Err(InvalidKey),
        }
    }
}

/// All nodes of the tunnel.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PeerList {
    /// Grows with every change. Nodes ignore an older list, such as that of a master that was off during an `apply`.
    pub serial: u64,
    /// Whether the nodes send their traffic through the tunnel. Until then, they only test it.
    pub is_active: bool,
    pub nodes: BTreeMap<NodeName, ListedNode>,
}

/// One entry of a [`PeerList`].
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ListedNode {
    pub site: SiteName,
    /// The node's address in the cluster. The nodes of its site also send the encrypted packets there.
    pub address: Ipv4Addr,
    /// The address at which the nodes of other sites reach a master. `None` for an agent, which may be behind any NAT.
    pub endpoint: Option<Ipv4Addr>,
    /// `None` until the node has reported a key. No traffic flows to it meanwhile.
    pub key: Option<PublicKey>,
}

impl ListedNode {
    pub fn is_master(&self) -> bool {
        self.endpoint.is_some()
    }

    /// Where a node of `site` sends packets for this node, outside the tunnel. `None` for an agent of another site.
    pub fn endpoint_from(&self, site: &str) -> Option<Ipv4Addr> {
        if self.site.as_str() == site { Some(self.address) } else { self.endpoint }
    }

    /// This master, called `name`, as the node agents of `site` reach it.
    pub fn peer_from(&self, site: &str, name: &NodeName) -> Peer {
        let address = IpAddr::V4(self.endpoint_from(site).unwrap_or(self.address));
        Peer { name: name.clone(), address, is_remote: self.site.as_str() != site }
    }
}

/// The state of the tunnel on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "WireGuardReport")]
pub struct Report {
    /// The key that the list should have for this node. During a rotation, the node uses its previous key until then.
    pub public_key: PublicKey,
    /// The serial of the list in effect; 0 if there is none.
    pub serial: u64,
    /// The tested paths that are not in order. A node tests the masters and a few nodes of its site.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<PathReport>,
}

impl Report {
    /// The report of a working tunnel on a node that exists only in a preview or a simulation. Its key follows from the name.
    pub fn assumed(node: &NodeName, serial: u64) -> Self {
        let public_key = PublicKey(format!("{}A=", &Digest::of(node.as_str().as_bytes()).as_str()[..42]));
        Self { public_key, serial, paths: Vec::new() }
    }
}

/// One finding about the path to a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PathReport {
    pub peer: NodeName,
    #[serde(flatten)]
    pub condition: PathCondition,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "condition", rename_all = "kebab-case")]
pub enum PathCondition {
    /// The first probes have had no answer yet.
    Untested,
    /// No probe is answered.
    Silent,
    /// Small probes are answered, but not those of [`MIN_MTU`].
    DropsLargePackets,
    /// The tunnel works with a lower MTU than the node's interface would allow. `mtu` is in bytes, inside the tunnel.
    LowMtu { mtu: u32 },
    /// The round trip between two masters is too long for etcd.
    Slow { round_trip_ms: u32 },
}

impl PathCondition {
    /// Whether the path is known to carry all traffic.
    pub fn is_usable(self) -> bool {
        matches!(self, Self::LowMtu { .. } | Self::Slow { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_keys_are_accepted() {
        let key = "xTIBA5rboUvnH4htodjb6e697QjLERt1NAB4mZqp8Dg=";
        assert_eq!(key.parse::<PublicKey>().unwrap().to_string(), key);

        let same_bytes = key.replace("Dg=", "Dh=");
        for text in [&same_bytes, &key[1..], &key.replace('x', " "), ""] {
            assert_eq!(text.parse::<PublicKey>(), Err(InvalidKey), "{text}");
        }

        let placeholder = Report::assumed(&"agents-1".parse().unwrap(), 0).public_key;
        assert_eq!(placeholder.to_string().parse(), Ok(placeholder));
    }
}
