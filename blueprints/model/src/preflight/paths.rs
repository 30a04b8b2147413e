//! Measurements of the network paths between sites.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::names::{NodeName, SiteName};

/// The network path from a node to a node of another site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SitePath {
    /// The site of the node that measured the path.
    pub from: SiteName,
    /// The site of `peer`.
    pub to: SiteName,
    pub peer: NodeName,
    pub between_masters: bool,
    pub state: PathState,
}

/// The result of measuring a [`SitePath`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum PathState {
    /// The peer accepted or refused a TCP connection.
    Reachable {
        /// The shortest round-trip time, in microseconds.
        rtt_us: u64,
        /// `None` if the peer does not answer ICMP echo requests.
        mtu: Option<PathMtu>,
    },
    /// Holds the error of the last connection attempt.
    Unreachable(String),
}

/// The largest IP packets that can be sent to a peer without fragmentation, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PathMtu {
    /// The largest packet that reaches the peer.
    pub path: u32,
    /// The MTU of the outgoing interface.
    pub interface: u32,
    /// Whether larger packets are dropped without an ICMP "fragmentation needed" message (RFC 2923).
    pub is_black_hole: bool,
}

impl SitePath {
    pub fn rtt_us(&self) -> Option<u64> {
        match self.state {
            PathState::Reachable { rtt_us, .. } => Some(rtt_us),
            PathState::Unreachable(_) => None,
        }
    }

    pub fn mtu(&self) -> Option<PathMtu> {
        match self.state {
            PathState::Reachable { mtu, .. } => mtu,
            PathState::Unreachable(_) => None,
        }
    }
}
