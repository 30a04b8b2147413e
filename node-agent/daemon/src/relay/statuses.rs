//! The newest status of each node, stored as the JSON that the node sent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use castrum_model::manifest::Peer;
use castrum_model::names::{Digest, NodeName, Timestamp};
use castrum_model::status::NodeStatus;

/// The maximum number of nodes that are returned as sources of a blob.
const MAX_HOLDERS: usize = 16;
/// How long a status counts as recent. A node sends two heartbeats in this time.
const FRESH: Duration = Duration::from_secs(11);

/// A status came from a machine that has been replaced.
#[derive(Debug, thiserror::Error)]
#[error("this machine was replaced: it has incarnation {reported}, but incarnation {stored} has reported")]
pub(crate) struct StaleIncarnation {
    stored: u64,
    reported: u64,
}

#[derive(Debug, Default)]
pub(super) struct Statuses {
    latest: BTreeMap<NodeName, StoredStatus>,
}

#[derive(Debug)]
struct StoredStatus {
    json: Bytes,
    incarnation: u64,
    agent_started_at: Timestamp,
    sequence: u64,
    blobs: BTreeSet<Digest>,
    from: Option<IpAddr>,
    at: Instant,
}

impl Statuses {
    /// Stores a status with its original JSON, which may contain unknown fields. Returns `false`, and stores
    /// nothing, if a later status of the same agent process has already arrived.
    pub(super) fn record(
        &mut self,
        status: &NodeStatus,
        json: Bytes,
        from: Option<IpAddr>,
        now: Instant,
    ) -> Result<bool, StaleIncarnation> {
        let reported = status.incarnation.parse().unwrap_or_default();
        if let Some(stored) = self.latest.get(&status.node) {
            if reported < stored.incarnation {
                return Err(StaleIncarnation { stored: stored.incarnation, reported });
            }
            let same_process = reported == stored.incarnation && status.started_at == stored.agent_started_at;
            if same_process && status.sequence < stored.sequence {
                // Ignore this status, because a newer one has already arrived over another connection.
                return Ok(false);
            }
        }

        let latest = StoredStatus {
            json,
            incarnation: reported,
            agent_started_at: status.started_at,
            sequence: status.sequence,
            blobs: status.blobs.clone(),
            from,
            at: now,
        };
        self.latest.insert(status.node.clone(), latest);
        Ok(true)
    }

    /// Returns the age in milliseconds and the JSON of a node's latest status.
    pub(super) fn latest(&self, node: &NodeName, now: Instant) -> Option<(u128, &[u8])> {
        let latest = self.latest.get(node)?;
        Some((now.saturating_duration_since(latest.at).as_millis(), &latest.json))
    }

    /// Returns the nodes that reported recently, with their source addresses.
    pub(super) fn nodes(&self, now: Instant) -> Vec<Peer> {
        let fresh = self.latest.iter().filter(|(_, latest)| now.saturating_duration_since(latest.at) < FRESH);
        fresh.filter_map(|(name, latest)| Some(Peer::new(name.clone(), latest.from?))).collect()
    }

    pub(super) fn holders(&self, digest: &Digest) -> Vec<Peer> {
        let holders = self.latest.iter().filter(|(_, latest)| latest.blobs.contains(digest));
        let mut all: Vec<Peer> =
            holders.filter_map(|(name, latest)| Some(Peer::new(name.clone(), latest.from?))).collect();
        // Start at a random position to spread the downloads.
        let skip = crate::backoff::random_below(all.len());
        all.rotate_left(skip);
        all.truncate(MAX_HOLDERS);
        all
    }
}
