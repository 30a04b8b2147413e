//! Tracks which masters and nodes have which manifests.

use std::collections::BTreeMap;

use castrum_model::names::NodeName;

/// Selects the nodes whose manifests are synced between masters.
pub enum ManifestSyncScope {
    /// No nodes. Read-only commands use this.
    Nothing,
    /// Only the node that the run targets.
    Node(NodeName),
    All,
}

/// Tracks which manifest generation each master stores and each node has applied.
#[derive(Default)]
pub(super) struct ManifestDistribution {
    /// The stored generation, by master and node.
    stored: BTreeMap<NodeName, BTreeMap<NodeName, u64>>,
    /// The generation that each node has applied.
    applied: BTreeMap<NodeName, u64>,
}

impl ManifestDistribution {
    pub(super) fn record_stored(&mut self, master: &NodeName, node: &NodeName, generation: u64) {
        self.stored.entry(master.clone()).or_default().insert(node.clone(), generation);
    }

    /// Keeps the highest generation, because a master that the node no longer uses still reports an old
    /// status.
    pub(super) fn record_applied(&mut self, node: &NodeName, generation: u64) {
        let applied = self.applied.entry(node.clone()).or_default();
        *applied = generation.max(*applied);
    }

    /// Finds nodes whose newest manifest is unapplied and missing on some of `masters`. Returns each node
    /// with that generation and the index of a master that has it.
    pub(super) fn stuck(&self, masters: &[&NodeName]) -> Vec<(NodeName, u64, usize)> {
        let stuck = self.applied.iter().filter_map(|(node, applied)| {
            let stored = |master: &&NodeName| self.stored.get(*master)?.get(node);
            let (newest, holder) = masters.iter().map(stored).zip(0..).max()?;
            let missing = masters.iter().any(|master| stored(master) < newest);
            (missing && Some(applied) < newest).then_some((node.clone(), *newest?, holder))
        });
        stuck.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the index of the master to copy from, given each master's stored generation (0 for none) and
    /// the generations that the node reported.
    fn source_master(stored: [u64; 3], reported: &[u64]) -> Option<usize> {
        let [node, masters @ ..]: [NodeName; 4] =
            ["a-1", "m-1", "m-2", "m-3"].map(|name| name.parse().expect("a name"));
        let mut distribution = ManifestDistribution::default();
        for (master, generation) in masters.iter().zip(stored).filter(|(_, generation)| *generation > 0) {
            distribution.record_stored(master, &node, generation);
        }
        for generation in reported {
            distribution.record_applied(&node, *generation);
        }
        distribution.stuck(&masters.each_ref()).pop().map(|(.., holder)| holder)
    }

    #[test]
    fn syncs_only_unapplied_manifests_that_a_master_is_missing() {
        assert_eq!(source_master([4, 5, 4], &[4]), Some(1));
        assert_eq!(source_master([1, 0, 0], &[0]), Some(0), "the node's first manifest");
        assert_eq!(source_master([5, 5, 5], &[4]), None, "all have it");
        assert_eq!(source_master([4, 5, 4], &[5, 4]), None, "the node has it");
        assert_eq!(source_master([0, 5, 0], &[]), None, "the node never reported a status");
    }
}
