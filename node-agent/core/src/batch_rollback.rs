//! Batch rollback: a healthy node reverts a change because the change failed on another node of the same batch.
//!
//! ```text
//! healthy with A ──B arrives in a batch──▶ B, and A is kept ──a manifest reverts B──▶ A, baked like any change
//!                                                           └─another change────────▶ A is dropped
//! ```
//!
//! Only the node still has A, because the blueprint has changed since. The node reports A's component digests
//! in its status, and the manifest that rolls the batch back names these digests.

use std::sync::Arc;

use castrum_model::manifest::{ComponentManifest, Manifest};
use castrum_model::status::RollbackTarget;

use crate::changes::changed_components;

/// The target of a batch rollback from `next` to `pre_batch`; `None` if `next` is not part of a batch, or if
/// the two manifests have different components or credentials.
pub fn rollback_target(pre_batch: &Manifest, next: &Manifest) -> Option<RollbackTarget> {
    let batch = next.bake.as_ref()?.batch.clone()?;
    let names = |manifest: &Manifest| manifest.components.iter().map(|c| c.name.clone()).collect::<Vec<_>>();
    let is_compatible = names(pre_batch) == names(next) && pre_batch.credentials == next.credentials;
    is_compatible.then(|| RollbackTarget { batch, before: changed_components(next, pre_batch) })
}

/// Whether the node still needs `pre_batch` after accepting `next`: `next` requests a batch rollback, or its
/// own rollback target equals `target`, that of the manifest it replaces.
pub fn needs_pre_batch_manifest(
    pre_batch: &Manifest,
    target: Option<&RollbackTarget>,
    next: &Manifest,
) -> bool {
    !next.batch_rollback.is_empty()
        || (target.is_some() && rollback_target(pre_batch, next).as_ref() == target)
}

/// Replaces the components that `manifest` rolls back with their versions from `pre_batch`. If `pre_batch`
/// lacks any component's desired digest, `manifest` is returned unchanged. Live config is not rolled back.
pub fn apply_batch_rollback(manifest: Arc<Manifest>, pre_batch: Option<&Manifest>) -> Arc<Manifest> {
    let Some(pre_batch) = pre_batch else { return manifest };
    if manifest.batch_rollback.is_empty() {
        return manifest;
    }

    let pre_batch_version = |component: &Arc<ComponentManifest>| {
        let desired = manifest.desired_digest(component);
        pre_batch.components.iter().find(|previous| previous.digest == *desired).cloned()
    };
    match manifest.components.iter().map(pre_batch_version).collect() {
        Some(components) => {
            Arc::new(Manifest { components, ..(*manifest).clone() }.with_live_config_of(&manifest))
        }
        None => manifest,
    }
}
