//! The words between agents, and between the installer and masters: HTTP/1.1 and JSON over mutual TLS.
//!
//! | call | who | answer |
//! |---|---|---|
//! | `POST /v1/join` [`JoinRequest`] | a node without a certificate yet | [`JoinAnswer`], held back up to 25 s until the installer decided |
//! | `GET /v1/blob/<digest>` | any node; without a certificate only the agent's own blob | the bytes |
//! | `GET /v1/holders/<digest>` | any node | `Vec<`[`Peer`](crate::manifest::Peer)`>`: some nodes that said they have the blob |
//! | `GET /v1/manifest/<node>?after=<generation>&wait=<seconds>` | that node, and the installer | [`SignedManifest`](crate::manifest::SignedManifest), held back up to 25 s; 204 if none is newer |
//! | `PUT /v1/status` [`NodeStatus`] | that node | 204 |
//! | `GET /v1/fact/<component>/<name>` | nodes of the fact's roles | the value as JSON |
//! | `GET /v1/nodes` | any node | `Vec<`[`Peer`](crate::manifest::Peer)`>`: the nodes that this master has heard within the last seconds |
//! | `POST /v1/probe` [`Probe`] | any node | [`Probed`]: which ports the other may try, and what was seen of its own; 503 before there is a manifest |
//! | `PUT /v1/availability/<component>/<node>` [`Availability`](crate::availability::Availability) | that node | 204 once it is set; 503 if it cannot be now |
//! | `GET /v1/watch?after=<cursor>` | installer | [`WatchAnswer`], held back up to 25 s until something is newer; at once for 0 |
//! | `PUT /v1/manifests` `Vec<SignedManifest>` | installer | [`PublishAnswer`] |
//! | `PUT /v1/joins` `Vec<JoinDecision>` | installer | 204 |
//! | `GET /v1/self` | installer | this node's own [`NodeStatus`] |
//! | `GET /v1/host-keys` | installer | this machine's SSH host keys, a set of `TYPE BASE64` |
//!
//! Who is who is told by the names in the certificate: `installer.castrum.internal`, `<node>.node.castrum.internal`,
//! `<role>.role.castrum.internal`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::names::{Digest, NodeName, Timestamp};
use crate::network::Port;
use crate::preflight::{Reached, Served};
use crate::status::NodeStatus;
pub use crate::trust::JoinRequest;

/// How long a held-back answer may take, in seconds.
pub const HOLD_SECONDS: u64 = 25;

/// What became of a [`JoinRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "decision", rename_all = "kebab-case")]
pub enum JoinAnswer {
    /// Nobody has decided yet; ask again.
    Pending,
    /// Here is the certificate.
    Admitted {
        /// The node's certificate in PEM.
        certificate: String,
    },
    /// It is not admitted.
    Refused {
        /// Why.
        reason: String,
    },
}

/// The installer's decision about one join request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinDecision {
    /// The node.
    pub node: NodeName,
    /// The digest of the CSR's DER bytes, so that the decision is for this request only.
    pub csr: Digest,
    /// The decision.
    pub answer: JoinAnswer,
}

/// What changed since a cursor, as one master knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchAnswer {
    /// Pass this as `after` the next time.
    pub cursor: u64,
    /// The newest status of each node that changed.
    pub statuses: Vec<HeardStatus>,
    /// Join requests that wait for a decision.
    pub joins: Vec<JoinRequest>,
    /// The newest manifest held for each node: generation and content.
    pub published: BTreeMap<NodeName, Published>,
}

/// A status and how old it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeardStatus {
    /// How long ago the master received the node's last word, in milliseconds.
    pub age_ms: u64,
    /// What the node said.
    pub status: NodeStatus,
}

/// The manifest that a master holds for a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Published {
    /// Its generation.
    pub generation: u64,
    /// Its content.
    pub content: Digest,
}

/// What a master did with manifests put to it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishAnswer {
    /// Manifests that were refused, with the reason.
    pub refused: BTreeMap<NodeName, String>,
}

/// A node asks another to try its ports, and to open its own for a moment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// What the asker's components will listen on, and its agent listens on for the moment.
    pub serves: Vec<Served>,
    /// The size of packets that must pass, in bytes; 0: any will do.
    pub mtu: u32,
}

/// The answer to a [`Probe`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probed {
    /// What time it is there, as the question came in.
    pub at: Timestamp,
    /// The ports there that the asker must reach, and whether the agent there listens on each for the moment: if not, its
    /// component has it, or will have it at once.
    pub serves: Vec<(Port, bool)>,
    /// What became of trying those of the asker's that must be reached from there.
    pub seen: Vec<(Port, Reached)>,
    /// Whether packets of full size from there to the asker arrived; `None` if nothing could tell.
    pub full: Option<bool>,
}

/// The error body of every answer that is not 2xx.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WireError {
    /// What failed, in one line.
    pub error: String,
}
