//! The connection to one master: a long-lived watch on its API, and a client for publishing manifests.
//!
//! ```text
//! connect (directly, else through SSH) ──▶ watch(after) ──▶ updates, join requests ──▶ watch(after) ...
//!    ▲                                        │ failed
//!    └───── back off 0.1 s, growing to 2 s ◀──┘
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use castrum_model::manifest::SignedManifest;
use castrum_model::names::{Digest, NodeName};
use castrum_model::wire::WatchResponse;
use castrum_planner::record::ClusterRecord;
use castrum_provider::{Failure, FleetEvent, NodeEndpoint};
use castrum_state::text::chain;
use futures_util::future::join_all;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::admit;
use super::dial::FallbackDialer;
use super::shared::{FleetShared, lock};
use crate::client::{MasterApiError, MasterClient};

const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// A master that takes longer to accept manifests counts as down. It receives the manifests when it reconnects, so the run does
/// not wait.
pub(super) const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);
/// The assumed speed of a slow link. The publish timeout grows with the payload at this rate.
const MIN_BYTES_PER_SECOND: usize = 256 << 10;

/// A connection to one master, which reconnects until it is dropped.
pub(super) struct MasterConnection {
    pub(super) endpoint: NodeEndpoint,
    handle: MasterHandle,
    /// Becomes true once the first connection attempt has succeeded or failed.
    pub(super) attempted: watch::Receiver<bool>,
    /// Notifying skips the current backoff and reconnects immediately.
    pub(super) retry_now: Arc<Notify>,
    task: JoinHandle<()>,
}

/// A cloneable handle for sending requests to one master.
#[derive(Clone)]
pub(super) struct MasterHandle {
    shared: Arc<FleetShared>,
    pub(super) client: Arc<MasterClient>,
    /// Whether the last call to the master succeeded.
    up: Arc<AtomicBool>,
    /// How many revoked keys the master has received in this run.
    revoked: Arc<AtomicUsize>,
}

impl MasterConnection {
    pub(super) fn spawn(shared: Arc<FleetShared>, endpoint: NodeEndpoint) -> Self {
        let (attempted_sender, attempted) = watch::channel(false);
        let retry_now = Arc::new(Notify::new());
        let dialer = FallbackDialer::new(Arc::clone(&shared), endpoint.clone());
        let client =
            MasterClient::new(endpoint.peer.name.clone(), Arc::new(dialer), shared.options.tls.clone());
        let handle =
            MasterHandle { shared, client: Arc::new(client), up: Arc::default(), revoked: Arc::default() };
        let task = tokio::spawn(watch_loop(handle.clone(), attempted_sender, Arc::clone(&retry_now)));
        Self { endpoint, handle, attempted, retry_now, task }
    }

    /// Returns a handle if the last call to the master succeeded.
    pub(super) fn handle(&self) -> Option<MasterHandle> {
        self.handle.up.load(Ordering::Relaxed).then(|| self.handle.clone())
    }
}

impl Drop for MasterConnection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn watch_loop(handle: MasterHandle, attempted: watch::Sender<bool>, retry_now: Arc<Notify>) {
    let mut backoff = INITIAL_BACKOFF;
    loop {
        let Err(error) = handle.watch_until_newer_state(&attempted, &mut backoff).await else {
            return handle.shared.found_newer_state.notify_one();
        };

        tracing::debug!(master = %handle.client.node(), error = chain(&error), "watch failed");
        handle.up.store(false, Ordering::Relaxed);
        attempted.send_replace(true);

        // A node agent that was just enrolled needs a moment before it listens.
        let was_enrolled = timeout(backoff, retry_now.notified()).await.is_ok();
        backoff = if was_enrolled { INITIAL_BACKOFF } else { (backoff * 2).min(MAX_BACKOFF) };
    }
}

impl MasterHandle {
    /// Forwards the master's updates until a request fails, or the master turns out to have newer state than this run.
    /// Each response resets `backoff`.
    async fn watch_until_newer_state(
        &self,
        attempted: &watch::Sender<bool>,
        backoff: &mut Duration,
    ) -> Result<(), MasterApiError> {
        let mut after = 0;
        loop {
            let response = self.client.watch(after).await?;
            *backoff = INITIAL_BACKOFF;

            let is_first = after == 0;
            if is_first {
                if self.has_newer_state().await? {
                    return Ok(());
                }
                self.catch_up(&response).await;
            }

            let was_up = self.up.swap(true, Ordering::Relaxed);
            if is_first {
                // The master counts as reachable by now, so it misses no later state either.
                self.send_state().await;
            } else if !was_up {
                // A publish to this master failed in the meantime. Restart the watch so that the master catches up.
                after = 0;
                continue;
            }

            after = response.cursor;
            self.handle_watch_response(response).await?;
            attempted.send_replace(true);
        }
    }

    async fn has_newer_state(&self) -> Result<bool, MasterApiError> {
        if !self.shared.options.compare_state {
            return Ok(false);
        }
        let Some(stored) = self.client.state_copy(None).await? else { return Ok(false) };
        let Some(own) = lock(&self.shared.state_copy).clone() else { return Ok(false) };
        Ok(ClusterRecord::from_text(&own.text).is_ok_and(|own| !own.includes(&stored)))
    }

    /// A failure is only logged, because the next change and the next run send the state again.
    pub(super) async fn send_state(&self) {
        let Some(copy) = lock(&self.shared.state_copy).clone() else { return };
        if let Err(error) = self.client.store_state(&copy).await {
            tracing::info!(master = %self.client.node(), error = chain(&error), "failed to store a copy of the state");
        }
    }

    /// A failure is only logged, because the master also asks the others, and the next run sends the keys again.
    pub(super) async fn send_revocations(&self, keys: &BTreeSet<Digest>) {
        if self.revoked.load(Ordering::Relaxed) == keys.len() {
            return;
        }

        match self.client.revoke(keys).await {
            Ok(()) => self.revoked.store(keys.len(), Ordering::Relaxed),
            Err(error) => {
                tracing::warn!(master = %self.client.node(), error = chain(&error), "failed to send the revoked keys");
            }
        }
    }

    /// Sends a reconnected master this run's manifests that are newer than its own. Failures are only logged.
    async fn catch_up(&self, response: &WatchResponse) {
        let is_newer = |signed: &&SignedManifest| {
            response.published.get(&signed.node).is_none_or(|stored| stored.generation < signed.generation)
        };
        let missed: Vec<_> = lock(&self.shared.latest).values().filter(is_newer).cloned().collect();
        if !missed.is_empty()
            && let Err(error) = self.client.publish(&missed).await
        {
            tracing::warn!(master = %self.client.node(), error = chain(&error), "failed to publish missed manifests");
        }
    }

    async fn handle_watch_response(&self, response: WatchResponse) -> Result<(), MasterApiError> {
        let notify = |event| drop(self.shared.updates_sender.send(event));
        let own_manifest_changed = response.published.contains_key(self.client.node());
        for (node, published) in response.published {
            lock(&self.shared.distribution).record_stored(self.client.node(), &node, published.generation);
            notify(FleetEvent::Published(node, published));
        }
        for heartbeat in response.statuses {
            lock(&self.shared.distribution)
                .record_applied(&heartbeat.status.node, heartbeat.status.generation);
            notify(FleetEvent::Status(Box::new(heartbeat.status), heartbeat.age_ms));
        }

        if !response.joins.is_empty() {
            let decisions = admit::decide(&self.shared, response.joins).await;
            if let Err(error) = self.client.decide_joins(&decisions).await {
                tracing::warn!(master = %self.client.node(), error = chain(&error), "failed to send join decisions");
            }
        }

        if own_manifest_changed {
            match self.client.manifest(self.client.node()).await {
                Ok(signed) => {
                    if let Some(manifest) = self.shared.options.trust.verify_manifest(&signed) {
                        notify(FleetEvent::MasterManifest(Arc::new(manifest)));
                    }
                }
                Err(MasterApiError::Refused { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Publishes manifests to the masters in `handles`, and fails if none answers. The other masters receive them
/// when they reconnect. Returns the reason for each node whose manifest any master refused.
pub(super) async fn publish(
    shared: &FleetShared,
    handles: Vec<MasterHandle>,
    manifests: &[SignedManifest],
) -> Result<BTreeMap<NodeName, String>, Failure> {
    let bytes: usize = manifests.iter().map(|signed| signed.manifest.len()).sum();
    let time_limit = PUBLISH_TIMEOUT + Duration::from_secs((bytes / MIN_BYTES_PER_SECOND) as u64);
    let sends = handles.iter().map(|handle| async move {
        let sent = match timeout(time_limit, handle.client.publish(manifests)).await {
            Ok(response) => response.map_err(|error| chain(&error)),
            Err(_) => Err(format!("{} did not respond", handle.client.node())),
        };
        if sent.is_err() {
            handle.up.store(false, Ordering::Relaxed);
        }
        sent
    });

    let (accepted, mut failed): (Vec<_>, Vec<_>) = join_all(sends).await.into_iter().partition(Result::is_ok);
    if accepted.is_empty() {
        let failure = failed.pop().and_then(Result::err);
        let reason = failure.unwrap_or_else(|| "no master is reachable yet".to_owned());
        let message = format!("failed to publish manifests to any master: {reason}");
        return Err(Failure::transient(message));
    }

    let refused: BTreeMap<_, _> =
        accepted.into_iter().flatten().flat_map(|response| response.refused).collect();
    let mut latest = lock(&shared.latest);
    for signed in manifests.iter().filter(|signed| !refused.contains_key(&signed.node)) {
        latest.insert(signed.node.clone(), signed.clone());
    }
    Ok(refused)
}
