//! What the process remembers between calls, mostly to correct stale listings.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use castrum_kit::Resources as _;
use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_provider::Failure;

use crate::client::Aws;

#[derive(Default)]
pub(crate) struct Cache {
    /// AWS IDs, by resource and part.
    pub(crate) ids: BTreeMap<ResourcePath, BTreeMap<String, String>>,
    /// When this process created each part of a resource. Listings may not show a new object yet.
    pub(crate) created: BTreeMap<ResourcePath, BTreeMap<String, Instant>>,
    /// The IDs that this process deleted. Listings may still show them, and AWS never reuses IDs.
    pub(crate) deleted_ids: BTreeSet<String>,
    /// The instances that `remove` saw terminate. Stale listings may still show them as running.
    pub(crate) terminated: BTreeSet<String>,
    /// When each client token was first found to belong to an instance that is not listed.
    pub(crate) unlisted_tokens: BTreeMap<String, Instant>,
    /// The root volume of each image.
    pub(crate) root_volumes: BTreeMap<String, RootVolume>,
}

/// The root disk of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RootVolume {
    pub(crate) device: String,
    /// The size of the image's root volume in GiB. An instance's root disk cannot be smaller.
    pub(crate) gib: i32,
}

impl Aws {
    pub(crate) fn cache_id(&self, path: &ResourcePath, part: &str, id: &str) {
        self.cache().ids.entry(path.clone()).or_default().insert(part.to_owned(), id.to_owned());
    }

    pub(crate) fn cached_id(&self, path: &ResourcePath, part: &str) -> Option<String> {
        self.cache().ids.get(path)?.get(part).cloned()
    }

    /// The AWS ID of one part of another resource. Fails with `NotReady` if the part does not exist.
    pub(crate) async fn resolve(
        &self,
        kind: ResourceKind,
        name: &str,
        part: &str,
    ) -> Result<String, Failure> {
        let path = self.site.path(kind, name);
        if self.cached_id(&path, part).is_none() {
            // Observing a resource caches its IDs.
            self.observe_one(&path).await?;
        }
        let missing = || Failure::not_ready(format!("waiting for `{path}`, whose {part} does not exist yet"));
        self.cached_id(&path, part).ok_or_else(missing)
    }

    /// Records that an object was deleted, so that stale listings of it are ignored.
    pub(crate) fn mark_deleted(&self, id: &str) {
        self.cache().deleted_ids.insert(id.to_owned());
    }
}
