//! The records of pushes, which decide where a tag points.

use std::collections::BTreeSet;

use anyhow::Result;
use castrum_kube_api::images::StoredImage;
use serde::{Deserialize, Serialize};

use crate::client::Registry;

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
}

/// Describes those of `pushes` that are images and are not deleted.
pub async fn list(registry: &Registry, pushes: &BTreeSet<Push>) -> Result<Vec<StoredImage>> {
    let mut images = Vec::new();
    for push in pushes {
        if push.is_tombstone() || push.is_deleted_by(pushes) {
            continue;
        }

        let mut image = registry.inspect(&push.repository, &push.immutable_tag()).await?;
        images.push(StoredImage {
            name: push.repository.clone(),
            tag: push.tag.clone(),
            bytes: image.bytes(),
            digest: image.manifests.swap_remove(0),
            pushed: push.time,
            superseded: false,
        });
    }
    Ok(images)
}
