//! Watches a cluster that another command may still be creating. Receives node updates, and refreshes the
//! sites to find new machines.

use std::collections::BTreeMap;

use castrum_model::names::{NodeName, Timestamp};
use castrum_planner::desired::Desired;
use castrum_planner::observed::Observed;

use super::converge::endpoints;
use super::engine::Engine;

/// How often the sites are listed while a master is missing. Also the longest pause between two checks.
const REFRESH_MS: u64 = 5_000;
/// The refresh interval once all masters exist. The masters report everything else.
const SLOW_REFRESH_MS: u64 = 30_000;

impl Engine {
    /// Watches the cluster until `condition` holds or `deadline` passes. Returns whether the condition held.
    /// Ignores each node's heartbeats up to its time in `stop_times`.
    pub async fn watch(
        &self,
        desired: &Desired,
        stop_times: &BTreeMap<NodeName, Timestamp>,
        deadline: Timestamp,
        mut condition: impl AsyncFnMut(&Observed, Timestamp) -> bool,
    ) -> bool {
        // Allow a short first observation even with a zero timeout.
        let first = deadline.max(self.clock.now().plus(REFRESH_MS));
        let mut observed = tokio::select! {
            biased;
            observed = self.observe(desired) => observed,
            () = self.clock.sleep_until(first) => return false,
        };

        for (node, stopped_at) in stop_times {
            if observed.heartbeat(node).is_none_or(|heartbeat| heartbeat.at <= *stopped_at) {
                observed.record_power_on(node, stopped_at.plus(1));
            }
        }

        let mut refresh_at = self.clock.now().plus(REFRESH_MS);
        loop {
            let now = self.clock.now();
            if condition(&observed, now).await {
                return true;
            }
            if now >= deadline {
                return false;
            }

            if now < refresh_at {
                self.receive_updates(&mut observed, deadline.min(refresh_at).min(now.plus(REFRESH_MS))).await;
                continue;
            }

            // Race the refresh against the deadline, so that a hung provider cannot delay the caller.
            let all_masters_found = tokio::select! {
                biased;
                all_masters_found = self.refresh(&mut observed, desired) => all_masters_found,
                () = self.clock.sleep_until(deadline) => continue,
            };
            refresh_at = self.clock.now().plus(if all_masters_found { SLOW_REFRESH_MS } else { REFRESH_MS });
        }
    }

    /// Observes the sites once and starts connecting to the masters. Returns whether every declared master is
    /// powered on and has an address.
    async fn refresh(&self, observed: &mut Observed, desired: &Desired) -> bool {
        self.observe_sites(observed, &[]).await;
        let found = endpoints(&desired.adjusted_to(observed), observed);
        let is_found = |name: &NodeName| found.iter().any(|endpoint| endpoint.peer.name == *name);
        let all_masters_found = desired.masters().all(|(name, _)| is_found(name));
        self.fleet.set_endpoints(found);
        all_masters_found
    }
}
