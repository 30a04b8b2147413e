//! Stores the newest manifest of each node on disk, with an index in memory.
//!
//! Writes are not flushed. A file damaged by a power loss fails its signature check at the next start and is
//! skipped. The CLI then sees that this master is missing the manifest, and the node itself rejects older
//! generations.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use castrum_agent_core::{Envelope as _, Offer, compare_offer};
use castrum_model::manifest::{Blob, ManifestHeader, SignedManifest};
use castrum_model::names::{Digest, NodeName};
use castrum_model::wire::ManifestVersion;
use tracing::warn;

use crate::error::chain;
use crate::host::files::{FileError, is_temporary, write_unsynced};
use crate::identity::{Identity, ManifestError};

/// Why the relay rejected a manifest.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PublishError {
    #[error("failed to verify the manifest")]
    Unverified(#[source] ManifestError),
    #[error("generation {offered} is older than the stored generation {stored}")]
    Older { stored: u64, offered: u64 },
    #[error("generation {0} is already stored with other content")]
    OtherContent(u64),
    #[error("failed to store the manifest")]
    Store(#[source] FileError),
}

#[derive(Debug)]
pub(super) struct Manifests {
    dir: PathBuf,
    stored: BTreeMap<NodeName, IndexEntry>,
    /// Backup snapshots that a replaced manifest referenced, each with the time of that replacement.
    released_snapshots: BTreeMap<Digest, Instant>,
}

#[derive(Debug)]
struct IndexEntry {
    published: ManifestVersion,
    /// The bundles and the agent binaries.
    software: Vec<Blob>,
    snapshots: BTreeSet<Digest>,
}

impl Manifests {
    pub(super) fn open(identity: &Identity) -> io::Result<Self> {
        let dir = identity.paths().manifests();
        fs::create_dir_all(&dir)?;
        let mut this = Self { dir, stored: BTreeMap::new(), released_snapshots: BTreeMap::new() };
        for entry in fs::read_dir(&this.dir)?.flatten() {
            match load(identity, &entry.path()) {
                Ok(Some((signed, head))) => this.index(&signed, &head),
                Ok(None) => {}
                Err(reason) => {
                    warn!(file = %entry.path().display(), reason, "skipped an invalid relayed manifest");
                }
            }
        }
        Ok(this)
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = &NodeName> {
        self.stored.keys()
    }

    pub(super) fn published(&self, node: &NodeName) -> Option<&ManifestVersion> {
        self.stored.get(node).map(|stored| &stored.published)
    }

    pub(super) fn generation(&self, node: &NodeName) -> u64 {
        self.published(node).map_or(0, |stored| stored.generation)
    }

    pub(super) fn blobs(&self) -> BTreeSet<Digest> {
        let snapshots = self.stored.values().flat_map(|stored| &stored.snapshots).cloned();
        self.software().into_iter().map(|blob| blob.digest).chain(snapshots).collect()
    }

    /// The bundles and agent binaries of all manifests.
    pub(super) fn software(&self) -> BTreeSet<Blob> {
        self.stored.values().flat_map(|stored| &stored.software).cloned().collect()
    }

    /// Whether the node's manifest references the blob as a bundle or as the agent binary.
    pub(super) fn needs_software(&self, node: &NodeName, digest: &Digest) -> bool {
        self.stored.get(node).is_some_and(|stored| stored.software.iter().any(|blob| blob.digest == *digest))
    }

    pub(super) fn take_unused_snapshots(&mut self, unreferenced_for: Duration) -> BTreeSet<Digest> {
        if self.released_snapshots.is_empty() {
            return BTreeSet::new();
        }
        let referenced = self.blobs();
        self.released_snapshots.retain(|snapshot, _| !referenced.contains(snapshot));
        let unused = self.released_snapshots.extract_if(.., |_, since| since.elapsed() >= unreferenced_for);
        unused.map(|(snapshot, _)| snapshot).collect()
    }

    /// The nodes that restore from this blob, or `None` if the blob is not a known snapshot.
    pub(super) fn snapshot_readers(&self, digest: &Digest) -> Option<Vec<NodeName>> {
        let readers = self.stored.iter().filter(|(_, stored)| stored.snapshots.contains(digest));
        let readers: Vec<NodeName> = readers.map(|(node, _)| node.clone()).collect();
        (!readers.is_empty() || self.released_snapshots.contains_key(digest)).then_some(readers)
    }

    pub(super) fn read(&self, node: &NodeName) -> io::Result<SignedManifest> {
        Ok(serde_json::from_slice(&fs::read(self.path(node))?)?)
    }

    /// Stores a manifest whose signature was verified. Returns whether it is new.
    pub(super) fn insert(
        &mut self,
        signed: &SignedManifest,
        head: &ManifestHeader,
    ) -> Result<bool, PublishError> {
        let offered = signed.generation;
        if let Some(stored) = self.published(&signed.node) {
            match compare_offer(stored, &signed.version()) {
                Offer::Newer => {}
                Offer::Same => return Ok(false),
                Offer::Older => return Err(PublishError::Older { stored: stored.generation, offered }),
                Offer::OtherContent => return Err(PublishError::OtherContent(offered)),
            }
        }
        let json = serde_json::to_vec(signed).expect("a manifest is plain data");
        write_unsynced(&self.path(&signed.node), &json).map_err(PublishError::Store)?;
        self.index(signed, head);
        Ok(true)
    }

    fn index(&mut self, signed: &SignedManifest, head: &ManifestHeader) {
        let snapshots: BTreeSet<_> = head.snapshots().map(|blob| blob.digest.clone()).collect();
        let software = head.blobs().filter(|blob| !snapshots.contains(&blob.digest)).cloned().collect();
        let entry = IndexEntry { published: signed.version(), software, snapshots };
        let before = self.stored.insert(signed.node.clone(), entry);
        let now = Instant::now();
        self.released_snapshots
            .extend(before.into_iter().flat_map(|stored| stored.snapshots).map(|snapshot| (snapshot, now)));
    }

    fn path(&self, node: &NodeName) -> PathBuf {
        self.dir.join(format!("{node}.json"))
    }
}

/// Loads and verifies a stored manifest. Returns `None` for other files.
fn load(identity: &Identity, path: &Path) -> Result<Option<(SignedManifest, ManifestHeader)>, String> {
    if is_temporary(path) || path.extension().is_none_or(|ending| ending != "json") {
        return Ok(None);
    }
    let text = fs::read(path).map_err(|error| error.to_string())?;
    let signed: SignedManifest = serde_json::from_slice(&text).map_err(|error| error.to_string())?;
    if path.file_stem().is_none_or(|stem| stem != signed.node.as_str()) {
        return Err("the manifest is for another node".to_owned());
    }
    let head = identity.verify_signature(&signed).map_err(|error| chain(&error))?;
    Ok(Some((signed, head)))
}
