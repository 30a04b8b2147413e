//! The HTTPS API that every node serves, and the tasks that connect a node to the masters.
//!
//! ```text
//! installer ──PUT manifests──▶ Relay (on masters) ◀──long poll: follow── node
//! installer ◀──long poll: watch── Relay ◀──PUT status: report── node
//! ```
//! [`castrum_model::wire`] defines the calls. Callers are identified by their client certificate. A caller without one can
//! only request to join and download the agent binary.

mod agent_binaries;
mod body;
mod caller;
mod error;
mod heartbeat;
mod manifest_watch;
mod rate_limit;
mod requests;
mod routes;
mod server;

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use castrum_model::availability::{Availability, Leave, Left};
use castrum_model::manifest::Peer;
use castrum_model::names::{ComponentName, Digest, NodeName, Role};
use castrum_model::preflight::Preflight;
use castrum_model::status::NodeStatus;
use castrum_model::wire::HOLD_SECONDS;
use serde_json::Value;
use tokio::sync::{Semaphore, watch};

use crate::artifact_store::{Depot, DepotError};
use crate::client::{Client, Masters};
use crate::cluster::Cluster;
use crate::identity::{Identity, Tls};
use crate::preflight::Listeners;
use crate::relay::Relay;
use crate::sync::lock;
use agent_binaries::Agents;
use rate_limit::Bucket;

pub use heartbeat::{answers, report};
pub use manifest_watch::follow;
pub use requests::{AskError, fetch_fact};
pub(crate) use requests::{ask as ask_availability, supersede};
pub use server::serve;

/// Blobs that have just come are often for a manifest that is still on its way.
const COLLECT_AGE: Duration = Duration::from_hours(1);

/// Why the API cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    /// The depot cannot be used.
    #[error("open the depot")]
    Depot(#[source] DepotError),
    /// What was relayed before cannot be read.
    #[error("open the relayed manifests")]
    Relay(#[source] std::io::Error),
}

/// What is done for a peer; the error is for the asker, in a line.
pub type Served<'a, T> = Pin<Box<dyn Future<Output = Result<T, String>> + Send + 'a>>;

/// What a node does for peers, by its components.
pub trait PeerService: Send + Sync {
    /// Who may ask for the fact; `None` if there is no such fact here.
    fn roles(&self, component: &ComponentName, name: &str) -> Option<BTreeSet<Role>>;

    /// Reads it; the error is for the asker, in a line, and holds nothing of the value.
    fn read(&self, component: ComponentName, name: String) -> Served<'_, Value>;

    /// Sets the availability of a node in what the component is for; the error is for the asker, in a line.
    fn set_availability(
        &self,
        component: ComponentName,
        node: NodeName,
        want: Availability,
    ) -> Served<'_, ()>;

    /// Makes members that a node is known by ones no more, but for `own`.
    fn supersede(&self, component: ComponentName, node: NodeName, own: String) -> Served<'_, ()>;

    /// Sees a node off that leaves for good, over all components, and tells what is left of it.
    fn see_off(&self, node: NodeName, leave: Leave) -> Served<'_, Left>;
}

/// What bounds callers. The defaults are for a cluster of thousands of nodes.
#[derive(Debug, Clone)]
pub struct Limits {
    /// How long an answer is held back.
    pub hold: Duration,
    /// How long a TLS handshake may take.
    pub handshake: Duration,
    /// How long the head of a request may take, and an idle connection may last.
    pub head: Duration,
    /// How long a body may take.
    pub body: Duration,
    /// How long somebody may take nothing of an answer.
    pub unread: Duration,
    /// Connections of callers with a certificate.
    pub members: usize,
    /// Connections of callers without one, or of whom it is not known yet.
    pub strangers: usize,
    /// The same, from one address. Many nodes may stand behind one.
    pub strangers_an_address: usize,
    /// Blobs that are given at a time.
    pub blobs: usize,
    /// The same for callers without a certificate, who must not keep members from theirs.
    pub strangers_blobs: usize,
    /// Join requests a second, and how many at once after a quiet time.
    pub joins_a_second: u32,
    /// Questions about ports that are answered at a time.
    pub probes: usize,
    /// Undecided join requests.
    pub joins_pending: usize,
    /// Undecided join requests for one node.
    pub joins_a_node: usize,
    /// The largest body of a join request.
    pub join_body: usize,
    /// The largest body of a status.
    pub status_body: usize,
    /// The largest body of the installer's calls.
    pub installer_body: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            hold: Duration::from_secs(HOLD_SECONDS),
            handshake: Duration::from_secs(5),
            head: Duration::from_secs(15),
            body: Duration::from_secs(30),
            unread: Duration::from_mins(1),
            members: 4096,
            strangers: 512,
            strangers_an_address: 64,
            blobs: 24,
            strangers_blobs: 8,
            joins_a_second: 64,
            probes: 16,
            joins_pending: 1024,
            joins_a_node: 8,
            join_body: 16 * 1024,
            status_body: 512 * 1024,
            installer_body: 8 * 1024 * 1024,
        }
    }
}

/// All that the parts of the API share.
pub struct Context {
    /// Who this node is.
    pub identity: Arc<Identity>,
    /// What this node has, and how it gets the rest.
    pub depot: Arc<Depot>,
    tls: Tls,
    peers: Arc<dyn PeerService>,
    status: watch::Receiver<NodeStatus>,
    pub(crate) cluster: Arc<Cluster>,
    agents: Agents,
    /// The number of the last status that somebody else has heard.
    heard: watch::Sender<u64>,
    limits: Limits,
    blobs: Arc<Semaphore>,
    strangers_blobs: Arc<Semaphore>,
    probes: Semaphore,
    joins: Mutex<Bucket>,
    /// What the machine is asked for, and whether nothing is on it yet.
    asked: Mutex<Option<(Arc<Preflight>, bool)>>,
    /// The ports that are listened on for the moment.
    pub(crate) listeners: Listeners,
}

impl std::fmt::Debug for Context {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context").field("node", &self.identity.node).finish_non_exhaustive()
    }
}

impl Context {
    /// The API of a node: `status` is what the node says of itself.
    pub fn new(
        identity: Arc<Identity>,
        tls: Tls,
        peers: Arc<dyn PeerService>,
        status: watch::Receiver<NodeStatus>,
    ) -> Result<Arc<Self>, ApiError> {
        Self::with_limits(identity, tls, peers, status, Limits::default())
    }

    /// The same with other limits.
    pub fn with_limits(
        identity: Arc<Identity>,
        tls: Tls,
        peers: Arc<dyn PeerService>,
        status: watch::Receiver<NodeStatus>,
        limits: Limits,
    ) -> Result<Arc<Self>, ApiError> {
        let open_relay = || Relay::open(Arc::clone(&identity), limits.joins_pending, limits.joins_a_node);
        let cluster = Arc::new(Cluster {
            node: identity.node.clone(),
            client: Client { tls: Arc::clone(&tls.client), port: identity.api_port },
            masters: Masters::new(&identity.node, &identity.masters),
            relay: (identity.role == Role::Master).then(open_relay).transpose().map_err(ApiError::Relay)?,
        });
        let depot = Depot::with_cluster(&identity.root, Arc::clone(&cluster));
        let depot = Arc::new(depot.map_err(ApiError::Depot)?);
        let turns = |count| Arc::new(Semaphore::new(count));
        let (blobs, strangers_blobs) = (turns(limits.blobs), turns(limits.strangers_blobs));
        let joins = Mutex::new(Bucket::new(limits.joins_a_second * 8, limits.joins_a_second, Instant::now()));
        let agents = Agents::open(identity.paths().state().join("agents"));
        let heard = watch::Sender::new(0);
        let (probes, asked, listeners) =
            (Semaphore::new(limits.probes), Mutex::new(None), Listeners::default());
        Ok(Arc::new(Self {
            identity,
            depot,
            tls,
            peers,
            status,
            cluster,
            agents,
            heard,
            limits,
            blobs,
            strangers_blobs,
            probes,
            joins,
            asked,
            listeners,
        }))
    }

    /// The masters and the agent, as the newest manifest names them; and the masters that the node was told of when it was
    /// last enrolled, since those of the manifest may all be lost.
    pub fn adopt(&self, masters: &[Peer], agent: &Digest) {
        let told = self.identity.masters.iter().filter(|peer| !masters.contains(peer));
        self.cluster.masters.replace(&masters.iter().chain(told).cloned().collect::<Vec<_>>());
        self.agents.adopt(agent);
    }

    /// The programs that machines which have not joined yet may ask for: the agent of this cluster and those before it, the one that
    /// runs here, and the one that this machine began with.
    pub fn agents(&self) -> BTreeSet<Digest> {
        let runs = self.status.borrow().agent.clone();
        self.agents.all().into_iter().chain(runs).chain(self.identity.agent.clone()).collect()
    }

    /// Ends when a status that was said after the first look at the node has been heard.
    pub async fn is_heard(&self) {
        // The sender lives as long as we do.
        drop(self.heard.subscribe().wait_for(|number| *number > 0).await);
    }

    /// What the machine is asked for, and whether nothing is on it yet: what others' questions about ports are answered from.
    pub fn set_preflight(&self, asked: Option<Arc<Preflight>>, bare: bool) {
        *lock(&self.asked) = asked.map(|preflight| (preflight, bare));
    }

    pub(crate) fn preflight(&self) -> Option<(Arc<Preflight>, bool)> {
        lock(&self.asked).clone()
    }

    /// Drops the blobs that nobody needs: not this node, whose own are `own`, and on a master none of those whose
    /// manifests it relays. What has come within the hour stays.
    pub fn collect(&self, own: &BTreeSet<Digest>) -> Result<(), DepotError> {
        let mut keep = own.clone();
        keep.extend(self.agents());
        if let Some(relay) = &self.cluster.relay {
            keep.extend(relay.blobs());
        }
        self.depot.collect(&keep, COLLECT_AGE)
    }

    /// On a master, drops the snapshots that manifests have named and none names for so long: they are data in the clear, and
    /// were given to masters that lay nothing down, too.
    pub fn drop_spent(&self, unnamed_for: Duration) -> Result<(), DepotError> {
        let spent = self.cluster.relay.as_ref().map(|relay| relay.spent(unnamed_for)).unwrap_or_default();
        self.depot.remove(&spent)
    }
}
