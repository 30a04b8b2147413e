//! The records of pushes, which decide where a tag points.

use std::collections::BTreeSet;

use anyhow::Result;
use castrum_kube_api::images::StoredImage;
pub use castrum_kube_api::pushes::Push;

use crate::client::Registry;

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
