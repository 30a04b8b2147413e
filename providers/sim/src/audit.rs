//! The event log and audit that tests use to find duplicate resources, leaked resources and events in the
//! wrong order.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use castrum_agent_core::Action;
use castrum_model::availability::{Availability, DecommissionStep};
use castrum_model::keys::Credentials;
use castrum_model::membership::MemberChange;
use castrum_model::names::{ComponentName, Digest, NodeName, ResourcePath, Timestamp};

use crate::node::NodeFaults;

/// An entry in the simulator's event log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SimEvent {
    pub at: Timestamp,
    pub node: NodeName,
    pub kind: SimEventKind,
}

/// The kinds of events in the event log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SimEventKind {
    Created,
    /// The CLI approved the node's join request, and the node has its first certificate.
    JoinApproved,
    /// The machine lost power or was deleted.
    PoweredOff,
    PoweredOn,
    /// The machine and its disks are gone. The flag is `true` if the CLI deleted it, and `false` if it was
    /// lost.
    Deleted(bool),
    Crashed(ComponentName),
    /// The node hung or was paused (`true`), or resumed (`false`).
    Frozen(bool),
    FaultsChanged(NodeFaults),
    /// The masters accepted a manifest for the node, with this generation and these components.
    Published(u64, Vec<ComponentName>),
    /// The masters accepted a manifest of this generation that names another machine with this node name.
    PublishedForOtherMachine(u64),
    /// The node accepted the manifest of this generation.
    ManifestAccepted(u64),
    CredentialsInstalled(Arc<Credentials>),
    /// A running process is about to be restarted, with its old and its new process digest.
    Restarting(ComponentName, Option<Digest>, Digest),
    /// The node begins to install its distribution's updates.
    UpdatingOs,
    /// A process is about to be started.
    Starting(ComponentName),
    /// An action of the node agent failed, with this error.
    Failed(Action, String),
    /// A process was started or restarted.
    Started(ComponentName),
    /// A running process reloaded its live config.
    LiveConfigReloaded(ComponentName),
    /// The node agent attempted an update to this binary. The old one resumes if the new one fails to start.
    AgentUpdateAttempted(Digest),
    /// A master set the node's availability in a component.
    AvailabilitySet(ComponentName, Availability),
    /// A master completed this decommissioning step for the node.
    Decommissioned(DecommissionStep),
    /// The node added, promoted or removed the member with this name and address.
    MembersChanged(ComponentName, MemberChange, NodeName, IpAddr),
    /// All health checks of a component pass, after they had failed or had not run yet.
    Healthy(ComponentName),
}

/// Invariant violations and resource counts of a simulated world.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Audit {
    /// Resources that exist more than once, with their count.
    pub duplicates: BTreeMap<ResourcePath, usize>,
    pub resources: usize,
    /// How many resources were ever created.
    pub created: u64,
    /// How many node agents are running, not counting those on frozen or stopped machines.
    pub agents: usize,
}
