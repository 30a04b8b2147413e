//! The HTTPS API that every node serves, and the tasks that connect a node to the masters.
//!
//! ```text
//! CLI ──PUT manifests──▶ Relay (on masters) ◀──long poll: manifest── node
//! CLI ◀──long poll: watch── Relay ◀──PUT status── node
//! ```
//! [`castrum_model::wire`] defines the calls. Callers are identified by their client certificate. A caller
//! without one can only request to join and download the agent binary.

mod agent_binaries;
mod body;
mod caller;
mod error;
mod heartbeat;
mod manifest_watch;
mod rate_limit;
mod revocations;
mod routes;
mod server;

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use castrum_model::availability::{Availability, DecommissionProgress, DecommissionStep, RemainingWorkloads};
use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, Digest, NodeName, Role};
use castrum_model::preflight::Preflight;
use castrum_model::status::NodeStatus;
use castrum_model::wire::LONG_POLL_SECONDS;
use tokio::sync::{Semaphore, watch};

use crate::artifact_store::{ArtifactStore, ArtifactStoreError};
use crate::client::{Client, MasterSelector};
use crate::cluster::Cluster;
use crate::identity::{Identity, Tls};
use crate::preflight::ProbeListeners;
use crate::relay::Relay;
use crate::renewal::CertificateReport;
use crate::sync::lock;
use agent_binaries::AgentBinaries;
use rate_limit::TokenBucket;
use revocations::RevokedKeys;

pub use heartbeat::{report, wait_until_serving};
pub use manifest_watch::follow;
pub use revocations::follow_revocations;
pub use server::serve;

/// Garbage collection spares the blobs that were used more recently. It runs hourly, and a failed patch needs the earlier bundles.
const GC_MIN_AGE: Duration = Duration::from_hours(4);

/// Why the API cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    #[error("failed to open the artifact store")]
    ArtifactStore(#[source] ArtifactStoreError),
    #[error("failed to open the relayed manifests")]
    Relay(#[source] std::io::Error),
}

/// The result of a request from a peer. The error is a one-line message for the caller.
pub type PeerFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, String>> + Send + 'a>>;

/// The operations that peers can request from this node's components.
pub trait PeerService: Send + Sync {
    fn set_availability(
        &self,
        component: ComponentName,
        node: NodeName,
        availability: Availability,
    ) -> PeerFuture<'_, RemainingWorkloads>;

    /// Applies the mode `step` to `node` in components that support draining, and sums up what remains.
    fn decommission(&self, node: NodeName, step: DecommissionStep) -> PeerFuture<'_, DecommissionProgress>;
}

/// Timeouts and resource limits of the API. The defaults suit a cluster of thousands of nodes.
#[derive(Debug, Clone)]
pub struct Limits {
    /// The longest time that the server holds a long poll open.
    pub long_poll: Duration,
    pub handshake: Duration,
    /// The timeout for request headers, which also limits idle connections.
    pub header_timeout: Duration,
    pub body: Duration,
    /// How long a client may stop reading a response before it is disconnected.
    pub stall_timeout: Duration,
    /// The maximum number of authenticated connections.
    pub member_connections: usize,
    /// The maximum number of connections that are unauthenticated or still in the TLS handshake.
    pub anonymous_connections: usize,
    /// The maximum number of unauthenticated connections from one address. Many nodes may share an address
    /// through NAT.
    pub anonymous_connections_per_address: usize,
    /// The maximum number of concurrent blob downloads by authenticated callers.
    pub blobs: usize,
    /// The maximum number of concurrent blob downloads by unauthenticated callers. A separate limit keeps
    /// them from starving the cluster's nodes.
    pub anonymous_blobs: usize,
    /// The rate limit for join requests from all callers together. Bursts may be eight times as large.
    pub joins_per_second: u32,
    pub probes: usize,
    pub joins_pending: usize,
    pub joins_per_node: usize,
    /// The size limit for a join request or a preflight probe request, in bytes.
    pub join_body: usize,
    /// The size limit for a status report, in bytes.
    pub status_body: usize,
    /// The size limit for a renewal request, which contains a manifest, in bytes.
    pub renewal_body: usize,
    /// The size limit for a request from the CLI, in bytes.
    pub installer_body: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            long_poll: Duration::from_secs(LONG_POLL_SECONDS),
            handshake: Duration::from_secs(5),
            header_timeout: Duration::from_secs(15),
            body: Duration::from_secs(30),
            stall_timeout: Duration::from_mins(1),
            member_connections: 4096,
            anonymous_connections: 512,
            anonymous_connections_per_address: 64,
            blobs: 24,
            anonymous_blobs: 8,
            joins_per_second: 64,
            probes: 16,
            joins_pending: 1024,
            joins_per_node: 8,
            join_body: 16 * 1024,
            status_body: 512 * 1024,
            renewal_body: 2 * 1024 * 1024,
            installer_body: 8 * 1024 * 1024,
        }
    }
}

/// State shared by the API handlers and background tasks.
pub struct Context {
    pub identity: Arc<Identity>,
    pub artifact_store: Arc<ArtifactStore>,
    pub(crate) tls: Tls,
    pub(crate) peers: Arc<dyn PeerService>,
    pub(crate) status: watch::Receiver<NodeStatus>,
    pub(crate) cluster: Arc<Cluster>,
    agents: AgentBinaries,
    revoked: RevokedKeys,
    pub(crate) certificates: Mutex<CertificateReport>,
    /// The sequence number of the last status that a master acknowledged.
    acknowledged: watch::Sender<u64>,
    limits: Limits,
    blobs: Arc<Semaphore>,
    anonymous_blobs: Arc<Semaphore>,
    probes: Semaphore,
    joins: Mutex<TokenBucket>,
    /// The preflight requirements, and whether nothing is installed on the machine yet.
    preflight: Mutex<Option<(Arc<Preflight>, bool)>>,
    pub(crate) listeners: ProbeListeners,
}

impl std::fmt::Debug for Context {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context").field("node", &self.identity.node).finish_non_exhaustive()
    }
}

impl Context {
    /// Creates the context. `status` provides the node's current status.
    pub fn new(
        identity: Arc<Identity>,
        tls: Tls,
        peers: Arc<dyn PeerService>,
        status: watch::Receiver<NodeStatus>,
        limits: Limits,
    ) -> Result<Arc<Self>, ApiError> {
        let open_relay = || Relay::open(Arc::clone(&identity), limits.joins_pending, limits.joins_per_node);
        let cluster = Arc::new(Cluster {
            node: identity.node.clone(),
            client: Client { tls: Arc::clone(&tls.client), port: identity.api_port },
            masters: MasterSelector::new(&identity.node, &identity.masters),
            relay: (identity.role == Role::Master).then(open_relay).transpose().map_err(ApiError::Relay)?,
        });
        let artifact_store = ArtifactStore::with_cluster(&identity.root, Arc::clone(&cluster));

        let joins = TokenBucket::new(limits.joins_per_second * 8, limits.joins_per_second, Instant::now());
        Ok(Arc::new(Self {
            artifact_store: Arc::new(artifact_store.map_err(ApiError::ArtifactStore)?),
            agents: AgentBinaries::open(identity.paths().state().join("agents")),
            revoked: RevokedKeys::open(identity.paths().state().join("revoked-keys.json")),
            certificates: Mutex::default(),
            acknowledged: watch::Sender::new(0),
            blobs: Arc::new(Semaphore::new(limits.blobs)),
            anonymous_blobs: Arc::new(Semaphore::new(limits.anonymous_blobs)),
            probes: Semaphore::new(limits.probes),
            joins: Mutex::new(joins),
            preflight: Mutex::default(),
            listeners: ProbeListeners::default(),
            identity,
            tls,
            peers,
            status,
            cluster,
            limits,
        }))
    }

    /// Records the list of masters and the agent binaries from the newest manifest. The masters from
    /// the last enrollment are kept as a fallback, because all masters in the manifest may be lost.
    pub fn update_from_manifest(&self, manifest: &Manifest) {
        self.cluster.masters.replace(&manifest.masters, &self.identity.masters);
        let agents = [&manifest.agent].into_iter().chain(&manifest.other_agents);
        self.agents.record(&agents.map(|agent| agent.digest.clone()).collect::<Vec<_>>());
    }

    /// Returns the agent binaries that unauthenticated machines may download: the cluster's current and
    /// recent versions, the one running here, and the one that this machine was installed with.
    pub fn agent_binaries(&self) -> BTreeSet<Digest> {
        let running = self.status.borrow().agent.clone();
        self.agents.all().into_iter().chain(running).chain(self.identity.agent.clone()).collect()
    }

    /// Waits until a master (on a master: its own relay) accepts a status other than the initial one.
    pub async fn wait_until_acknowledged(&self) {
        // `wait_for` cannot fail, because `self` owns the sender.
        drop(self.acknowledged.subscribe().wait_for(|number| *number > 0).await);
    }

    /// Sets the preflight requirements that are used to answer port probes. `is_fresh` means that nothing is
    /// installed yet.
    pub fn set_preflight(&self, requirements: Option<Arc<Preflight>>, is_fresh: bool) {
        *lock(&self.preflight) = requirements.map(|preflight| (preflight, is_fresh));
    }

    /// Removes blobs that have been unused for hours, except those in `keep`, the downloadable agent binaries and, on a
    /// master, the blobs of relayed manifests.
    pub fn collect_garbage(&self, keep: &BTreeSet<Digest>) -> Result<(), ArtifactStoreError> {
        let mut keep = keep.clone();
        keep.extend(self.agent_binaries());
        if let Some(relay) = &self.cluster.relay {
            keep.extend(relay.blobs());
        }
        self.artifact_store.collect_garbage(&keep, GC_MIN_AGE)
    }

    /// On a master, downloads the programs that only other nodes run. They are uploaded to one master, and must outlive it.
    pub async fn replicate_software(&self) {
        for blob in self.cluster.relay.iter().flat_map(Relay::software) {
            if let Err(error) = self.artifact_store.fetch(&blob).await {
                tracing::debug!(%error, "failed to replicate a blob");
            }
        }
    }

    /// On a master, removes backup snapshots that no manifest has referenced for `unreferenced_for`. This does not
    /// wait for garbage collection, because snapshots are unencrypted and every master receives a copy.
    pub fn remove_unused_snapshots(&self, unreferenced_for: Duration) -> Result<(), ArtifactStoreError> {
        let Some(relay) = &self.cluster.relay else { return Ok(()) };
        self.artifact_store.remove(&relay.take_unused_snapshots(unreferenced_for))
    }
}
