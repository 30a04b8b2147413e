//! What tests ask of a world: whether there is two of anything, whether anything is left, and what happened when.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use castrum_agent_core::Action;
use castrum_model::availability::{Availability, Leave};
use castrum_model::keys::Credentials;
use castrum_model::membership::MemberChange;
use castrum_model::names::{ComponentName, Digest, NodeName, ResourcePath, Timestamp};

use crate::faults::Trouble;

/// Something that happened in a world, for tests that hold a run to its promises.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Happening {
    /// When.
    pub at: Timestamp,
    /// On which node.
    pub node: NodeName,
    /// What.
    pub what: Happened,
}

/// The kinds of things that happen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Happened {
    /// Its machine was made.
    Made,
    /// An installer admitted it: it has its first certificate.
    Admitted,
    /// It lost its power, or its machine is gone.
    Off,
    /// Its machine was switched on again.
    On,
    /// Its machine is gone with all on it; whether an installer removed it.
    Gone(bool),
    /// The process of a component ended.
    Crashed(ComponentName),
    /// It hangs or is paused; or it goes on.
    Frozen(bool),
    /// Something is wrong with it from now on, or nothing any more.
    Troubled(Trouble),
    /// The masters took a manifest for the node, with these components.
    Published(u64, Vec<ComponentName>),
    /// The masters took a manifest of this generation that is for another machine of the name.
    PublishedForAnother(u64),
    /// The node took up the manifest of this generation.
    TookUp(u64),
    /// What its agent shows and trusts from now on.
    Equipped(Arc<Credentials>),
    /// A process that runs is about to be replaced: what it was started with, and what the next one is started with.
    Restarting(ComponentName, Option<Digest>, Digest),
    /// A process is about to be started.
    Starting(ComponentName),
    /// An action of the agent failed, with this error.
    Failed(Action, String),
    /// A process was started, or restarted with something new to read.
    Started(ComponentName),
    /// The node became a member, by founding or by joining.
    Joined(ComponentName, Joining),
    /// An agent was put in the place of another, which comes back if this one does not come up.
    Succeeded(Digest),
    /// A master made the node available in what a component is for, or not.
    Granted(ComponentName, Availability),
    /// A master saw it off, so far.
    SeenOff(Leave),
    /// It changed the members of a component: what became of which node, at which address.
    Seated(ComponentName, MemberChange, NodeName, IpAddr),
    /// Every check of a component is ok, for the first time since its process was started.
    Healthy(ComponentName),
}

/// How a node became a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Joining {
    /// It founded the membership.
    Founded,
    /// It joined through the founder.
    Joined,
}

/// A count of the things that must never be.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Audit {
    /// Resources of which there is more than one, with their number.
    pub duplicates: BTreeMap<ResourcePath, usize>,
    /// Memberships that were founded more than once, with the founders.
    pub founded_twice: BTreeMap<ComponentName, Vec<NodeName>>,
    /// How many resources exist.
    pub resources: usize,
    /// How many were ever made.
    pub made: u64,
    /// How many agents run.
    pub agents: usize,
}
