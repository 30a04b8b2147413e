//! Compares two manifests.

use std::collections::BTreeMap;

use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, Digest};

/// The components that are in both manifests and differ, with their digests in `next`.
pub fn changed_components(before: &Manifest, next: &Manifest) -> BTreeMap<ComponentName, Digest> {
    let changed = next.components.iter().filter(|component| {
        before.component(&component.name).is_some_and(|previous| previous.digest != component.digest)
    });
    changed.map(|component| (component.name.clone(), component.digest.clone())).collect()
}
