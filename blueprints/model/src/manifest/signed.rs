//! Signed manifests, and the header fields that a master reads when it relays a manifest to its node.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Blob, Peer};
use crate::names::{ClusterId, ComponentName, Digest, NodeName, Role};

/// A manifest in transit: its exact bytes and the keyring's signature over them (Ed25519, RFC 8032).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedManifest {
    /// A copy of the manifest's node name, so that a relay need not parse the manifest.
    pub node: NodeName,
    /// A copy of the manifest's generation.
    pub generation: u64,
    /// A copy of [`Manifest::content`](super::Manifest::content).
    pub content: Digest,
    /// The manifest as JSON; the signature is over these bytes.
    pub manifest: String,
    /// The signature, in base64.
    pub signature: String,
}

impl SignedManifest {
    /// Parses the manifest's header and checks that it matches the unsigned copies in `self`. Does not verify
    /// the signature.
    pub fn header(&self) -> Result<ManifestHeader, HeaderError> {
        let header: ManifestHeader = serde_json::from_str(&self.manifest).map_err(HeaderError::Parse)?;
        let copies = [
            ("node", header.node == self.node),
            ("generation", header.generation == self.generation),
            ("content", header.content == self.content),
        ];
        match copies.into_iter().find(|(_, same)| !same) {
            Some((field, _)) => Err(HeaderError::Mismatch(field)),
            None => Ok(header),
        }
    }
}

/// The manifest fields that a master reads to relay a manifest. They are stable across Castrum versions; only the
/// target node parses the rest.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ManifestHeader {
    pub format_version: u32,
    pub cluster: ClusterId,
    pub node: NodeName,
    pub role: Role,
    pub generation: u64,
    pub content: Digest,
    /// The node agent binary that the node should run, which can parse the full manifest.
    pub agent: Blob,
    #[serde(default)]
    other_agents: Vec<Blob>,
    pub masters: Vec<Peer>,
    #[serde(default)]
    prefetch: BTreeMap<ComponentName, Blob>,
    components: Vec<ComponentHeader>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct ComponentHeader {
    bundle: Option<Blob>,
    restore: Option<RestoreHeader>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct RestoreHeader {
    snapshot: Blob,
}

impl ManifestHeader {
    /// The blobs that the node needs, including the node agent binary.
    pub fn blobs(&self) -> impl Iterator<Item = &Blob> {
        let needed = self.components.iter().flat_map(|component| {
            component.bundle.iter().chain(component.restore.as_ref().map(|restore| &restore.snapshot))
        });
        needed.chain([&self.agent]).chain(&self.other_agents).chain(self.prefetch.values())
    }

    /// The snapshots that the node restores data from.
    pub fn snapshots(&self) -> impl Iterator<Item = &Blob> {
        self.components.iter().filter_map(|component| Some(&component.restore.as_ref()?.snapshot))
    }
}

/// Why a manifest header is rejected.
#[derive(Debug, thiserror::Error)]
pub enum HeaderError {
    #[error("failed to parse the manifest header")]
    Parse(#[source] serde_json::Error),
    #[error("the manifest's `{0}` differs from the signed value")]
    Mismatch(&'static str),
}
