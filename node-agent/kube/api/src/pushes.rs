//! The records of pushes and deletions in a master's registry. Each is an immutable tag.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The CLI and the push port refuse an image name whose first part has a dot.
const TOMBSTONE_PREFIX: &str = "castrum.deleted/";
/// The directory of the repositories, in the registry's `docker` directory.
pub const REPOSITORIES_DIRECTORY: &str = "registry/v2/repositories";
/// The directory with a subdirectory for each tag, in that of a repository.
pub const TAGS_DIRECTORY: &str = "_manifests/tags";

/// One push of a tag. The pushes of a tag sort by time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Push {
    pub repository: String,
    pub tag: String,
    /// In Unix milliseconds.
    pub time: u64,
}

impl Push {
    pub fn from_immutable_tag(repository: &str, immutable_tag: &str) -> Option<Self> {
        let (time, tag) = immutable_tag.strip_prefix('_')?.split_once('_')?;
        let push = Self { repository: repository.to_owned(), tag: tag.to_owned(), time: time.parse().ok()? };
        (push.immutable_tag() == immutable_tag).then_some(push)
    }

    pub fn immutable_tag(&self) -> String {
        format!("_{:013}_{}", self.time, self.tag)
    }

    pub fn is_superseded_by(&self, stored: &BTreeSet<Self>) -> bool {
        stored.iter().any(|other| {
            other.repository == self.repository && other.tag == self.tag && other.time > self.time
        })
    }

    /// The tags to write, in order. The immutable tag comes last, so that an interrupted copy is repeated.
    pub fn tags(&self, stored: &BTreeSet<Self>) -> Vec<String> {
        if self.is_superseded_by(stored) {
            vec![self.immutable_tag()]
        } else {
            vec![self.tag.clone(), self.immutable_tag()]
        }
    }

    /// Covers this push and the earlier ones of its tag.
    #[must_use]
    pub fn tombstone(&self) -> Self {
        Self { repository: format!("{TOMBSTONE_PREFIX}{}", self.repository), ..self.clone() }
    }

    pub fn is_tombstone(&self) -> bool {
        self.repository.starts_with(TOMBSTONE_PREFIX)
    }

    pub fn is_deleted_by(&self, pushes: &BTreeSet<Self>) -> bool {
        pushes.range(self.tombstone()..=Self { time: u64::MAX, ..self.tombstone() }).next().is_some()
    }
}
