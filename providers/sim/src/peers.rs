//! What the simulated nodes can see of each other: reachable masters, memberships and reported statuses.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ComponentName, Digest, NodeName, Role};

use crate::node::Node;
use crate::quorum::Quorum;

/// The shared state that nodes can see of each other.
#[derive(Debug, Default, Clone)]
pub(crate) struct Peers {
    /// The reachable masters, with the blobs that each serves.
    pub(crate) masters: BTreeMap<NodeName, BTreeSet<Digest>>,
    /// The voters and learners of each replicated store, such as etcd.
    pub(crate) quorums: BTreeMap<ComponentName, Quorum>,
    /// The broken members of each component that needs a majority, as of their last checks.
    broken_members: BTreeMap<ComponentName, BTreeSet<NodeName>>,
    /// The masters with both inbound and outbound connectivity.
    pub(crate) connected: BTreeSet<NodeName>,
    /// The nodes whose join request is pending.
    pub(crate) waiting: BTreeSet<NodeName>,
    /// A counter that orders all updates. `updates` maps each version to the node that it concerns.
    pub(crate) version: u64,
    pub(crate) updates: BTreeMap<u64, NodeName>,
    /// Approved joins by version. The CLI learns of a join at once, before the node's first status.
    pub(crate) approved_joins: BTreeMap<u64, NodeName>,
}

impl Peers {
    pub(crate) fn serves(&self, digest: &Digest) -> bool {
        self.masters.values().any(|blobs| blobs.contains(digest))
    }

    pub(crate) fn broken_members(&mut self, component: &ComponentName) -> &mut BTreeSet<NodeName> {
        self.broken_members.entry(component.clone()).or_default()
    }

    /// Whether a component that needs a majority of the `masters` works on too few of them.
    pub(crate) fn lacks_majority(&self, masters: usize) -> bool {
        self.broken_members.values().any(|broken| self.connected.difference(broken).count() <= masters / 2)
    }

    /// Records an update for `node` in place of the one at version `before`, and returns the new version.
    pub(crate) fn record_update(&mut self, node: &NodeName, before: u64) -> u64 {
        self.updates.remove(&before);
        self.version += 1;
        self.updates.insert(self.version, node.clone());
        self.version
    }

    /// If `node` is a reachable master, records the blobs that it serves: none, if it serves bad data.
    pub(crate) fn serve(&mut self, name: &NodeName, node: &Node) {
        if node.role == Role::Master && !node.faults.unreachable {
            let blobs = if node.faults.serves_bad_data { BTreeSet::new() } else { node.files.blobs.clone() };
            self.masters.insert(name.clone(), blobs);
        }
    }

    /// Marks a node as no longer reachable as a master.
    pub(crate) fn forget(&mut self, node: &NodeName) {
        self.masters.remove(node);
        self.connected.remove(node);
    }
}
