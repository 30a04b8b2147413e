//! Batch rollback: a healthy node reverts a change because another node of its batch failed with it.
//!
//! ```text
//! healthy with A ──B arrives in a batch──▶ B, and A is kept ──a manifest recalls B──▶ A, baked like any change
//!                                                           └─another change────────▶ A is dropped
//! ```
//!
//! Only the node still has A, because the blueprint has changed since. The node reports A's component digests in its status,
//! and the manifest that rolls the batch back names these digests.

use std::sync::Arc;

use castrum_model::manifest::{ComponentManifest, Manifest};
use castrum_model::status::WayBack;

use super::bake::changed;

/// What a node that was well with `former` could be recalled to from `next`. `None` if that came in no batch, or if components of
/// the one would not fit into the other.
pub fn way_back(former: &Manifest, next: &Manifest) -> Option<WayBack> {
    let batch = next.probation.as_ref()?.batch.clone()?;
    let names = |manifest: &Manifest| manifest.components.iter().map(|c| c.name.clone()).collect::<Vec<_>>();
    let fits = names(former) == names(next) && former.credentials == next.credentials;
    fits.then(|| WayBack { batch, before: changed(next, former) })
}

/// Whether a node that could go the `way` back to `former` still needs that with `next`: it is recalled to it, or has the same way.
pub fn keeps_former(former: &Manifest, way: Option<&WayBack>, next: &Manifest) -> bool {
    !next.recall.is_empty() || (way.is_some() && way_back(former, next).as_ref() == way)
}

/// What a node converges to that has accepted `manifest`: with the components of `former` where these are recalled. A node that
/// does not have all of them goes back from nothing.
pub fn recalled(manifest: Arc<Manifest>, former: Option<&Manifest>) -> Arc<Manifest> {
    let Some(former) = former.filter(|_| !manifest.recall.is_empty()) else { return manifest };
    let as_before = |component: &Arc<ComponentManifest>| {
        let wanted = manifest.applied(component);
        former.components.iter().find(|known| known.digest == *wanted).cloned()
    };
    match manifest.components.iter().map(as_before).collect() {
        Some(components) => Arc::new(Manifest { components, ..(*manifest).clone() }),
        None => manifest,
    }
}
