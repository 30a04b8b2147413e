//! What the simulated nodes can see of each other: reachable masters, memberships and reported statuses.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ComponentName, Digest, NodeName, Role};

use crate::node::Node;
use crate::quorum::Bench;

/// What nodes see of each other.
#[derive(Debug, Default, Clone)]
pub(crate) struct Around {
    /// The masters whose agents work, with the blobs that each serves.
    pub(crate) masters: BTreeMap<NodeName, BTreeSet<Digest>>,
    /// The nodes that answer for their membership of each component.
    pub(crate) members: BTreeMap<ComponentName, BTreeSet<NodeName>>,
    /// The members of what masters are asked to change the members of.
    pub(crate) benches: BTreeMap<ComponentName, Bench>,
    /// The masters that reach others and are reached.
    pub(crate) connected: BTreeSet<NodeName>,
    /// Who founded each membership; more than one is a mistake.
    pub(crate) founders: BTreeMap<ComponentName, Vec<NodeName>>,
    /// The nodes that wait to be admitted.
    pub(crate) waiting: BTreeSet<NodeName>,
    /// The newest version of anything that is told, and whose word has which.
    pub(crate) version: u64,
    pub(crate) words: BTreeMap<u64, NodeName>,
    /// Who was admitted at which version. That is known at once, and their first word comes later.
    pub(crate) admitted: BTreeMap<u64, NodeName>,
}

impl Around {
    pub(crate) fn serves(&self, digest: &Digest) -> bool {
        self.masters.values().any(|blobs| blobs.contains(digest))
    }

    /// Gives out the next version, at which `node` has something to tell.
    pub(crate) fn tell(&mut self, node: &NodeName, before: u64) -> u64 {
        self.words.remove(&before);
        self.version += 1;
        self.words.insert(self.version, node.clone());
        self.version
    }

    /// A master serves the blobs that it has, to whoever reaches it; of one that lies nobody takes any.
    pub(crate) fn serve(&mut self, name: &NodeName, node: &Node) {
        if node.role == Role::Master && !node.trouble.unreachable {
            let blobs = if node.trouble.lies { BTreeSet::new() } else { node.files.blobs.clone() };
            self.masters.insert(name.clone(), blobs);
        }
    }

    /// Forgets what a node answered for.
    pub(crate) fn forget(&mut self, node: &NodeName) {
        self.masters.remove(node);
        self.connected.remove(node);
        self.members.values_mut().for_each(|members| {
            members.remove(node);
        });
    }
}
