//! Copies manifests that only some masters have, which happens when a run is killed while publishing.
//!
//! A node watches one master and switches only after minutes without a response, so each run starts with this
//! sync. It makes no new decision: a manifest on any master has already passed its rollout checks, and every
//! plan counts it as in progress.

use castrum_model::names::NodeName;
use castrum_state::text::chain;
use futures_util::{StreamExt as _, stream};
use tokio::time::sleep;

use super::connection::{self, MasterHandle, PUBLISH_TIMEOUT};
use super::distribution::ManifestSyncScope;
use super::shared::{FleetShared, lock};

/// The maximum number of concurrent manifest fetches.
const MAX_CONCURRENT_FETCHES: usize = 8;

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
