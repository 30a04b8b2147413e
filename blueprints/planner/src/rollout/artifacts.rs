//! Uploads artifacts to the first reachable masters. All other nodes download them from their peers.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use castrum_model::manifest::Blob;
use castrum_model::names::{Digest, NodeName, Role};

use crate::cluster::nodes::{NodeStates, blobs_of, stored_blobs};
use crate::cluster::readiness::UploadOutlook;
use crate::draft::Draft;
use crate::plan::{Action, StepId, StepReason};

pub(crate) fn plan(draft: &mut Draft<'_>, node_states: &NodeStates<'_>) -> UploadOutlook {
    let required = required_blobs(draft);
    let masters = || node_states.iter().filter(|(_, s)| s.node.role == Role::Master && !s.failed);
    let mut reachable: Vec<_> = masters().filter_map(|(name, s)| Some((*name, s, s.heartbeat?))).collect();
    let any_unreachable = masters().count() > reachable.len();
    let failed: Vec<StepId> = reachable
        .iter()
        .map(|(name, ..)| step_id(name))
        .filter(|id| draft.has_failed_permanently(id))
        .collect();
    // Prefer the master that already has the most blobs. Other masters download from it.
    reachable.sort_by_key(|(name, node_state, reachable)| {
        let stored: BTreeSet<&Digest> = blobs_of(node_state).collect();
        let stored = required.iter().filter(|blob| stored.contains(&blob.digest)).count();
        (failed.contains(&step_id(name)), Reverse(stored), reachable.status.started_at, *name)
    });
    let stored = stored_blobs(node_states);
    let missing: Vec<Blob> = required.iter().filter(|blob| !stored.contains(&blob.digest)).cloned().collect();
    if missing.is_empty() {
        return UploadOutlook::CanProgress;
    }
    let stuck = !any_unreachable && failed.len() == reachable.len();
    if let Some((name, ..)) = reachable.first() {
        let reason = StepReason::MissingArtifacts { missing: missing.len(), total: required.len() };
        let action = Action::Upload { node: (*name).clone(), blobs: missing.clone() };
        draft.step(action, reason);
    }
    if stuck { UploadOutlook::Stalled } else { UploadOutlook::CanProgress }
}

fn step_id(node: &NodeName) -> StepId {
    StepId::Upload { node: node.clone() }
}

/// The blobs to upload: the agent binary first, because new nodes need it first, then the bundles in boot
/// order, then the snapshots to restore.
fn required_blobs(draft: &Draft<'_>) -> Vec<Blob> {
    let renderer = &draft.desired.renderer;
    let mut names: Vec<_> = renderer.names().collect();
    names.sort_by_key(|name| (renderer.wave(name), *name));
    let mut blobs = vec![draft.desired.agent.clone()];
    let snapshots = draft.desired.state.restores().values().map(|restore| &restore.snapshot);
    for blob in names.into_iter().filter_map(|name| renderer.bundle(name)).chain(snapshots) {
        if !blobs.contains(blob) {
            blobs.push(blob.clone());
        }
    }
    blobs
}
