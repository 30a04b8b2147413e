//! Explains the paths that nodes report as impaired. A node sees only that a peer is silent. Heartbeats travel outside the tunnel,
//! so they tell a dead peer from a blocked port.

use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;

use castrum_model::names::NodeName;
use castrum_model::wireguard::{MIN_MTU, OVERHEAD, PORT, PathCondition, PathReport, PeerList};
use schemars::JsonSchema;
use serde::Serialize;

use crate::desired::Desired;
use crate::observed::Observed;
use crate::plan::NodeList;

/// The most by which a running peer's last heartbeat precedes that of another node, in milliseconds. Nodes send one every 5 s.
const HEARTBEAT_LAG_MS: u64 = 12_000;

/// The state of the path from one node to `peer`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[schemars(rename = "PathDiagnosis")]
pub struct Diagnosis {
    pub peer: NodeName,
    /// The address to which the node sends the encrypted packets.
    pub endpoint: Option<Ipv4Addr>,
    #[serde(flatten)]
    pub cause: PathCause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(tag = "cause", rename_all = "kebab-case")]
pub enum PathCause {
    Untested,
    /// The peer sends no heartbeats either.
    DeadPeer,
    /// The peer's tunnel is stopped, or one of the two nodes has an outdated list.
    PeerNotConfigured,
    BlockedUdp,
    MtuTooLow,
    /// The path works with packets of `path_mtu` bytes, outside the tunnel.
    ReducedMtu {
        path_mtu: u32,
    },
    SlowForEtcd {
        round_trip_ms: u32,
    },
}

impl Diagnosis {
    pub(super) fn new(list: &PeerList, observed: &Observed, node: &NodeName, path: &PathReport) -> Self {
        let cause = match path.condition {
            PathCondition::Untested => PathCause::Untested,
            PathCondition::Silent => cause_of_silence(observed, node, &path.peer),
            PathCondition::DropsLargePackets => PathCause::MtuTooLow,
            PathCondition::LowMtu { mtu } => PathCause::ReducedMtu { path_mtu: mtu.saturating_add(OVERHEAD) },
            PathCondition::Slow { round_trip_ms } => PathCause::SlowForEtcd { round_trip_ms },
        };

        let ends = list.nodes.get(node).zip(list.nodes.get(&path.peer));
        let endpoint = ends.and_then(|(own, peer)| peer.endpoint_from(own.site.as_str()));
        Self { peer: path.peer.clone(), endpoint, cause }
    }

    /// Whether the network between two running nodes loses their traffic.
    pub fn is_broken(&self) -> bool {
        matches!(self.cause, PathCause::BlockedUdp | PathCause::MtuTooLow)
    }
}

fn cause_of_silence(observed: &Observed, node: &NodeName, peer: &NodeName) -> PathCause {
    let Some((own, other)) = observed.heartbeat(node).zip(observed.heartbeat(peer)) else {
        return PathCause::DeadPeer;
    };
    if own.at.since(other.at) > HEARTBEAT_LAG_MS {
        return PathCause::DeadPeer;
    }

    let [own, other] = [own, other].map(|last| last.status.wireguard.as_ref().map(|report| report.serial));
    if own == other { PathCause::BlockedUdp } else { PathCause::PeerNotConfigured }
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let peer = &self.peer;
        match self.cause {
            PathCause::Untested => write!(f, "{peer} has not answered through WireGuard yet"),
            PathCause::DeadPeer => {
                write!(f, "{peer} is down: it neither answers through WireGuard nor sends heartbeats")
            }
            PathCause::PeerNotConfigured => write!(
                f,
                "{peer} does not answer through WireGuard, because the tunnel is stopped or outdated on one of the two nodes; run \
                 `castrum apply`"
            ),
            PathCause::BlockedUdp => {
                let target = self.endpoint.map_or_default(|address| format!(" to {address}"));
                write!(f, "UDP to {peer} is blocked, although that node runs; allow {PORT}/udp{target}")
            }
            PathCause::MtuTooLow => write!(
                f,
                "the MTU of the path to {peer} is too low: small packets arrive, but WireGuard needs {} bytes",
                MIN_MTU + OVERHEAD
            ),
            PathCause::ReducedMtu { path_mtu } => {
                write!(
                    f,
                    "the path to {peer} has a low MTU, so WireGuard limits its packets to {path_mtu} bytes"
                )
            }
            PathCause::SlowForEtcd { round_trip_ms } => write!(
                f,
                "a round trip to {peer} takes {round_trip_ms} ms, which is too long for etcd; keep the masters closer together"
            ),
        }
    }
}

/// The impaired paths in the last status of `node`.
pub fn of_node(desired: &Desired, observed: &Observed, node: &NodeName) -> Vec<Diagnosis> {
    let report = observed.heartbeat(node).and_then(|heartbeat| heartbeat.status.wireguard.as_ref());
    let Some((list, report)) = desired.state.wireguard().zip(report) else { return Vec::new() };
    report.paths.iter().map(|path| Diagnosis::new(list, observed, node, path)).collect()
}

/// One line for each finding that is no fault of the reporting node. Nodes with the same finding share a line.
pub fn warnings(desired: &Desired, observed: &Observed) -> Vec<String> {
    let mut reporters: BTreeMap<String, Vec<&NodeName>> = BTreeMap::new();
    for node in desired.nodes.keys() {
        let is_running = observed.recent_heartbeat(node, &desired.limits, observed.taken_at).is_some();
        for path in of_node(desired, observed, node) {
            if is_running && !path.is_broken() && path.cause != PathCause::Untested {
                reporters.entry(path.to_string()).or_default().push(node);
            }
        }
    }

    reporters.into_iter().map(|(text, nodes)| format!("{}: {text}", NodeList::new(nodes))).collect()
}
