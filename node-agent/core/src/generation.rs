//! Orders manifests by generation. Nodes and relays accept only a newer manifest, whichever peer offers it.

use std::cmp::Ordering;
use std::fmt::Debug;
use std::sync::Arc;

use castrum_model::manifest::{Manifest, SignedManifest};
use castrum_model::wire::ManifestVersion;

/// A manifest in the form in which it is delivered and stored: signed on a real node, plain in the simulator.
pub trait Envelope: Debug + Clone + PartialEq {
    /// The generation and content digest, which are known even if the manifest cannot be parsed.
    fn version(&self) -> ManifestVersion;

    /// The manifest, without any signature check; `None` if it cannot be parsed.
    fn contents(&self) -> Option<Arc<Manifest>>;
}

impl Envelope for SignedManifest {
    fn version(&self) -> ManifestVersion {
        ManifestVersion { generation: self.generation, content: self.content.clone() }
    }

    fn contents(&self) -> Option<Arc<Manifest>> {
        serde_json::from_str(&self.manifest).ok().map(Arc::new)
    }
}

impl Envelope for Arc<Manifest> {
    fn version(&self) -> ManifestVersion {
        ManifestVersion { generation: self.generation, content: self.content.clone() }
    }

    fn contents(&self) -> Option<Arc<Manifest>> {
        Some(Arc::clone(self))
    }
}

/// How an offered manifest compares to the stored one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Offer {
    Newer,
    Same,
    Older,
    /// The generation is the same, but the content differs.
    OtherContent,
}

/// Compares an offered manifest to the stored one.
pub fn compare_offer(stored: &ManifestVersion, offered: &ManifestVersion) -> Offer {
    match offered.generation.cmp(&stored.generation) {
        Ordering::Less => Offer::Older,
        Ordering::Equal if offered.content == stored.content => Offer::Same,
        Ordering::Equal => Offer::OtherContent,
        Ordering::Greater => Offer::Newer,
    }
}
