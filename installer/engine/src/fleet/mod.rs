//! Access to real nodes: SSH for installing the agent and uploading artifacts, and the agent API for
//! everything else.

mod admit;
mod connection;
mod decommission;
mod enroll;
pub mod identify;
mod login;
mod manifest_sync;
mod readmit;
pub mod shell;
mod upload;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use castrum_artifacts::Cache;
use castrum_model::availability::{DecommissionProgress, DecommissionStep};
use castrum_model::manifest::{Blob, SignedManifest};
use castrum_model::names::{ClusterId, NodeName, Role};
use castrum_provider::{Enrollment, Failure, Fleet, FleetEvent, NodeEndpoint, Publication};
use castrum_provider_ssh::SshOptions;
use castrum_transport::Session;
use tokio::sync::{Mutex as AsyncMutex, mpsc};

use crate::backup::{Snapshots, SshAccess};
use crate::client::ClientTls;
use crate::keyring::trust::Trust;
use crate::text::denied;
use connection::{MasterConnection, MasterHandle};
use manifest_sync::ManifestDistribution;
pub use manifest_sync::ManifestSyncScope;
pub use readmit::RecoveredNode;

/// The nodes of a real cluster.
pub struct RealFleet {
    shared: Arc<FleetShared>,
    manifest_sync_scope: ManifestSyncScope,
    connections: Mutex<BTreeMap<NodeName, MasterConnection>>,
    updates_receiver: AsyncMutex<mpsc::UnboundedReceiver<FleetEvent>>,
}

/// State shared by master connections, enrollments and uploads.
struct FleetShared {
    cluster: ClusterId,
    trust: Arc<Trust>,
    blobs: Cache,
    snapshots: Snapshots,
    ssh: SshOptions,
    tls: ClientTls,
    /// The newest manifest of each node that was published in this run.
    latest: Mutex<BTreeMap<NodeName, SignedManifest>>,
    distribution: Mutex<ManifestDistribution>,
    sessions: AsyncMutex<BTreeMap<NodeName, Session>>,
    endpoints: Mutex<BTreeMap<NodeName, NodeEndpoint>>,
    /// The state found on nodes that joined with a lost keyring.
    recovered: Mutex<BTreeMap<NodeName, RecoveredNode>>,
    updates_sender: mpsc::UnboundedSender<FleetEvent>,
}

/// Options of [`RealFleet::new`].
pub struct FleetOptions {
    /// The cluster.
    pub cluster: ClusterId,
    /// The cluster's keyring.
    pub trust: Arc<Trust>,
    /// The local cache of bundles.
    pub blobs: Cache,
    /// The snapshots of pending restores.
    pub snapshots: Snapshots,
    /// The user's SSH configuration and identities, for existing hosts.
    pub ssh: SshOptions,
    /// The TLS configuration of this run.
    pub tls: ClientTls,
    /// The nodes whose manifests are synced between masters after connecting.
    pub manifest_sync_scope: ManifestSyncScope,
}

impl RealFleet {
    /// Creates a fleet without connecting to any node.
    pub fn new(options: FleetOptions) -> Self {
        let (updates_sender, news) = mpsc::unbounded_channel();
        let FleetOptions { cluster, trust, blobs, snapshots, ssh, tls, manifest_sync_scope } = options;
        let shared = FleetShared {
            cluster,
            trust,
            blobs,
            snapshots,
            ssh,
            tls,
            latest: Mutex::new(BTreeMap::new()),
            distribution: Mutex::default(),
            sessions: AsyncMutex::new(BTreeMap::new()),
            endpoints: Mutex::new(BTreeMap::new()),
            recovered: Mutex::new(BTreeMap::new()),
            updates_sender,
        };
        Self {
            shared: Arc::new(shared),
            manifest_sync_scope,
            connections: Mutex::default(),
            updates_receiver: AsyncMutex::new(news),
        }
    }

    /// Returns handles to the masters that are currently reachable.
    fn reachable_masters(&self) -> Vec<MasterHandle> {
        let connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        connections.values().filter_map(MasterConnection::handle).collect()
    }

    /// Reconnects to `node` without waiting for the backoff. Called once its agent is running.
    fn reconnect_now(&self, node: &NodeName) {
        let connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(contact) = connections.get(node) {
            contact.retry_now();
        }
    }

    /// Adopts SSH sessions to nodes that do not trust this keyring yet, and the state found on those nodes.
    pub async fn adopt_sessions(
        &self,
        sessions: BTreeMap<NodeName, Session>,
        recovered: BTreeMap<NodeName, RecoveredNode>,
    ) {
        self.shared.sessions.lock().await.extend(sessions);
        self.shared.recovered.lock().unwrap_or_else(PoisonError::into_inner).extend(recovered);
    }

    /// Records the addresses of nodes without connecting to them.
    pub fn remember(&self, nodes: &[NodeEndpoint]) {
        for reach in nodes {
            self.shared.remember(reach);
        }
    }
}

#[async_trait]
impl SshAccess for RealFleet {
    async fn session(&self, reach: &NodeEndpoint) -> Result<Session, Failure> {
        self.shared.session(reach).await
    }
}

#[async_trait]
impl Fleet for RealFleet {
    fn set_endpoints(&self, nodes: Vec<NodeEndpoint>) {
        let mut connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        for reach in nodes {
            self.shared.remember(&reach);
            let name = reach.peer.name.clone();
            if reach.role == Role::Master
                && connections.get(&name).is_none_or(|contact| *contact.reach() != reach)
            {
                connections.insert(name, MasterConnection::spawn(Arc::clone(&self.shared), reach));
            }
        }
    }

    async fn wait_for_first_contact(&self) {
        let tries: Vec<_> = {
            let connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
            connections.values().map(MasterConnection::attempted).collect()
        };
        for tried in tries {
            tried.await;
        }
        manifest_sync::sync_manifests(&self.shared, self.reachable_masters(), &self.manifest_sync_scope)
            .await;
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
        let signed = self.shared.trust.sign(manifests).map_err(|error| denied(&error))?;
        connection::publish(&self.shared, self.reachable_masters(), &signed).await
    }

    async fn decommission(
        &self,
        node: &NodeName,
        leave: DecommissionStep,
    ) -> Result<DecommissionProgress, Failure> {
        decommission::leave(self.reachable_masters(), node, leave).await
    }

    async fn next_events(&self) -> Vec<FleetEvent> {
        let mut news = self.updates_receiver.lock().await;
        let mut all = Vec::new();
        match news.recv().await {
            Some(first) => all.push(first),
            // The sender lives as long as this fleet.
            None => std::future::pending().await,
        }
        while let Ok(next) = news.try_recv() {
            all.push(next);
        }
        all
    }
}

impl FleetShared {
    fn remember(&self, reach: &NodeEndpoint) {
        let mut endpoints = self.endpoints.lock().unwrap_or_else(PoisonError::into_inner);
        endpoints.insert(reach.peer.name.clone(), reach.clone());
    }

    /// The masters that accept the keyring's SSH key, which excludes existing hosts.
    fn masters(&self) -> Vec<NodeEndpoint> {
        let endpoints = self.endpoints.lock().unwrap_or_else(PoisonError::into_inner);
        let masters =
            endpoints.values().filter(|reach| reach.role == Role::Master && reach.existing.is_none());
        masters.cloned().collect()
    }

    fn endpoint_of(&self, node: &NodeName) -> Option<NodeEndpoint> {
        self.endpoints.lock().unwrap_or_else(PoisonError::into_inner).get(node).cloned()
    }
}
