//! The connection to one master: a long-lived watch on its API, and a client for publishing manifests.
//!
//! ```text
//! connect (directly, else through SSH) ──▶ watch(after) ──▶ updates, join requests ──▶ watch(after) ...
//!    ▲                                        │ failed
//!    └───── back off 0.2 s, growing to 2 s ◀──┘
//! ```

use std::collections::BTreeMap;
use std::future::Future;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use castrum_model::manifest::{Manifest, SignedManifest};
use castrum_model::names::NodeName;
use castrum_model::network::AGENT_PORT;
use castrum_model::trust::JoinRequest;
use castrum_model::wire::WatchResponse;
use castrum_provider::{Failure, FailureClass, FleetEvent, NodeEndpoint};
use futures_util::future::join_all;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::{FleetShared, admit};
use crate::client::{Dial, DirectDialer, MasterApiError, MasterClient, Stream};
use crate::text::chain;

const INITIAL_BACKOFF: Duration = Duration::from_millis(200);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// A master that takes longer counts as down. It receives the manifests when it reconnects, so the run does
/// not wait.
pub(super) const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);
/// The assumed speed of a slow link. The publish timeout grows with the payload at this rate.
const MIN_BYTES_PER_SECOND: usize = 256 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection to one master, which reconnects until it is dropped.
pub(super) struct MasterConnection {
    reach: NodeEndpoint,
    handle: MasterHandle,
    attempted: watch::Receiver<bool>,
    up: Arc<AtomicBool>,
    retry_now: Arc<Notify>,
    task: JoinHandle<()>,
}

/// A cloneable handle for sending requests to one master.
#[derive(Clone)]
pub(super) struct MasterHandle {
    shared: Arc<FleetShared>,
    client: Arc<MasterClient>,
    up: Arc<AtomicBool>,
}

/// Dials a master's API directly, and falls back to an SSH tunnel.
struct FallbackDialer {
    shared: Arc<FleetShared>,
    reach: NodeEndpoint,
}

#[async_trait]
impl Dial for FallbackDialer {
    async fn dial(&self) -> io::Result<Box<dyn Stream>> {
        let address = SocketAddr::new(self.reach.address, AGENT_PORT);
        let error = match timeout(CONNECT_TIMEOUT, DirectDialer(address).dial()).await {
            Ok(Ok(stream)) => return Ok(stream),
            // The machine is reachable but its agent is not running yet, so a tunnel would not help.
            Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => return Err(error),
            Ok(Err(error)) => error,
            Err(_) => ErrorKind::TimedOut.into(),
        };
        let Ok(session) = self.shared.session(&self.reach).await else { return Err(error) };
        let tunnel =
            session.tunnel("127.0.0.1", AGENT_PORT, CONNECT_TIMEOUT).await.map_err(io::Error::other)?;
        Ok(Box::new(tunnel))
    }
}

impl MasterConnection {
    pub(super) fn spawn(shared: Arc<FleetShared>, reach: NodeEndpoint) -> Self {
        let (attempted_sender, attempted) = watch::channel(false);
        let (retry_now, up) = (Arc::new(Notify::new()), Arc::new(AtomicBool::new(false)));
        let dialer = FallbackDialer { shared: Arc::clone(&shared), reach: reach.clone() };
        let client = MasterClient::new(reach.peer.name.clone(), Arc::new(dialer), shared.tls.clone());
        let handle = MasterHandle { shared, client: Arc::new(client), up: Arc::clone(&up) };
        let task = tokio::spawn(watch_loop(handle.clone(), attempted_sender, Arc::clone(&retry_now)));
        Self { reach, handle, attempted, up, retry_now, task }
    }

    pub(super) fn reach(&self) -> &NodeEndpoint {
        &self.reach
    }

    /// Returns a handle if the last call to the master succeeded.
    pub(super) fn handle(&self) -> Option<MasterHandle> {
        self.up.load(Ordering::Relaxed).then(|| self.handle.clone())
    }

    /// Waits until the first connection attempt has succeeded or failed.
    pub(super) fn attempted(&self) -> impl Future<Output = ()> + use<> {
        let mut attempted = self.attempted.clone();
        async move {
            let _ = attempted.wait_for(|attempted| *attempted).await;
        }
    }

    /// Skips the current backoff and reconnects immediately.
    pub(super) fn retry_now(&self) {
        self.retry_now.notify_one();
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
        let mut after = 0;
        loop {
            match handle.client.watch(after).await {
                Ok(answer) => {
                    backoff = INITIAL_BACKOFF;
                    // A publish to this master failed in the meantime. Restart the watch so that the master
                    // catches up.
                    if after != 0 && !handle.up.swap(true, Ordering::Relaxed) {
                        after = 0;
                        continue;
                    }
                    if after == 0 {
                        handle.catch_up(&answer).await;
                    }
                    after = answer.cursor;
                    handle.up.store(true, Ordering::Relaxed);
                    let handled = handle.handle_watch_response(answer).await;
                    attempted.send_replace(true);
                    if let Err(error) = handled {
                        tracing::debug!(master = %handle.client.node(), error = chain(&error), "failed to process a watch response");
                        break;
                    }
                }
                Err(error) => {
                    tracing::debug!(master = %handle.client.node(), error = chain(&error), "watch failed");
                    break;
                }
            }
        }
        handle.up.store(false, Ordering::Relaxed);
        attempted.send_replace(true);
        let _ = timeout(backoff, retry_now.notified()).await;
        backoff = (backoff * 2).min(MAX_BACKOFF);
    }
}

impl MasterHandle {
    /// The master's API.
    pub(super) fn client(&self) -> &MasterClient {
        &self.client
    }

    /// Sends a reconnected master the manifests that it missed.
    async fn catch_up(&self, answer: &WatchResponse) {
        let missed: Vec<SignedManifest> = {
            let latest = self.shared.latest.lock().unwrap_or_else(PoisonError::into_inner);
            let newer = |signed: &&SignedManifest| {
                answer.published.get(&signed.node).is_none_or(|stored| stored.generation < signed.generation)
            };
            latest.values().filter(newer).cloned().collect()
        };
        if !missed.is_empty()
            && let Err(error) = self.client.publish(&missed).await
        {
            tracing::warn!(master = %self.client.node(), error = chain(&error), "failed to publish missed manifests");
        }
    }

    /// Fetches the master's own manifest. Returns `None` if the master refuses or the manifest cannot be
    /// verified or parsed.
    async fn own_manifest(&self) -> Result<Option<Manifest>, MasterApiError> {
        match self.client.manifest(self.client.node()).await {
            Ok(signed) => Ok(self.shared.trust.verify_manifest(&signed)),
            Err(MasterApiError::Refused { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn handle_watch_response(&self, answer: WatchResponse) -> Result<(), MasterApiError> {
        let notify = |news| {
            let _ = self.shared.updates_sender.send(news);
        };
        let distribution = || self.shared.distribution.lock().unwrap_or_else(PoisonError::into_inner);
        let own = answer.published.contains_key(self.client.node());
        for (node, published) in answer.published {
            distribution().record_stored(self.client.node(), &node, published.generation);
            notify(FleetEvent::Published(node, published));
        }
        for heartbeat in answer.statuses {
            distribution().record_applied(&heartbeat.status.node, heartbeat.status.generation);
            notify(FleetEvent::Status(Box::new(heartbeat.status), heartbeat.age_ms));
        }
        if !answer.joins.is_empty() {
            self.admit(answer.joins).await;
        }
        if own && let Some(manifest) = self.own_manifest().await? {
            notify(FleetEvent::MasterManifest(Arc::new(manifest)));
        }
        Ok(())
    }

    async fn admit(&self, joins: Vec<JoinRequest>) {
        let decisions = admit::decide(&self.shared, joins).await;
        if let Err(error) = self.client.decide_joins(&decisions).await {
            tracing::warn!(master = %self.client.node(), error = chain(&error), "failed to send join decisions");
        }
    }
}

/// Publishes manifests to every reachable master. The other masters receive them when they reconnect.
pub(super) async fn publish(
    shared: &FleetShared,
    handles: Vec<MasterHandle>,
    manifests: &[SignedManifest],
) -> Result<BTreeMap<NodeName, String>, Failure> {
    let bytes: usize = manifests.iter().map(|signed| signed.manifest.len()).sum();
    let time_limit = PUBLISH_TIMEOUT + Duration::from_secs((bytes / MIN_BYTES_PER_SECOND) as u64);
    let sends = handles.iter().map(|handle| async move {
        let sent = match timeout(time_limit, handle.client.publish(manifests)).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(error)) => Err(chain(&error)),
            Err(_) => Err(format!("{} did not respond", handle.client.node())),
        };
        if sent.is_err() {
            handle.up.store(false, Ordering::Relaxed);
        }
        sent
    });
    let mut refused = BTreeMap::new();
    let (mut accepted, mut failure) = (false, None);
    for answer in join_all(sends).await {
        match answer {
            Ok(answer) => {
                accepted = true;
                refused.extend(answer.refused);
            }
            Err(error) => failure = Some(error),
        }
    }
    if !accepted {
        let reason = failure.unwrap_or_else(|| "no master is reachable yet".to_owned());
        return Err(Failure::new(
            FailureClass::Transient,
            format!("failed to publish manifests to any master: {reason}"),
        ));
    }
    let mut latest = shared.latest.lock().unwrap_or_else(PoisonError::into_inner);
    for signed in manifests.iter().filter(|signed| !refused.contains_key(&signed.node)) {
        latest.insert(signed.node.clone(), signed.clone());
    }
    Ok(refused)
}
