//! What a master drops of its depot, where it also has what other nodes fetch.

use std::collections::BTreeSet;
use std::time::Duration;

use castrum_agent_core::Decision;
use castrum_model::manifest::Manifest;
use castrum_model::names::{Digest, Role, Timestamp};

use super::Converger;
use crate::api::chain;

/// How long after it collected blobs a master does so again, in milliseconds.
const AGAIN: u64 = 3_600_000;

/// How long no manifest names a snapshot until it is dropped: another founder may be told of it in a moment.
const SPENT: Duration = Duration::from_secs(15);

impl Converger {
    /// Drops what is left in the clear of restores that are over.
    pub(super) fn drop_spent(&self) {
        if let Err(error) = self.actor.context.drop_spent(SPENT) {
            tracing::warn!(error = chain(&error), "cannot drop the snapshots of restores that are over");
        }
    }

    /// Masters drop the blobs that no manifest names any more, once a generation has settled; and again later, since what has just
    /// come stays.
    pub(super) fn collect_relayed(&mut self, manifest: &Manifest, decision: &Decision, now: Timestamp) {
        let settled = decision.actions.is_empty() && decision.wake_at.is_none() && self.in_flight.is_empty();
        let (generation, at) = self.collected;
        let collected = generation == manifest.generation && now.since(at) < AGAIN;
        if manifest.role != Role::Master || !settled || collected {
            return;
        }
        self.collected = (manifest.generation, now);
        let bundles = manifest.components.iter().filter_map(|component| component.bundle.as_ref());
        let restores = manifest.components.iter().filter_map(|component| component.restore.as_ref());
        let snapshots = restores.map(|restore| &restore.snapshot);
        let own: BTreeSet<Digest> = bundles.chain(snapshots).map(|blob| blob.digest.clone()).collect();
        if let Err(error) = self.actor.context.collect(&own) {
            tracing::warn!(error = chain(&error), "cannot collect blobs");
        }
    }
}
