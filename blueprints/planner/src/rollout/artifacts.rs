//! Uploads artifacts to the first reachable masters. All other nodes download them from their peers.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use castrum_model::manifest::Blob;
use castrum_model::names::{Digest, NodeName, Role};

use crate::cluster::nodes::{Standings, blobs_of, stored_blobs};
use crate::cluster::readiness::Depot;
use crate::draft::Draft;
use crate::plan::{Action, StepId, StepReason};

pub(crate) fn plan(draft: &mut Draft<'_>, standings: &Standings<'_>) -> Depot {
    let wanted = wanted(draft);
    let masters = || standings.iter().filter(|(_, s)| s.node.role == Role::Master && !s.set_aside);
    let mut heard: Vec<_> = masters().filter_map(|(name, s)| Some((*name, s, s.heard?))).collect();
    let awaited = masters().count() > heard.len();
    let given_up: Vec<StepId> =
        heard.iter().map(|(name, ..)| step_id(name)).filter(|id| draft.has_given_up(id)).collect();
    // Whoever was filled so far is filled on: a master that comes later takes from it.
    heard.sort_by_key(|(name, standing, heard)| {
        let held: BTreeSet<&Digest> = blobs_of(standing).collect();
        let held = wanted.iter().filter(|blob| held.contains(&blob.digest)).count();
        (given_up.contains(&step_id(name)), Reverse(held), heard.status.started_at, *name)
    });
    let held = stored_blobs(standings);
    let missing: Vec<Blob> = wanted.iter().filter(|blob| !held.contains(&blob.digest)).cloned().collect();
    if missing.is_empty() {
        return Depot::Hopeful;
    }
    let stuck = !awaited && given_up.len() == heard.len();
    if let Some((name, ..)) = heard.first() {
        let reason = StepReason::MissingArtifacts { missing: missing.len(), total: wanted.len() };
        let action = Action::Fill { node: (*name).clone(), blobs: missing.clone() };
        draft.step(action, reason);
    }
    if stuck { Depot::Stuck } else { Depot::Hopeful }
}

fn step_id(node: &NodeName) -> StepId {
    StepId::Fill { node: node.clone() }
}

/// Every bundle, in boot order, the agent's own first, since new nodes ask for it before anything else; and what is to be
/// restored.
fn wanted(draft: &Draft<'_>) -> Vec<Blob> {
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
