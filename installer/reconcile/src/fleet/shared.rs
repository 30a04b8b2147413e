//! The options of a fleet, and the state that its tasks share.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use castrum_artifacts::Cache;
use castrum_backup::Store;
use castrum_model::manifest::SignedManifest;
use castrum_model::names::{ClusterId, Digest, NodeName, Role, SiteName};
use castrum_model::wire::StateCopy;
use castrum_provider::{FleetEvent, NodeEndpoint};
use castrum_provider_ssh::SshOptions;
use castrum_state::keyring::tls::ClientTls;
use castrum_state::keyring::trust::Trust;
use castrum_transport::{Bastion, Session};
use tokio::sync::{Mutex as AsyncMutex, Notify, mpsc};

use super::distribution::{ManifestDistribution, ManifestSyncScope};

/// The bastions of the sites that have one.
pub type Bastions = BTreeMap<SiteName, Arc<Bastion>>;

/// State shared by master connections, enrollments and uploads.
pub(super) struct FleetShared {
    pub(super) options: FleetOptions,
    /// Per node, the newest manifest that this run published. A master that reconnects receives these.
    pub(super) latest: Mutex<BTreeMap<NodeName, SignedManifest>>,
    /// The newest state of this run, which a master receives when it connects.
    pub(super) state_copy: Mutex<Option<StateCopy>>,
    pub(super) found_newer_state: Notify,
    pub(super) distribution: Mutex<ManifestDistribution>,
    pub(super) sessions: AsyncMutex<BTreeMap<NodeName, Session>>,
    pub(super) endpoints: Mutex<BTreeMap<NodeName, NodeEndpoint>>,
    /// The state found on nodes that joined with a lost keyring.
    pub(super) recovered: Mutex<BTreeMap<NodeName, RecoveredNode>>,
    pub(super) updates_sender: mpsc::UnboundedSender<FleetEvent>,
}

pub struct FleetOptions {
    pub cluster: ClusterId,
    pub trust: Arc<Trust>,
    /// The local cache of bundles.
    pub blobs: Cache,
    /// The store and the name of each pending restore's backup, by the digest of its snapshot.
    /// The project's own store comes before the default one.
    pub snapshots: BTreeMap<Digest, ([Store; 2], String)>,
    /// The user's SSH configuration and identities, for existing hosts.
    pub ssh: SshOptions,
    pub bastions: Bastions,
    pub tls: ClientTls,
    /// The nodes whose manifests are synced between masters after connecting.
    pub manifest_sync_scope: ManifestSyncScope,
    /// Whether a master receives nothing until its copy of the state has been compared with this run's.
    pub compare_state: bool,
}

impl FleetShared {
    /// The masters that accept the keyring's SSH key: those that a provider created, not pre-existing hosts.
    pub(super) fn masters(&self) -> Vec<NodeEndpoint> {
        let endpoints = lock(&self.endpoints);
        let masters = endpoints
            .values()
            .filter(|endpoint| endpoint.role == Role::Master && endpoint.existing.is_none());
        masters.cloned().collect()
    }

    pub(super) fn endpoint_of(&self, node: &NodeName) -> Option<NodeEndpoint> {
        lock(&self.endpoints).get(node).cloned()
    }
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// What `recover` read from a node over SSH.
#[derive(Debug, Clone)]
pub struct RecoveredNode {
    /// The number of this machine among the node's successive machines. Recovery keeps it.
    pub incarnation: u64,
    pub manifest: Option<SignedManifest>,
}
