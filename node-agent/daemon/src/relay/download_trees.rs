//! Arranges the nodes that download the same blob into a binary tree, in the order of their requests.
//!
//! The masters are the root. Each node forwards the blob while it is still receiving it, so the whole tree takes
//! little more than the time of two copies.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use castrum_model::manifest::Peer;
use castrum_model::names::Digest;

/// The number of nodes that download from one source.
const FAN_OUT: usize = 2;
/// A tree is dropped after this time without a request, because its nodes may no longer exist.
const MAX_IDLE: Duration = Duration::from_mins(1);

#[derive(Debug, Default)]
pub(super) struct DownloadTrees {
    trees: BTreeMap<Digest, Tree>,
}

#[derive(Debug)]
struct Tree {
    /// The nodes in breadth-first order.
    nodes: Vec<Peer>,
    last_request: Instant,
}

impl DownloadTrees {
    /// Adds `node` to the blob's tree and returns its parent, or `None` if it downloads from the masters. A node
    /// that asks again keeps its position, so it never downloads from its own descendant.
    pub(super) fn join(&mut self, digest: &Digest, node: Peer, now: Instant) -> Option<Peer> {
        self.trees.retain(|_, tree| now.saturating_duration_since(tree.last_request) < MAX_IDLE);
        let tree = self.trees.entry(digest.clone()).or_insert(Tree { nodes: Vec::new(), last_request: now });
        tree.last_request = now;
        let position = tree.nodes.iter().position(|other| other.name == node.name).unwrap_or_else(|| {
            tree.nodes.push(node);
            tree.nodes.len() - 1
        });
        Some(tree.nodes[(position / FAN_OUT).checked_sub(1)?].clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_source_gets_two_nodes_until_the_tree_expires() {
        let (mut trees, start) = (DownloadTrees::default(), Instant::now());
        let mut parent = |number: u8, now| {
            let name = format!("agents-{number}").parse().unwrap();
            let parent =
                trees.join(&Digest::of(b"x"), Peer { name, address: [10, 0, 0, number].into() }, now);
            parent.map_or_else(|| "master".to_owned(), |parent| parent.name.to_string())
        };
        let parents: Vec<_> = (1..=7).map(|number| parent(number, start)).collect();
        assert_eq!(parents, ["master", "master", "agents-1", "agents-1", "agents-2", "agents-2", "agents-3"]);
        assert_eq!(parent(1, start), "master", "a node keeps its position");
        assert_eq!(parent(7, start + MAX_IDLE), "master");
    }
}
