//! Uploads artifacts to one reachable master. All other nodes download them from their peers.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use castrum_model::manifest::Blob;
use castrum_model::names::{Digest, NodeName};

use crate::cluster::nodes::{self, NodeStates, blobs_of, stored_blobs};
use crate::cluster::readiness::transitive_dependents;
use crate::draft::Draft;
use crate::plan::{Action, StepId, StepReason};

/// Returns whether the uploads are stalled: blobs are missing, and no master can receive them in this run.
pub(crate) fn plan(draft: &mut Draft<'_>, node_states: &NodeStates<'_>) -> bool {
    let required = required_blobs(draft);
    let stored = stored_blobs(node_states);
    let missing: Vec<Blob> = required.iter().filter(|blob| !stored.contains(&blob.digest)).cloned().collect();
    if missing.is_empty() {
        return false;
    }
    let masters = || nodes::masters(node_states).filter(|(_, state)| !state.failed);
    let has_failed = |node: &NodeName| draft.has_failed_permanently(&StepId::Upload { node: node.clone() });
    let stalled = masters().all(|(name, state)| state.heartbeat.is_some() && has_failed(name));
    // Prefer a master without a failed upload, then the one that has the most blobs. The others copy from it.
    let ranked = masters().filter_map(|(name, node_state)| {
        let stored: BTreeSet<&Digest> = blobs_of(node_state).collect();
        let count = required.iter().filter(|blob| stored.contains(&blob.digest)).count();
        Some((has_failed(name), Reverse(count), node_state.heartbeat?.status.started_at, name))
    });
    if let Some((.., name)) = ranked.min() {
        let reason = StepReason::MissingArtifacts { missing: missing.len(), total: required.len() };
        draft.step(Action::Upload { node: name.clone(), blobs: missing }, reason);
    }
    stalled
}

/// The blobs to upload: the agent binary, which new nodes need first, then the bundles, then the snapshots to restore.
/// The components with the most dependents come first, so that they start while the others are uploaded.
fn required_blobs(draft: &Draft<'_>) -> Vec<Blob> {
    let renderer = &draft.desired.renderer;
    let dependents = transitive_dependents(renderer);
    let mut names = Vec::from_iter(draft.desired.used_components());
    names.sort_by_key(|name| (Reverse(dependents[name].len()), renderer.wave(name), *name));
    let mut blobs = Vec::new();
    let snapshots = draft.desired.state.restores().values().map(|restore| &restore.snapshot);
    let bundles = names.into_iter().flat_map(|name| renderer.bundles(name));
    for blob in draft.desired.agents.values().chain(bundles).chain(snapshots) {
        if !blobs.contains(blob) {
            blobs.push(blob.clone());
        }
    }
    blobs
}
