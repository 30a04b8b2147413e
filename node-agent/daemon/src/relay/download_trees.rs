//! Arranges the nodes that download the same blob into a binary tree, in the order of their requests.
//!
//! The masters are the root. Each node forwards the blob while it is still receiving it, so the whole tree takes
//! little more than the time of two copies.

use std::collections::BTreeMap;
use std::time::Instant;

use castrum_model::manifest::Peer;
use castrum_model::names::Digest;

use super::FORWARDING_TIME;

/// The number of nodes that download from one source.
const FAN_OUT: usize = 2;

#[derive(Debug, Default)]
pub(super) struct DownloadTrees {
    /// The nodes of each tree in breadth-first order, with the time at which they joined.
    trees: BTreeMap<Digest, Vec<(Peer, Instant)>>,
}

impl DownloadTrees {
    /// Adds `node` to the blob's tree and returns its parent, or `None` if it downloads from the masters. A node
    /// that asks again keeps its position, so it never downloads from its own descendant.
    pub(super) fn join(&mut self, digest: &Digest, node: Peer, now: Instant) -> Option<Peer> {
        let has_blob = |asked: Instant| now.saturating_duration_since(asked) < FORWARDING_TIME;
        self.trees.retain(|_, tree| tree.last().is_some_and(|(_, asked)| has_blob(*asked)));
        let tree = self.trees.entry(digest.clone()).or_default();
        let position = tree.iter().position(|(other, _)| other.name == node.name).unwrap_or_else(|| {
            tree.push((node.clone(), now));
            tree.len() - 1
        });

        let (parent, asked) = tree[(position / FAN_OUT).checked_sub(1)?].clone();
        if has_blob(asked) {
            return Some(parent);
        }
        // The parent may have deleted the blob, or may no longer exist, so a new tree begins.
        *tree = vec![(node, now)];
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_source_gets_two_nodes_until_the_tree_expires() {
        let mut trees = DownloadTrees::default();
        let start = Instant::now();
        let mut parent = |number: u8, now| {
            let name = format!("agents-{number}").parse().unwrap();
            let parent = trees.join(&Digest::of(b"x"), Peer::new(name, [10, 0, 0, number].into()), now);
            parent.map_or_else(|| "master".to_owned(), |parent| parent.name.to_string())
        };
        let parents: Vec<_> = (1..=7).map(|number| parent(number, start)).collect();
        assert_eq!(parents, ["master", "master", "agents-1", "agents-1", "agents-2", "agents-2", "agents-3"]);
        assert_eq!(parent(1, start), "master", "a node keeps its position");
        assert_eq!(parent(8, start + FORWARDING_TIME / 2), "agents-3");

        let later = [9, 10, 11].map(|number| parent(number, start + FORWARDING_TIME));
        assert_eq!(later, ["master", "master", "agents-9"]);
    }
}
