//! Real nodes: SSH to bring the agent and fill depots, the agents' own API for everything else.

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
use castrum_model::availability::{Leave, Left};
use castrum_model::manifest::{Blob, SignedManifest};
use castrum_model::names::{ClusterId, NodeName, Role};
use castrum_provider::{Enrollment, Failure, Fleet, News, Publication, Reach};
use castrum_provider_ssh::SshOptions;
use castrum_transport::Session;
use tokio::sync::{Mutex as AsyncMutex, mpsc};

use crate::backup::{Snapshots, SshAccess};
use crate::client::ClientTls;
use crate::keyring::trust::Trust;
use crate::text::denied;
use connection::{Contact, Line};
pub use manifest_sync::HandOn;
use manifest_sync::Spread;
pub use readmit::Held;

/// The nodes of a real cluster.
pub struct RealFleet {
    shared: Arc<Shared>,
    hand_on: HandOn,
    contacts: Mutex<BTreeMap<NodeName, Contact>>,
    news: AsyncMutex<mpsc::UnboundedReceiver<News>>,
}

/// What contacts, enrollments and fills have in common.
struct Shared {
    cluster: ClusterId,
    trust: Arc<Trust>,
    blobs: Cache,
    snapshots: Snapshots,
    ssh: SshOptions,
    tls: ClientTls,
    /// The newest manifest of each node that was published in this run.
    latest: Mutex<BTreeMap<NodeName, SignedManifest>>,
    spread: Mutex<Spread>,
    sessions: AsyncMutex<BTreeMap<NodeName, Session>>,
    reaches: Mutex<BTreeMap<NodeName, Reach>>,
    /// What nodes held that joined with a keyring which was lost.
    held: Mutex<BTreeMap<NodeName, Held>>,
    tell: mpsc::UnboundedSender<News>,
}

/// What a fleet is made from.
pub struct FleetOptions {
    /// The cluster.
    pub cluster: ClusterId,
    /// Its keyring in use.
    pub trust: Arc<Trust>,
    /// Where bundles lie.
    pub blobs: Cache,
    /// What is to be restored.
    pub snapshots: Snapshots,
    /// The user's SSH configuration and identities, for machines that exist already.
    pub ssh: SshOptions,
    /// The TLS configuration of this run.
    pub tls: ClientTls,
    /// What is done at the first contact about manifests that only some masters have.
    pub hand_on: HandOn,
}

impl RealFleet {
    /// A fleet that has contact to nobody yet.
    pub fn new(options: FleetOptions) -> Self {
        let (tell, news) = mpsc::unbounded_channel();
        let FleetOptions { cluster, trust, blobs, snapshots, ssh, tls, hand_on } = options;
        let shared = Shared {
            cluster,
            trust,
            blobs,
            snapshots,
            ssh,
            tls,
            latest: Mutex::new(BTreeMap::new()),
            spread: Mutex::default(),
            sessions: AsyncMutex::new(BTreeMap::new()),
            reaches: Mutex::new(BTreeMap::new()),
            held: Mutex::new(BTreeMap::new()),
            tell,
        };
        Self { shared: Arc::new(shared), hand_on, contacts: Mutex::default(), news: AsyncMutex::new(news) }
    }

    /// The lines to the masters that answered the last time.
    fn lines(&self) -> Vec<Line> {
        let contacts = self.contacts.lock().unwrap_or_else(PoisonError::into_inner);
        contacts.values().filter_map(Contact::line).collect()
    }

    /// Its agent answers from now on: no need to wait for the next try.
    fn hurry(&self, node: &NodeName) {
        let contacts = self.contacts.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(contact) = contacts.get(node) {
            contact.hurry();
        }
    }

    /// Takes over sessions to nodes that let nobody in by this keyring yet, and what they hold.
    pub async fn take_over(&self, sessions: BTreeMap<NodeName, Session>, held: BTreeMap<NodeName, Held>) {
        self.shared.sessions.lock().await.extend(sessions);
        self.shared.held.lock().unwrap_or_else(PoisonError::into_inner).extend(held);
    }

    /// Takes note of where nodes are, without talking to anybody.
    pub fn remember(&self, nodes: &[Reach]) {
        for reach in nodes {
            self.shared.remember(reach);
        }
    }
}

#[async_trait]
impl SshAccess for RealFleet {
    async fn session(&self, reach: &Reach) -> Result<Session, Failure> {
        self.shared.session(reach).await
    }
}

#[async_trait]
impl Fleet for RealFleet {
    fn reach(&self, nodes: Vec<Reach>) {
        let mut contacts = self.contacts.lock().unwrap_or_else(PoisonError::into_inner);
        for reach in nodes {
            self.shared.remember(&reach);
            let name = reach.peer.name.clone();
            if reach.role == Role::Master
                && contacts.get(&name).is_none_or(|contact| *contact.reach() != reach)
            {
                contacts.insert(name, Contact::begin(Arc::clone(&self.shared), reach));
            }
        }
    }

    async fn first_contact(&self) {
        let tries: Vec<_> = {
            let contacts = self.contacts.lock().unwrap_or_else(PoisonError::into_inner);
            contacts.values().map(Contact::tried).collect()
        };
        for tried in tries {
            tried.await;
        }
        manifest_sync::hand_on(&self.shared, self.lines(), &self.hand_on).await;
    }

    async fn enroll(&self, enrollment: &Enrollment) -> Result<(), Failure> {
        enroll::enroll(&self.shared, enrollment).await?;
        self.hurry(&enrollment.reach.peer.name);
        Ok(())
    }

    async fn readmit(&self, enrollment: &Enrollment) -> Result<(), Failure> {
        readmit::readmit(&self.shared, enrollment).await?;
        self.hurry(&enrollment.reach.peer.name);
        Ok(())
    }

    async fn fill(
        &self,
        node: &NodeName,
        blobs: &[Blob],
        sent: &(dyn Fn(u64) + Send + Sync),
    ) -> Result<(), Failure> {
        upload::fill(&self.shared, node, blobs, sent).await
    }

    async fn publish(&self, manifests: &[Publication]) -> Result<BTreeMap<NodeName, String>, Failure> {
        let signed = self.shared.trust.sign(manifests).map_err(|error| denied(&error))?;
        connection::publish(&self.shared, self.lines(), &signed).await
    }

    async fn leave(&self, node: &NodeName, leave: Leave) -> Result<Left, Failure> {
        decommission::leave(self.lines(), node, leave).await
    }

    async fn news(&self) -> Vec<News> {
        let mut news = self.news.lock().await;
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

impl Shared {
    fn remember(&self, reach: &Reach) {
        let mut reaches = self.reaches.lock().unwrap_or_else(PoisonError::into_inner);
        reaches.insert(reach.peer.name.clone(), reach.clone());
    }

    /// The masters whose machines let this keyring in.
    fn masters(&self) -> Vec<Reach> {
        let reaches = self.reaches.lock().unwrap_or_else(PoisonError::into_inner);
        let masters = reaches.values().filter(|reach| reach.role == Role::Master && reach.existing.is_none());
        masters.cloned().collect()
    }

    fn reach_of(&self, node: &NodeName) -> Option<Reach> {
        self.reaches.lock().unwrap_or_else(PoisonError::into_inner).get(node).cloned()
    }
}
