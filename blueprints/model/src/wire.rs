//! The node agent's API, used between nodes and by the CLI: HTTP/1.1 and JSON over mutual TLS.
//!
//! | request | caller | response |
//! |---|---|---|
//! | `POST /v1/join` [`JoinRequest`] | a node without a certificate | [`JoinResponse`]; waits up to 25 s for the CLI's decision |
//! | `GET /v1/blob/<digest>` | any node; without a certificate, only for the agent binary | the bytes; with `?follow=true`, also while the server is still downloading them |
//! | `PUT /v1/upstream/<digest>/<node>` `null` | that node | the [`Peer`](crate::manifest::Peer) to download the blob from, or `null` for the masters |
//! | `GET /v1/holders/<digest>` | any node | `Vec<`[`Peer`](crate::manifest::Peer)`>`: some nodes that reported having the blob |
//! | `GET /v1/manifest/<node>?after=<generation>&wait=<seconds>` | that node, or the CLI | [`SignedManifest`]; waits up to 25 s; 204 if none is newer |
//! | `PUT /v1/status?remote=<bool>` [`NodeStatus`] | that node | 204; the source address of a remote node is given to no other |
//! | `GET /v1/nodes` | any node | `Vec<`[`Peer`](crate::manifest::Peer)`>`: the nodes with a recent heartbeat on this master |
//! | `POST /v1/probe` [`ProbeRequest`] | any node | [`ProbeResponse`]; 503 before the first manifest |
//! | `PUT /v1/availability/<component>/<node>` [`Availability`](crate::availability::Availability) | that node | [`RemainingWorkloads`](crate::availability::RemainingWorkloads) once set; 503 if it cannot be set now |
//! | `POST /v1/certificates` [`RenewalRequest`] | any node | its renewed [`Certificates`]; 409 if the clocks disagree |
//! | `GET /v1/revocations?known=<digest>` | any node | the digests of the revoked keys; none if their set has that digest |
//! | `PUT /v1/revocations` `Vec<Digest>` | the CLI | 204; a caller with one of these keys gets 403 from then on |
//! | `GET /v1/watch?after=<cursor>` | the CLI | [`WatchResponse`]; waits up to 25 s for a change, except for cursor 0 |
//! | `PUT /v1/manifests` `Vec<SignedManifest>` | the CLI | [`PublishResponse`] |
//! | `PUT /v1/joins` `Vec<JoinDecision>` | the CLI | 204 |
//! | `PUT /v1/state` [`StateCopy`] | the CLI | 204, also if the master keeps a copy with the same or a higher serial |
//! | `GET /v1/state?known=<digest>` | the CLI | the [`StateCopy`]; `null` if there is none, or if its text has that digest |
//! | `GET /v1/self` | the CLI | this node's own [`NodeStatus`] |
//! | `GET /v1/host-keys` | the CLI | this machine's SSH host keys, a set of `TYPE BASE64` |
//!
//! Callers are identified by the DNS names in their certificates: `installer.castrum.internal`,
//! `<node>.node.castrum.internal` and `<role>.role.castrum.internal`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::manifest::SignedManifest;
use crate::names::{ComponentName, Digest, NodeName, Timestamp};
use crate::network::Port;
use crate::preflight::{Reachability, ServedPort};
use crate::status::NodeStatus;
pub use crate::trust::JoinRequest;

pub const LONG_POLL_SECONDS: u64 = 25;

/// The file in which a master keeps its [`StateCopy`], as one line of JSON.
pub const STATE_COPY_FILE: &str = "/var/lib/castrum/cluster-state.json";

/// A copy of the CLI's state file, from which the CLI detects stale state and recovers lost state. Nodes do not interpret it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateCopy {
    /// Grows with every change of the state.
    pub serial: u64,
    pub text: String,
}

impl StateCopy {
    pub fn digest(&self) -> Digest {
        Digest::of(self.text.as_bytes())
    }
}

/// A component's certificates in PEM, by their names in the manifest.
pub type Certificates = BTreeMap<String, String>;

/// Asks a master to renew the certificates of one component. Without any, the master only compares the clocks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewalRequest {
    /// The caller's clock.
    pub at: Timestamp,
    pub component: ComponentName,
    /// The current certificates, which may have expired.
    pub certificates: Certificates,
    /// The caller's manifest, which a new master may never have received. A master that has a newer one uses that.
    pub manifest: Option<SignedManifest>,
}

/// The response to a [`JoinRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "decision", rename_all = "kebab-case")]
pub enum JoinResponse {
    /// The CLI has not decided yet. The node should retry.
    Pending,
    Approved {
        /// The node's certificate in PEM.
        certificate: String,
    },
    Refused {
        reason: String,
    },
}

/// The CLI's decision on one join request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinDecision {
    pub node: NodeName,
    /// The digest of the CSR's DER bytes, so that the decision is for this request only.
    pub csr: Digest,
    pub response: JoinResponse,
}

/// The changes on one master since a cursor.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchResponse {
    /// The value for the `after` parameter of the next watch request.
    pub cursor: u64,
    /// The newest status of each node that changed.
    pub statuses: Vec<ReceivedStatus>,
    /// Join requests that wait for a decision.
    pub joins: Vec<JoinRequest>,
    /// The version of the newest manifest that the master stores for each node.
    pub published: BTreeMap<NodeName, ManifestVersion>,
}

/// A node's latest status and its age.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReceivedStatus {
    /// Milliseconds since the master received the node's last heartbeat.
    pub age_ms: u64,
    pub status: NodeStatus,
}

/// Parses a status that a master will relay unchanged.
///
/// A [`WatchResponse`] nests the status three levels deep, so it is parsed at that depth here. Otherwise one node could send
/// a status that makes the whole response exceed the parser's depth limit.
pub fn parse_relayed_status(json: &[u8]) -> serde_json::Result<NodeStatus> {
    let nested = [b"[[[", json, b"]]]"].concat();
    serde_json::from_slice(&nested).map(|[[[status]]]: [[[NodeStatus; 1]; 1]; 1]| status)
}

/// Identifies one version of a node's manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestVersion {
    pub generation: u64,
    pub content: Digest,
}

/// A master's response to published manifests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishResponse {
    /// Manifests that were refused, with the reason.
    pub refused: BTreeMap<NodeName, String>,
}

/// Asks a peer to probe the caller's ports, and to open its own ports briefly so that the caller can probe
/// them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeRequest {
    /// The ports that the caller's components will use. Its node agent listens on them during the probe.
    pub ports: Vec<ServedPort>,
    /// The packet size in bytes that must pass; 0 for no requirement.
    pub mtu: u32,
}

/// The response to a [`ProbeRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeResponse {
    /// The responder's time when the request arrived.
    pub at: Timestamp,
    /// The responder's ports that the caller must reach. The flag is `true` if the responder's node agent is
    /// listening on the port for the probe, and `false` if the component uses it or is about to.
    pub ports: Vec<(Port, bool)>,
    /// The results of probing the caller's ports from the responder.
    pub results: Vec<(Port, Reachability)>,
    /// Whether full-size packets from the responder reached the caller; `None` if that could not be tested.
    pub mtu_ok: Option<bool>,
}

/// The body of every response that is not 2xx.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireError {
    pub error: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::names::ClusterId;

    #[test]
    fn status_is_accepted_only_if_the_watch_response_can_be_parsed() {
        let cluster = ClusterId::from_bytes([7; 6]);
        let node = "agents-1".parse().unwrap();
        let status = NodeStatus::initial(cluster, node, "1".to_owned(), "boot".to_owned(), Timestamp(0));
        let fields = serde_json::to_string(&status).unwrap().split_off(1);
        let accepted = (120..130).filter(|&depth| {
            let nested = "[".repeat(depth) + &"]".repeat(depth);
            let reason = format!(r#"{{"kind":"os-update","error":"","unknown":{nested}}}"#);
            let json = format!(
                r#"{{"rolled_back":{{"generation":1,"components":{{}},"at":0,"reason":{reason}}},{fields}"#
            );
            let response = format!(
                r#"{{"cursor":1,"statuses":[{{"age_ms":0,"status":{json}}}],"joins":[],"published":{{}}}}"#
            );
            let is_accepted = parse_relayed_status(json.as_bytes()).is_ok();
            assert_eq!(is_accepted, serde_json::from_str::<WatchResponse>(&response).is_ok(), "{depth}");
            is_accepted
        });
        assert!((1..10).contains(&accepted.count()), "the depths must include the limit");
    }
}
