//! A manifest as it travels, and the little that those who hand it on read of it.

use serde::{Deserialize, Serialize};

use super::{Blob, Peer};
use crate::names::{ClusterId, Digest, NodeName, Role};

/// A manifest as it travels: its exact bytes and the keyring's signature over them (Ed25519, RFC 8032).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedManifest {
    /// The node, repeated outside so that a relay need not read the inside.
    pub node: NodeName,
    /// The generation, repeated likewise.
    pub generation: u64,
    /// [`Manifest::content`], repeated likewise.
    pub content: Digest,
    /// The manifest as JSON; the signature is over these bytes.
    pub manifest: String,
    /// The signature, in base64.
    pub signature: String,
}

impl SignedManifest {
    /// The head of what was signed, if that is what is said outside. Whether it was signed is not looked at.
    pub fn head(&self) -> Result<ManifestHead, HeadError> {
        let head: ManifestHead = serde_json::from_str(&self.manifest).map_err(HeadError::Form)?;
        let outside = [
            ("node", head.node == self.node),
            ("generation", head.generation == self.generation),
            ("content", head.content == self.content),
        ];
        match outside.into_iter().find(|(_, same)| !same) {
            Some((what, _)) => Err(HeadError::Outside(what)),
            None => Ok(head),
        }
    }
}

/// What a relay understands of a manifest, whichever version of Castrum wrote it; all else is the node's business.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ManifestHead {
    /// The version of the form of all else.
    pub format_version: u32,
    /// The cluster.
    pub cluster: ClusterId,
    /// The node that it is for.
    pub node: NodeName,
    /// What that node is for.
    pub role: Role,
    /// Its number.
    pub generation: u64,
    /// The digest of all but the generation.
    pub content: Digest,
    /// The agent that the node shall run, and that understands all else.
    pub agent: Blob,
    /// The masters.
    pub masters: Vec<Peer>,
    components: Vec<ComponentHead>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct ComponentHead {
    #[serde(default)]
    bundle: Option<Blob>,
    #[serde(default)]
    restore: Option<RestoreHead>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct RestoreHead {
    snapshot: Blob,
}

impl ManifestHead {
    /// The blobs that the node needs, its agent among them.
    pub fn blobs(&self) -> impl Iterator<Item = &Blob> {
        let needed = self.components.iter().flat_map(|component| {
            component.bundle.iter().chain(component.restore.as_ref().map(|restore| &restore.snapshot))
        });
        needed.chain([&self.agent])
    }

    /// Those of them that data is to be restored from.
    pub fn snapshots(&self) -> impl Iterator<Item = &Blob> {
        self.components.iter().filter_map(|component| Some(&component.restore.as_ref()?.snapshot))
    }
}

/// Why the head of a manifest is not taken.
#[derive(Debug, thiserror::Error)]
pub enum HeadError {
    /// The signed bytes are not a manifest.
    #[error("understand the head of the manifest")]
    Form(#[source] serde_json::Error),
    /// What is said outside is not what was signed inside.
    #[error("its {0} is not what was signed")]
    Outside(&'static str),
}
