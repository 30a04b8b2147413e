//! Stores the newest manifest of each node on disk, with an index in memory.
//!
//! Writes are not flushed. A file damaged by a power loss fails its signature check at the next start and is skipped. The
//! installer then sees that this master lacks the manifest, and the node itself rejects older generations.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use castrum_agent_core::{Envelope as _, Offer, judge_offer};
use castrum_model::manifest::{ManifestHead, SignedManifest};
use castrum_model::names::{Digest, NodeName};
use castrum_model::wire::Published;
use tracing::warn;

use crate::error::chain;
use crate::host::files::{FileError, is_temporary, write_unsynced};
use crate::identity::{Identity, ManifestError};

/// Why a manifest is not taken.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    /// It is not what it should be.
    #[error("check the manifest")]
    Unproven(#[source] ManifestError),
    /// A newer one is here.
    #[error("generation {offered} is older than the {held} that is here")]
    Older {
        /// The generation that is held.
        held: u64,
        /// The generation that came.
        offered: u64,
    },
    /// One of the same generation says something else.
    #[error("generation {0} is here with other content")]
    OtherContent(u64),
    /// It could not be stored.
    #[error("store the manifest")]
    Store(#[source] FileError),
}

#[derive(Debug)]
pub(super) struct Manifests {
    dir: PathBuf,
    held: BTreeMap<NodeName, Held>,
    /// The snapshots that a manifest has named and the next of its node does not, since when.
    spent: BTreeMap<Digest, Instant>,
}

#[derive(Debug)]
struct Held {
    published: Published,
    blobs: BTreeSet<Digest>,
    snapshots: BTreeSet<Digest>,
}

impl Manifests {
    pub(super) fn open(identity: &Identity) -> io::Result<Self> {
        let dir = identity.paths().manifests();
        fs::create_dir_all(&dir)?;
        let mut this = Self { dir, held: BTreeMap::new(), spent: BTreeMap::new() };
        for entry in fs::read_dir(&this.dir)?.flatten() {
            match load(identity, &entry.path()) {
                Ok(Some((signed, head))) => this.remember(&signed, &head),
                Ok(None) => {}
                Err(why) => warn!(file = %entry.path().display(), why, "left out a relayed manifest"),
            }
        }
        Ok(this)
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = &NodeName> {
        self.held.keys()
    }

    pub(super) fn published(&self, node: &NodeName) -> Option<&Published> {
        self.held.get(node).map(|held| &held.published)
    }

    /// The generation that is held; 0 if none is.
    pub(super) fn generation(&self, node: &NodeName) -> u64 {
        self.published(node).map_or(0, |held| held.generation)
    }

    pub(super) fn blobs(&self) -> BTreeSet<Digest> {
        self.held.values().flat_map(|held| held.blobs.iter().cloned()).collect()
    }

    /// The snapshots that manifests have named, and that none names for so long. Each is told once.
    pub(super) fn spent(&mut self, unnamed_for: Duration) -> BTreeSet<Digest> {
        if self.spent.is_empty() {
            return BTreeSet::new();
        }
        let named = self.blobs();
        self.spent.retain(|snapshot, _| !named.contains(snapshot));
        self.spent
            .extract_if(.., |_, since| since.elapsed() >= unnamed_for)
            .map(|(snapshot, _)| snapshot)
            .collect()
    }

    /// The nodes that restore from this blob, or `None` if the blob is not a known snapshot.
    pub(super) fn snapshot_readers(&self, digest: &Digest) -> Option<Vec<NodeName>> {
        let readers = self.held.iter().filter(|(_, held)| held.snapshots.contains(digest));
        let readers: Vec<NodeName> = readers.map(|(node, _)| node.clone()).collect();
        (!readers.is_empty() || self.spent.contains_key(digest)).then_some(readers)
    }

    pub(super) fn read(&self, node: &NodeName) -> io::Result<SignedManifest> {
        Ok(serde_json::from_slice(&fs::read(self.path(node))?)?)
    }

    /// Takes a manifest that was vouched for; whether it is new.
    pub(super) fn take(&mut self, signed: &SignedManifest, head: &ManifestHead) -> Result<bool, Refusal> {
        let offered = signed.generation;
        if let Some(held) = self.published(&signed.node) {
            match judge_offer(held, &signed.version()) {
                Offer::Newer => {}
                Offer::Held => return Ok(false),
                Offer::Older => return Err(Refusal::Older { held: held.generation, offered }),
                Offer::OtherContent => return Err(Refusal::OtherContent(offered)),
            }
        }
        let json = serde_json::to_vec(signed).expect("a manifest is plain data");
        write_unsynced(&self.path(&signed.node), &json).map_err(Refusal::Store)?;
        self.remember(signed, head);
        Ok(true)
    }

    fn remember(&mut self, signed: &SignedManifest, head: &ManifestHead) {
        let published = Published { generation: signed.generation, content: signed.content.clone() };
        let blobs = head.blobs().map(|blob| blob.digest.clone()).collect();
        let snapshots = head.snapshots().map(|blob| blob.digest.clone()).collect();
        let before = self.held.insert(signed.node.clone(), Held { published, blobs, snapshots });
        let now = Instant::now();
        self.spent.extend(before.into_iter().flat_map(|held| held.snapshots).map(|snapshot| (snapshot, now)));
    }

    fn path(&self, node: &NodeName) -> PathBuf {
        self.dir.join(format!("{node}.json"))
    }
}

/// A file as it was stored; `None` if it is not one of ours.
fn load(identity: &Identity, path: &Path) -> Result<Option<(SignedManifest, ManifestHead)>, String> {
    if is_temporary(path) || path.extension().is_none_or(|ending| ending != "json") {
        return Ok(None);
    }
    let text = fs::read(path).map_err(|error| error.to_string())?;
    let signed: SignedManifest = serde_json::from_slice(&text).map_err(|error| error.to_string())?;
    if path.file_stem().is_none_or(|stem| stem != signed.node.as_str()) {
        return Err("it is for another node".to_owned());
    }
    let head = identity.vouch(&signed).map_err(|error| chain(&error))?;
    Ok(Some((signed, head)))
}
