//! Copies manifests that only some masters have, which happens when a run is killed while publishing.
//!
//! A node watches one master and switches only after minutes without a response, so each run starts with this
//! sync. It makes no new decision: a manifest on any master has already passed its rollout checks, and every
//! plan counts it as in progress.

use std::collections::BTreeMap;

use castrum_model::names::NodeName;
use castrum_state::text::chain;
use futures_util::{StreamExt as _, stream};
use tokio::time::sleep;

use super::connection::{self, MasterHandle, PUBLISH_TIMEOUT};
use super::{FleetShared, lock};

/// The maximum number of concurrent manifest fetches.
const MAX_CONCURRENT_FETCHES: usize = 8;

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
    fn stuck(&self, masters: &[&NodeName]) -> Vec<(NodeName, u64, usize)> {
        let stuck = self.applied.iter().filter_map(|(node, applied)| {
            let stored = |master: &&NodeName| self.stored.get(*master)?.get(node);
            let (newest, holder) = masters.iter().map(stored).zip(0..).max()?;
            let missing = masters.iter().any(|master| stored(master) < newest);
            (missing && Some(applied) < newest).then_some((node.clone(), *newest?, holder))
        });
        stuck.collect()
    }
}

/// Copies to every reachable master the manifests that some of them lack and that the node has not applied.
/// Failures are only logged, because nodes eventually switch masters on their own.
pub(super) async fn sync_manifests(shared: &FleetShared, handles: Vec<MasterHandle>) {
    let masters: Vec<&NodeName> = handles.iter().map(|handle| handle.client.node()).collect();
    let mut stuck = lock(&shared.distribution).stuck(&masters);
    match &shared.options.manifest_sync_scope {
        ManifestSyncScope::Nothing => return,
        ManifestSyncScope::Node(only) => stuck.retain(|(node, ..)| node == only),
        ManifestSyncScope::All => {}
    }

    let fetches = stream::iter(stuck).map(|(node, generation, holder)| {
        let handle = handles[holder].clone();
        async move {
            let fetched = handle.client.manifest(&node).await;
            let fetched = fetched.inspect_err(
                |error| tracing::warn!(%node, error = chain(error), "failed to fetch the node's manifest"),
            );
            fetched.ok().filter(|signed| {
                (&signed.node, signed.generation) == (&node, generation)
                    && shared.options.trust.verify_manifest(signed).is_some()
            })
        }
    });
    let fetched: Vec<_> =
        fetches.buffer_unordered(MAX_CONCURRENT_FETCHES).take_until(sleep(PUBLISH_TIMEOUT)).collect().await;
    let manifests: Vec<_> = fetched.into_iter().flatten().collect();
    if manifests.is_empty() {
        return;
    }

    match connection::publish(shared, handles, &manifests).await {
        Ok(refused) if refused.is_empty() => {
            tracing::info!(count = manifests.len(), "synced manifests between masters");
        }
        Ok(refused) => tracing::warn!(?refused, "masters rejected some synced manifests"),
        Err(failure) => tracing::warn!(error = failure.message, "failed to sync manifests between masters"),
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
