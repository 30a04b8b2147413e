//! The engine's interfaces to node agents ([`Fleet`]) and to time ([`Clock`]).
//!
//! They are not part of the provider protocol, and a real provider implements neither. They are defined in this crate because
//! both of their implementers depend on it: the engine (SSH, the agent API and the system clock) and the simulator
//! (in-process nodes and virtual time).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use castrum_model::availability::{DecommissionProgress, DecommissionStep};
use castrum_model::manifest::{Blob, Manifest, Peer};
use castrum_model::names::{Digest, NodeName, Role, Timestamp};
use castrum_model::resource::ExistingMachine;
use castrum_model::status::NodeStatus;
use castrum_model::wire::ManifestVersion;

use crate::{Failure, FailureClass};

/// The fleet and the clock of a simulated site. See [`Provider::simulation`](crate::Provider::simulation).
pub struct SimulatedSite {
    /// The simulated nodes.
    pub fleet: Arc<dyn Fleet>,
    /// The virtual clock.
    pub clock: Arc<dyn Clock>,
}

/// The nodes of a cluster.
#[async_trait]
pub trait Fleet: Send + Sync {
    /// Sets the nodes' endpoints. Connections to the masters among them are opened and maintained in the
    /// background.
    fn set_endpoints(&self, nodes: Vec<NodeEndpoint>);

    /// Waits until one connection attempt to each master has finished. Returns immediately if there are no
    /// masters.
    async fn wait_for_first_contact(&self);

    /// Installs the agent on a machine, issues its certificate and starts it. Idempotent.
    async fn enroll(&self, enrollment: &Enrollment) -> Result<(), Failure>;

    /// Issues new credentials to a node that joined under a keyring that was lost. The node keeps its
    /// workloads and its generation.
    async fn readmit(&self, enrollment: &Enrollment) -> Result<(), Failure> {
        let message = format!("{} does not support replacing its credentials", enrollment.endpoint.peer.name);
        Err(Failure::new(FailureClass::Unsupported, message))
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

    /// Asks a master to decommission a node, and returns what remains to be done. May block for a while if
    /// anything remains.
    async fn decommission(
        &self,
        node: &NodeName,
        leave: DecommissionStep,
    ) -> Result<DecommissionProgress, Failure>;

    /// Waits for at least one event and returns all queued events.
    async fn next_events(&self) -> Vec<FleetEvent>;
}

/// A node and the address at which the CLI reaches it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeEndpoint {
    /// The node, with its address inside the cluster.
    pub peer: Peer,
    /// The node's role.
    pub role: Role,
    /// The address that is reachable from the CLI's host.
    pub address: IpAddr,
    /// The SSH login, if the blueprint declares an existing host.
    pub existing: Option<ExistingMachine>,
}

/// The inputs for installing the agent on a machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Enrollment {
    /// The node and its address.
    pub endpoint: NodeEndpoint,
    /// The masters known so far.
    pub masters: Vec<Peer>,
    /// The agent binary.
    pub agent: Blob,
}

/// A manifest to sign and publish for its node.
#[derive(Debug, Clone, PartialEq)]
pub struct Publication {
    /// The manifest.
    pub manifest: Arc<Manifest>,
    /// The digest of the manifest's content.
    pub content: Digest,
}

/// An event about a node.
#[derive(Debug, Clone, PartialEq)]
pub enum FleetEvent {
    /// A node's status report and its age in milliseconds.
    Status(Box<NodeStatus>, u64),
    /// A master stores a manifest for the node.
    Published(NodeName, ManifestVersion),
    /// The manifest that a master stores for itself.
    MasterManifest(Arc<Manifest>),
    /// A node presented a valid join token and received its certificate.
    Admitted(NodeName),
    /// A node's join request was rejected, for the given reason.
    Refused(NodeName, String),
}

/// The engine's source of time.
#[async_trait]
pub trait Clock: Send + Sync {
    /// The current time.
    fn now(&self) -> Timestamp;
    /// Waits until `at`.
    async fn sleep_until(&self, at: Timestamp);
}
