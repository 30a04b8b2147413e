//! The engine's interfaces to node agents ([`Fleet`]) and to time ([`Clock`]).
//!
//! They are not part of the provider protocol, and a real provider implements neither. They are defined in
//! this crate because both of their implementers depend on it: the engine (SSH, the node agent API and the
//! system clock) and the simulator (in-process nodes and virtual time).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use castrum_model::availability::{DecommissionProgress, DecommissionStep};
use castrum_model::hooks::HookRun;
use castrum_model::manifest::{Blob, Manifest, Peer};
use castrum_model::names::{Digest, NodeName, Role, SiteName, Timestamp};
use castrum_model::resource::ExistingMachine;
use castrum_model::status::NodeStatus;
use castrum_model::wire::{ManifestVersion, StateCopy};

use crate::Failure;

/// The fleet and the clock of a simulated site. See [`Provider::simulation`](crate::Provider::simulation).
pub struct SimulatedSite {
    pub fleet: Arc<dyn Fleet>,
    pub clock: Arc<dyn Clock>,
}

/// The engine's connection to the node agents of a cluster.
#[async_trait]
pub trait Fleet: Send + Sync {
    /// Sets these nodes' endpoints, and keeps the others. Connections to the masters among them are opened and maintained in the
    /// background.
    fn set_endpoints(&self, nodes: Vec<NodeEndpoint>);

    /// Waits until one connection attempt to each master has finished. Returns immediately if there are no
    /// masters.
    async fn wait_for_first_contact(&self);

    /// Installs the node agent on a machine, issues its certificate and starts it. Idempotent.
    async fn enroll(&self, enrollment: &Enrollment) -> Result<(), Failure>;

    /// Issues new credentials to a node that joined under a keyring that was lost. The node keeps its
    /// workloads and its generation.
    async fn readmit(&self, enrollment: &Enrollment) -> Result<(), Failure> {
        let message = format!("{} does not support replacing its credentials", enrollment.endpoint.peer.name);
        Err(Failure::unsupported(message))
    }

    /// Uploads blobs to a master's artifact store, skipping those that it has. Calls `on_progress` with byte
    /// counts during the upload.
    async fn upload(
        &self,
        node: &NodeName,
        blobs: &[Blob],
        on_progress: &(dyn Fn(u64) + Send + Sync),
    ) -> Result<(), Failure>;

    /// Signs manifests and sends them to the masters. Returns the nodes whose manifests were rejected, with
    /// the reason.
    async fn publish(&self, manifests: &[Publication]) -> Result<BTreeMap<NodeName, String>, Failure>;

    /// Asks a master to perform one step of decommissioning a node. Returns the memberships and workloads that the
    /// node still has. May block for a while if any remain.
    async fn decommission(
        &self,
        node: &NodeName,
        step: DecommissionStep,
    ) -> Result<DecommissionProgress, Failure>;

    /// Runs a hook on a node that is about to be removed. A simulated node runs no commands, so the default succeeds.
    async fn run_hook(&self, _node: &NodeEndpoint, _run: &HookRun) -> Result<(), Failure> {
        Ok(())
    }

    /// Sends the state to the reachable masters now, and to the others when they connect.
    async fn store_state(&self, _copy: StateCopy) {}

    /// Sends the keyring's revoked keys to the reachable masters. The other nodes get them from those.
    async fn send_revocations(&self) {}

    /// The copies of the state on the reachable masters, except those with the digest `known`.
    async fn state_copies(&self, _known: Option<&Digest>) -> Vec<StateCopy> {
        Vec::new()
    }

    /// Returns once a master that could not be asked during the plan turns out to have newer state than this run.
    async fn wait_for_newer_state(&self) {
        std::future::pending::<()>().await;
    }

    /// Waits for at least one event and returns all queued events.
    async fn next_events(&self) -> Vec<FleetEvent>;
}

/// A node and the address at which the CLI reaches it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeEndpoint {
    /// The node, with its address inside the cluster.
    pub peer: Peer,
    pub role: Role,
    pub site: SiteName,
    /// The address that is reachable from the CLI's host, or from the site's bastion.
    pub address: IpAddr,
    /// The SSH login, if the blueprint declares an existing host.
    pub existing: Option<ExistingMachine>,
}

/// The inputs for installing the node agent on a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Enrollment {
    pub endpoint: NodeEndpoint,
    /// The masters known so far.
    pub masters: Vec<Peer>,
    pub agent: Blob,
}

/// A manifest to sign and publish for its node.
#[derive(Debug, Clone, PartialEq)]
pub struct Publication {
    pub manifest: Arc<Manifest>,
    pub content: Digest,
}

/// An event about a node.
#[derive(Debug, Clone, PartialEq)]
pub enum FleetEvent {
    /// A node's status report, and the age of that report in milliseconds.
    Status(Box<NodeStatus>, u64),
    /// A master reports that it stores this version of the node's manifest.
    Published(NodeName, ManifestVersion),
    /// The full content of a master's own manifest, as that master stores it.
    MasterManifest(Arc<Manifest>),
    /// A node presented a valid join token and received its certificate.
    Admitted(NodeName),
    /// A node's join request was rejected, for the given reason.
    Refused(NodeName, String),
}

/// The engine's source of time.
#[async_trait]
pub trait Clock: Send + Sync {
    fn now(&self) -> Timestamp;
    async fn sleep_until(&self, at: Timestamp);
}
