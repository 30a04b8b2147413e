//! A master's copy of the newest manifest and status of each node, and of the pending join requests.
//!
//! Every change advances a cursor. A watcher long-polls for the changes after its cursor.

mod change_log;
mod download_trees;
mod joins;
mod manifests;
mod statuses;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use castrum_model::manifest::{Blob, Peer, SignedManifest};
use castrum_model::names::{Digest, NodeName};
use castrum_model::status::NodeStatus;
use castrum_model::trust::JoinRequest;
use castrum_model::wire::{JoinDecision, JoinResponse, ManifestVersion, STATE_COPY_FILE, StateCopy};
use tokio::sync::watch;

use crate::host::files::{FileError, write_atomic};
use crate::identity::Identity;
use crate::sync::lock;
use change_log::ChangeLog;
use download_trees::DownloadTrees;
use joins::Joins;
use manifests::Manifests;
use statuses::Statuses;

pub(crate) use joins::JoinQueueError;
pub(crate) use manifests::PublishError;
pub(crate) use statuses::StaleIncarnation;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum ChangeKey {
    Status(NodeName),
    Manifest(NodeName),
    Join(NodeName, Digest),
}

/// Holds manifests for the nodes to fetch, and statuses and join requests for the CLI to watch.
#[derive(Debug)]
pub(crate) struct Relay {
    identity: Arc<Identity>,
    state: Mutex<State>,
    cursor: watch::Sender<u64>,
}

#[derive(Debug)]
struct State {
    changes: ChangeLog<ChangeKey>,
    manifests: Manifests,
    statuses: Statuses,
    joins: Joins,
    downloads: DownloadTrees,
    /// Wakes the long polls that wait for a newer manifest of a node.
    generations: BTreeMap<NodeName, watch::Sender<u64>>,
}

impl Relay {
    /// Opens the relay with the manifests stored on disk. Corrupt ones are skipped.
    pub(crate) fn open(
        identity: Arc<Identity>,
        max_joins: usize,
        max_joins_per_node: usize,
    ) -> io::Result<Self> {
        let manifests = Manifests::open(&identity)?;
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let mut changes = ChangeLog::new(u64::try_from(since_1970.as_micros()).unwrap_or_default());
        for node in manifests.nodes() {
            changes.touch(ChangeKey::Manifest(node.clone()));
        }
        let cursor = watch::Sender::new(changes.newest());
        let joins = Joins::new(max_joins, max_joins_per_node);
        let statuses = Statuses::default();
        let generations = BTreeMap::new();
        let downloads = DownloadTrees::default();
        let state = State { changes, manifests, statuses, joins, downloads, generations };
        Ok(Self { identity, state: Mutex::new(state), cursor })
    }

    /// Stores a correctly signed, newer manifest. Repeating the stored one is a no-op; any other is an error.
    pub(crate) fn publish(&self, signed: &SignedManifest) -> Result<(), PublishError> {
        // The signature check is the expensive part, so it runs outside the lock.
        let head = self.identity.verify_signature(signed).map_err(PublishError::Unverified)?;
        let mut state = lock(&self.state);
        if state.manifests.insert(signed, &head)? {
            if let Some(waiting) = state.generations.get(&signed.node) {
                waiting.send_replace(signed.generation);
            }
            self.changed(&mut state, ChangeKey::Manifest(signed.node.clone()));
        }
        Ok(())
    }

    /// Waits up to `max_wait` for a manifest of `node` with a generation above `after`. Returns `None` on
    /// timeout.
    pub(crate) async fn wait_for_manifest(
        &self,
        node: &NodeName,
        after: u64,
        max_wait: Duration,
    ) -> Option<io::Result<SignedManifest>> {
        let mut waiting = {
            let mut state = lock(&self.state);
            let newest = state.manifests.generation(node);
            let waiting = state.generations.entry(node.clone()).or_insert_with(|| watch::Sender::new(newest));
            waiting.subscribe()
        };
        let woken = tokio::time::timeout(max_wait, waiting.wait_for(|generation| *generation > after)).await;
        woken.ok()?.ok()?;
        Some(lock(&self.state).manifests.read(node))
    }

    /// Records a node's status, unless a later one has arrived. Fails if its machine was replaced. Watchers
    /// get `json` unchanged, including fields that this version does not know.
    pub(crate) fn record_status(
        &self,
        status: &NodeStatus,
        json: Bytes,
        from: Option<IpAddr>,
    ) -> Result<(), StaleIncarnation> {
        let mut state = lock(&self.state);
        if state.statuses.record(status, json, from, Instant::now())? {
            self.changed(&mut state, ChangeKey::Status(status.node.clone()));
        }
        Ok(())
    }

    /// The copy of the CLI's state. A damaged one counts as none, so that the next run replaces it.
    pub(crate) fn state_copy(&self) -> Option<StateCopy> {
        let json = std::fs::read(self.identity.paths().at(STATE_COPY_FILE)).ok()?;
        serde_json::from_slice(&json).ok()
    }

    /// Stores `copy` if its serial is higher than that of the stored one.
    pub(crate) fn store_state_copy(&self, copy: &StateCopy) -> Result<(), FileError> {
        let _exclusive = lock(&self.state);
        if self.state_copy().is_some_and(|stored| stored.serial >= copy.serial) {
            return Ok(());
        }
        let json = serde_json::to_vec(copy).expect("a copy is plain data");
        write_atomic(&self.identity.paths().at(STATE_COPY_FILE), &json, 0o600)
    }

    pub(crate) fn nodes(&self) -> Vec<Peer> {
        lock(&self.state).statuses.nodes(Instant::now())
    }

    /// Returns some of the nodes that report having the blob.
    pub(crate) fn holders(&self, digest: &Digest) -> Vec<Peer> {
        lock(&self.state).statuses.holders(digest)
    }

    /// Adds `node` to the blob's download tree, and returns the node that it should download from. Returns `None`
    /// if it should use the masters, as it must for a backup snapshot or a blob outside its manifest.
    pub(crate) fn upstream(&self, digest: &Digest, node: Peer) -> Option<Peer> {
        let mut state = lock(&self.state);
        if !state.manifests.needs_software(&node.name, digest) {
            return None;
        }
        state.downloads.join(digest, node, Instant::now())
    }

    pub(crate) fn blobs(&self) -> BTreeSet<Digest> {
        lock(&self.state).manifests.blobs()
    }

    /// Like [`Self::blobs`], without the snapshots.
    pub(crate) fn software(&self) -> BTreeSet<Blob> {
        lock(&self.state).manifests.software()
    }

    /// Returns the backup snapshots that manifests stopped referencing at least `unreferenced_for` ago. Each
    /// is returned only once.
    pub(crate) fn take_unused_snapshots(&self, unreferenced_for: Duration) -> BTreeSet<Digest> {
        lock(&self.state).manifests.take_unused_snapshots(unreferenced_for)
    }

    /// The nodes that restore from this blob, or `None` if the blob is not a known snapshot.
    pub(crate) fn snapshot_readers(&self, digest: &Digest) -> Option<Vec<NodeName>> {
        lock(&self.state).manifests.snapshot_readers(digest)
    }

    /// Queues a join request, and waits up to `max_wait` for the CLI's decision; `Pending` if none comes.
    pub(crate) async fn join(
        &self,
        request: JoinRequest,
        from: IpAddr,
        max_wait: Duration,
    ) -> Result<JoinResponse, JoinQueueError> {
        let mut answer = {
            let mut state = lock(&self.state);
            state.expire();
            let node = request.statement.node.clone();
            let csr = Digest::of(&request.statement.csr);
            let answer = state.joins.submit(request, from, Instant::now())?;
            if answer.borrow().is_none() {
                self.changed(&mut state, ChangeKey::Join(node, csr));
            }
            answer
        };

        let decided = tokio::time::timeout(max_wait, answer.wait_for(Option::is_some)).await;
        Ok(decided.ok().and_then(|decision| decision.ok()?.clone()).unwrap_or(JoinResponse::Pending))
    }

    pub(crate) fn decide(&self, decisions: Vec<JoinDecision>) {
        let mut state = lock(&self.state);
        for decision in decisions {
            state.changes.remove(&ChangeKey::Join(decision.node.clone(), decision.csr.clone()));
            state.joins.decide(decision, Instant::now());
        }
    }

    /// Returns the changes after the cursor `after`, as a [`castrum_model::wire::WatchResponse`] in JSON.
    /// Waits up to `max_wait` if there are none.
    pub(crate) async fn watch(&self, after: u64, max_wait: Duration) -> Result<Bytes, serde_json::Error> {
        if after > 0 && after <= *self.cursor.borrow() {
            let mut cursor = self.cursor.subscribe();
            // A timeout is not an error: the response is then empty.
            drop(tokio::time::timeout(max_wait, cursor.wait_for(|now| *now > after)).await);
        }
        let mut state = lock(&self.state);
        state.expire();
        state.watch_response(after)
    }

    fn changed(&self, state: &mut State, subject: ChangeKey) {
        let number = state.changes.touch(subject);
        self.cursor.send_replace(number);
    }
}

impl State {
    fn expire(&mut self) {
        for (node, csr) in self.joins.expire(Instant::now()) {
            self.changes.remove(&ChangeKey::Join(node, csr));
        }
    }

    /// Builds the watch response by hand, because statuses are stored as raw JSON. A parsed status would need ten
    /// times the memory.
    fn watch_response(&self, after: u64) -> Result<Bytes, serde_json::Error> {
        let now = Instant::now();
        let mut statuses = Vec::new();
        let mut joins: Vec<&JoinRequest> = Vec::new();
        let mut published: BTreeMap<&NodeName, &ManifestVersion> = BTreeMap::new();
        for subject in self.changes.since(after) {
            match subject {
                ChangeKey::Status(node) => {
                    if let Some((age_ms, json)) = self.statuses.latest(node, now) {
                        statuses.extend_from_slice(if statuses.is_empty() { b"" } else { b"," });
                        statuses.extend_from_slice(format!("{{\"age_ms\":{age_ms},\"status\":").as_bytes());
                        statuses.extend_from_slice(json);
                        statuses.push(b'}');
                    }
                }
                ChangeKey::Manifest(node) => {
                    published.extend(self.manifests.published(node).map(|version| (node, version)));
                }
                ChangeKey::Join(node, csr) => joins.extend(self.joins.pending(node, csr)),
            }
        }

        let mut out = format!("{{\"cursor\":{},\"statuses\":[", self.changes.newest()).into_bytes();
        out.append(&mut statuses);
        out.extend_from_slice(b"],\"joins\":");
        serde_json::to_writer(&mut out, &joins)?;
        out.extend_from_slice(b",\"published\":");
        serde_json::to_writer(&mut out, &published)?;
        out.push(b'}');
        Ok(Bytes::from(out))
    }
}

/// How long an agent keeps a downloaded bundle for other nodes.
pub(crate) const FORWARDING_TIME: Duration = Duration::from_mins(1);
