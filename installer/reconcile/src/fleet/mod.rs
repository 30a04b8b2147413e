//! Access to real nodes: SSH for installing the node agent and uploading artifacts, and the node agent's API
//! for everything else.

mod admit;
mod connection;
mod dial;
mod distribution;
mod enroll;
mod hook;
pub mod identify;
mod login;
mod manifest_sync;
mod readmit;
mod shared;
pub mod shell;
mod upload;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use castrum_model::availability::{DecommissionProgress, DecommissionStep};
use castrum_model::hooks::HookRun;
use castrum_model::manifest::Blob;
use castrum_model::names::{Digest, NodeName, Role};
use castrum_model::wire::StateCopy;
use castrum_provider::{Enrollment, Failure, Fleet, FleetEvent, NodeEndpoint, Publication};
use castrum_state::text::chain;
use castrum_transport::Session;
use futures_util::future::join_all;
use tokio::sync::{Mutex as AsyncMutex, Notify, mpsc};

use crate::failure::denied;
use connection::{MasterConnection, MasterHandle};
use shared::{FleetShared, lock};

pub use distribution::ManifestSyncScope;
pub use shared::{Bastions, FleetOptions, RecoveredNode};

/// The nodes of a real cluster.
pub struct RealFleet {
    shared: Arc<FleetShared>,
    connections: Mutex<BTreeMap<NodeName, MasterConnection>>,
    updates_receiver: AsyncMutex<mpsc::UnboundedReceiver<FleetEvent>>,
}

impl RealFleet {
    /// Creates a fleet without connecting to any node.
    pub fn new(options: FleetOptions) -> Self {
        let (updates_sender, updates_receiver) = mpsc::unbounded_channel();

        let shared = FleetShared {
            options,
            latest: Mutex::default(),
            state_copy: Mutex::default(),
            found_newer_state: Notify::new(),
            distribution: Mutex::default(),
            sessions: AsyncMutex::default(),
            endpoints: Mutex::default(),
            recovered: Mutex::default(),
            updates_sender,
        };

        Self {
            shared: Arc::new(shared),
            connections: Mutex::default(),
            updates_receiver: AsyncMutex::new(updates_receiver),
        }
    }

    fn reachable_masters(&self) -> Vec<MasterHandle> {
        lock(&self.connections).values().filter_map(MasterConnection::handle).collect()
    }

    /// If `node` is a master, reconnects without waiting for the backoff. Called once it is enrolled.
    fn reconnect_now(&self, node: &NodeName) {
        if let Some(connection) = lock(&self.connections).get(node) {
            connection.retry_now.notify_one();
        }
    }

    /// Adopts SSH sessions to nodes that do not trust this keyring yet, and the state found on those nodes.
    pub async fn adopt_sessions(
        &self,
        sessions: BTreeMap<NodeName, Session>,
        recovered: BTreeMap<NodeName, RecoveredNode>,
    ) {
        self.shared.sessions.lock().await.extend(sessions);
        lock(&self.shared.recovered).extend(recovered);
    }

    /// Records the addresses of nodes without connecting to them.
    pub fn remember(&self, nodes: &[NodeEndpoint]) {
        lock(&self.shared.endpoints).extend(nodes.iter().map(|node| (node.peer.name.clone(), node.clone())));
    }

    /// Returns an SSH session to a node, reusing an open one if possible.
    pub async fn session(&self, endpoint: &NodeEndpoint) -> Result<Session, Failure> {
        self.shared.session(endpoint).await
    }
}

#[async_trait]
impl Fleet for RealFleet {
    fn set_endpoints(&self, nodes: Vec<NodeEndpoint>) {
        self.remember(&nodes);
        let mut connections = lock(&self.connections);
        for endpoint in nodes {
            let name = endpoint.peer.name.clone();
            if endpoint.role == Role::Master
                && connections.get(&name).is_none_or(|connection| connection.endpoint != endpoint)
            {
                connections.insert(name, MasterConnection::spawn(Arc::clone(&self.shared), endpoint));
            }
        }
    }

    async fn wait_for_first_contact(&self) {
        let attempts: Vec<_> =
            lock(&self.connections).values().map(|connection| connection.attempted.clone()).collect();
        for mut attempted in attempts {
            let _ = attempted.wait_for(|attempted| *attempted).await;
        }
        manifest_sync::sync_manifests(&self.shared, self.reachable_masters()).await;
    }

    async fn enroll(&self, enrollment: &Enrollment) -> Result<(), Failure> {
        enroll::enroll(&self.shared, enrollment).await?;
        self.reconnect_now(&enrollment.endpoint.peer.name);
        Ok(())
    }

    async fn readmit(&self, enrollment: &Enrollment) -> Result<(), Failure> {
        readmit::readmit(&self.shared, enrollment).await?;
        self.reconnect_now(&enrollment.endpoint.peer.name);
        Ok(())
    }

    async fn upload(
        &self,
        node: &NodeName,
        blobs: &[Blob],
        sent: &(dyn Fn(u64) + Send + Sync),
    ) -> Result<(), Failure> {
        upload::upload_blobs(&self.shared, node, blobs, sent).await
    }

    async fn publish(&self, manifests: &[Publication]) -> Result<BTreeMap<NodeName, String>, Failure> {
        let signed = self.shared.options.trust.sign(manifests).map_err(denied)?;
        connection::publish(&self.shared, self.reachable_masters(), &signed).await
    }

    async fn decommission(
        &self,
        node: &NodeName,
        step: DecommissionStep,
    ) -> Result<DecommissionProgress, Failure> {
        let mut reason = "no master is reachable yet".to_owned();
        // A departing master has already left the quorum store, so it cannot remove itself.
        for master in self.reachable_masters().into_iter().filter(|master| master.client.node() != node) {
            match master.client.decommission(node, step).await {
                Ok(progress) => return Ok(progress),
                Err(error) => reason = chain(&error),
            }
        }
        let message = format!("failed to decommission {node} through any master: {reason}");
        Err(Failure::transient(message))
    }

    async fn run_hook(&self, node: &NodeEndpoint, run: &HookRun) -> Result<(), Failure> {
        hook::run(&self.shared, node, run).await
    }

    async fn store_state(&self, copy: StateCopy) {
        {
            let mut latest = lock(&self.shared.state_copy);
            if latest.as_ref().is_some_and(|latest| latest.serial >= copy.serial) {
                return;
            }
            *latest = Some(copy);
        }
        join_all(self.reachable_masters().iter().map(MasterHandle::send_state)).await;
    }

    async fn send_revocations(&self) {
        // Whatever opens the keyring next reports an error.
        let Ok(keyring) = self.shared.options.trust.keyring() else { return };
        let masters = self.reachable_masters();
        join_all(masters.iter().map(|master| master.send_revocations(keyring.revoked_keys()))).await;
    }

    async fn state_copies(&self, known: Option<&Digest>) -> Vec<StateCopy> {
        let masters = self.reachable_masters();
        let mut copies = Vec::new();
        for response in join_all(masters.iter().map(|master| master.client.state_copy(known))).await {
            match response {
                Ok(copy) => copies.extend(copy),
                Err(error) => {
                    tracing::warn!(error = chain(&error), "failed to compare the state with a master's copy");
                }
            }
        }
        copies
    }

    async fn wait_for_newer_state(&self) {
        self.shared.found_newer_state.notified().await;
    }

    async fn next_events(&self) -> Vec<FleetEvent> {
        let mut events = Vec::new();
        // The sender lives as long as this fleet, so this waits for at least one event.
        self.updates_receiver.lock().await.recv_many(&mut events, usize::MAX).await;
        events
    }
}
