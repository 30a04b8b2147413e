//! Pending join requests and their decisions. The callers are unauthenticated, so every collection is bounded.
//!
//! A request is keyed by node name and CSR digest. An impostor has another key, so it never receives the real node's decision.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use castrum_model::names::{Digest, NodeName};
use castrum_model::trust::JoinRequest;
use castrum_model::wire::{JoinDecision, JoinResponse};
use tokio::sync::watch;

/// How long a pending request is kept after its last poll began. It never expires during a poll.
const PENDING_TTL: Duration = Duration::from_mins(1);
/// How long a decision is kept for its node to fetch.
const DECISION_TTL: Duration = Duration::from_mins(10);
/// The limit for stored decisions. Only the CLI sends them, so it is sized for a large cluster that is
/// created at once.
const MAX_DECISIONS: usize = 4096;
/// The limit for pending requests with the same node name and source address but different keys.
const MAX_PER_ADDRESS: usize = 2;

/// Why a join request could not be queued.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum JoinQueueError {
    #[error("too many pending join requests")]
    Full,
    #[error("too many pending join requests for this node name")]
    NodeFull,
}

type Key = (NodeName, Digest);

#[derive(Debug)]
pub(super) struct Joins {
    pending: BTreeMap<Key, Pending>,
    decided: BTreeMap<Key, (JoinResponse, Instant)>,
    max_pending: usize,
    max_per_node: usize,
}

#[derive(Debug)]
struct Pending {
    request: JoinRequest,
    from: IpAddr,
    polled_at: Instant,
    answer: watch::Sender<Option<JoinResponse>>,
}

impl Joins {
    pub(super) fn new(max_pending: usize, max_per_node: usize) -> Self {
        Self { pending: BTreeMap::new(), decided: BTreeMap::new(), max_pending, max_per_node }
    }

    pub(super) fn submit(
        &mut self,
        request: JoinRequest,
        from: IpAddr,
        now: Instant,
    ) -> Result<watch::Receiver<Option<JoinResponse>>, JoinQueueError> {
        let node = request.statement.node.clone();
        let key = (node.clone(), Digest::of(&request.statement.csr));
        if let Some((answer, _)) = self.decided.get(&key) {
            let answer = answer.clone();
            // Deliver a rejection only once, because its cause may be fixed before the next request.
            if matches!(answer, JoinResponse::Refused { .. }) {
                self.decided.remove(&key);
            }
            return Ok(watch::channel(Some(answer)).1);
        }

        if let Some(existing) = self.pending.get_mut(&key) {
            existing.request = request;
            existing.polled_at = now;
            return Ok(existing.answer.subscribe());
        }

        let same_node = || self.pending.iter().filter(|((other, _), _)| *other == node);
        let same_address = same_node().filter(|(_, pending)| pending.from == from).count();
        if same_node().count() >= self.max_per_node || same_address >= MAX_PER_ADDRESS {
            return Err(JoinQueueError::NodeFull);
        }
        if self.pending.len() >= self.max_pending {
            return Err(JoinQueueError::Full);
        }

        let (answer, wait) = watch::channel(None);
        self.pending.insert(key, Pending { request, from, polled_at: now, answer });
        Ok(wait)
    }

    pub(super) fn decide(&mut self, decision: JoinDecision, now: Instant) {
        if decision.response == JoinResponse::Pending {
            return;
        }
        let key = (decision.node, decision.csr);
        let has_waiter = self.pending.remove(&key).is_some_and(|pending| {
            let has_waiter = pending.answer.receiver_count() > 0;
            pending.answer.send_replace(Some(decision.response.clone()));
            has_waiter
        });
        let delivered = has_waiter && matches!(decision.response, JoinResponse::Refused { .. });
        if !delivered && self.decided.len() < MAX_DECISIONS {
            self.decided.insert(key, (decision.response, now));
        }
    }

    pub(super) fn pending(&self, node: &NodeName, csr: &Digest) -> Option<&JoinRequest> {
        self.pending.get(&(node.clone(), csr.clone())).map(|pending| &pending.request)
    }

    /// Removes expired decisions and abandoned requests, and returns the keys of the removed requests.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<(NodeName, Digest)> {
        self.decided.retain(|_, (_, at)| now.saturating_duration_since(*at) < DECISION_TTL);
        let is_abandoned = |pending: &Pending| {
            pending.answer.receiver_count() == 0
                && now.saturating_duration_since(pending.polled_at) >= PENDING_TTL
        };
        self.pending.extract_if(.., |_, pending| is_abandoned(pending)).map(|(key, _)| key).collect()
    }
}
