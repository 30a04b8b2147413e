//! Observes sites, which may be unreachable or eventually consistent.
//!
//! If a node's machine is missing, its key is revoked and its member of etcd is removed. If a provider's listings can lag, a
//! missing machine is therefore confirmed by a second observation after the lag has passed.

use std::collections::BTreeSet;

use castrum_model::names::{NodeName, ResourcePath, Timestamp};
use castrum_planner::cluster::members::missing_members;
use castrum_planner::desired::Desired;
use castrum_planner::event::EventKind;
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Blocked, Condition, Subject, WaitReason};
use futures_util::FutureExt as _;

use super::converge::{Run, endpoints};
use super::engine::Engine;

/// The total time after which an observation is no longer retried.
const OBSERVE_RETRY_BUDGET_MS: u64 = 60_000;
/// The delays before retrying an unreachable site in a read-only command.
const OBSERVE_RETRY_DELAYS_MS: [u64; 3] = [500, 1_500, 4_000];
/// The retry delays during a run, which tries longer because it can do nothing in an unobserved site.
pub(super) const RUN_OBSERVE_RETRY_DELAYS_MS: [u64; 9] =
    [500, 1_000, 2_000, 4_000, 8_000, 8_000, 8_000, 8_000, 8_000];

impl Engine {
    /// Lists the resources of all sites, with brief retries, and reads the nodes' statuses from the masters.
    pub async fn observe(&self, desired: &Desired) -> Observed {
        let mut observed = Observed::default();
        self.observe_sites(&mut observed, &OBSERVE_RETRY_DELAYS_MS).await;
        self.query_masters(observed, desired).await
    }

    /// Like [`Self::observe`], but retries longer and confirms missing machines, because a run acts on the
    /// result.
    pub async fn observe_for_run(&self, desired: &Desired) -> Observed {
        let mut observed = self.observe_resources().await;
        if self.wait_for_listings(&nodes_without_machine(desired, &observed)).await {
            self.observe_sites(&mut observed, &RUN_OBSERVE_RETRY_DELAYS_MS).await;
        }
        self.query_masters(observed, desired).await
    }

    /// Adds the node statuses that have arrived since `observed` was last updated.
    pub fn catch_up(&self, observed: &mut Observed) {
        let mut reporting = observed.nodes.keys().cloned().collect();
        while let Some(updates) = self.fleet.next_events().now_or_never() {
            self.apply_updates(observed, updates, &mut reporting, None);
        }
    }

    /// Lists the sites' resources without contacting nodes. Retries unobserved sites for up to a minute.
    pub(super) async fn observe_resources(&self) -> Observed {
        let mut observed = Observed::default();
        self.observe_sites(&mut observed, &RUN_OBSERVE_RETRY_DELAYS_MS).await;
        observed
    }

    async fn query_masters(&self, mut observed: Observed, desired: &Desired) -> Observed {
        let all = endpoints(&desired.adjusted_to(&observed), &observed);
        let (lost, awaited) =
            all.into_iter().partition(|node| desired.confirmed_lost.contains(&node.peer.name));
        self.fleet.set_endpoints(awaited);
        self.fleet.wait_for_first_contact().await;

        // Lost masters would only time out, but they may return later.
        self.fleet.set_endpoints(lost);
        self.catch_up(&mut observed);
        observed
    }

    pub(super) async fn observe_sites(&self, observed: &mut Observed, pauses: &[u64]) {
        let started_at = self.clock.now();
        let mut observation = self.sites.observe().await;
        for pause in pauses.iter().copied() {
            let out_of_time = self.clock.now().since(started_at) >= OBSERVE_RETRY_BUDGET_MS;
            if observation.unobserved.is_empty() || self.cancel.is_set() || out_of_time {
                break;
            }
            self.clock.sleep_until(self.clock.now().plus(pause)).await;
            observation = self.sites.observe().await;
        }
        observed.taken_at = self.clock.now();
        observed.resources = observation.resources;
        observed.unobserved = observation.unobserved;
        let resources = observed.resources.len();
        let unobserved = observed.unobserved.len();
        let reachable = observed.nodes.values().filter(|node| node.heartbeat.is_some()).count();
        self.events.emit(EventKind::Refreshed { resources, reachable, unobserved });
    }

    /// If any node's machine is `missing`, sleeps as long as the providers' listings can lag. Returns
    /// whether it slept to the end, in which case the caller observes again.
    async fn wait_for_listings(&self, missing: &BTreeSet<NodeName>) -> bool {
        let since = self.clock.now();
        let stale_ms = self.stale_ms();
        if missing.is_empty() || stale_ms == 0 {
            return false;
        }
        let wait = |node: &NodeName| Blocked {
            subject: Subject::Agent { node: node.clone() },
            waits_for: WaitReason::MachineListing { seconds: stale_ms.div_ceil(1000) },
            condition: Condition::Machine,
            since,
            last_seen: "it has joined, but the provider does not list its machine".to_owned(),
            node: Some(node.clone()),
            stalled: false,
        };
        self.events.emit(EventKind::Waiting { blocked: missing.iter().map(wait).collect() });
        self.sleep_until(since.plus(stale_ms)).await;
        !self.cancel.is_set()
    }

    /// The longest time for which any provider may not list an existing resource.
    pub(super) fn stale_ms(&self) -> u64 {
        self.sites.capabilities().values().map(|capabilities| capabilities.stale_ms).max().unwrap_or(0)
    }

    /// Sleeps until `at`, or until the run is cancelled.
    pub(super) async fn sleep_until(&self, at: Timestamp) {
        if at > self.clock.now() {
            tokio::select! {
                biased;
                () = self.clock.sleep_until(at) => {}
                () = self.cancel.wait() => {}
            }
        }
    }
}

impl Run<'_> {
    /// Observes the sites again. If a node's machine has newly gone missing, waits and checks once more.
    pub(super) async fn refresh(&mut self, observed: &mut Observed, desired: &Desired) {
        let known = nodes_without_machine(desired, observed);
        self.observe_sites(observed, desired).await;
        if self.engine.wait_for_listings(&(&nodes_without_machine(desired, observed) - &known)).await {
            self.observe_sites(observed, desired).await;
        }
    }

    /// Observes the sites, but keeps this run's view of resources that it changed too recently for the
    /// provider to list.
    async fn observe_sites(&mut self, observed: &mut Observed, desired: &Desired) {
        let started_at = self.engine.clock.now();
        let mut previous = std::mem::take(&mut observed.resources);
        self.engine.observe_sites(observed, &RUN_OBSERVE_RETRY_DELAYS_MS).await;
        let sites = &self.engine.sites;
        let stale_ms = |path: &ResourcePath| {
            sites.provider_for(path).map_or(0, |provider| provider.capabilities().stale_ms)
        };
        self.touched.retain(|path, at| started_at.since(*at) < stale_ms(path));
        for path in self.touched.keys() {
            match previous.remove(path) {
                Some(resource) => observed.record_resource(resource),
                None => observed.record_deletion(path),
            }
        }
        self.catch_up(observed, desired);
    }
}

/// The members of etcd, and the declared nodes with a key, whose machine is not listed at the site where they currently run.
fn nodes_without_machine(desired: &Desired, observed: &Observed) -> BTreeSet<NodeName> {
    let current = desired.adjusted_to(observed);
    let is_missing = |path: &ResourcePath| {
        observed.machine(path).is_none() && observed.observation_failure(path).is_none()
    };

    let joined = current.nodes.iter().filter(|(name, _)| desired.keys.nodes.contains_key(*name));
    let missing = joined.filter(|(_, node)| is_missing(&node.machine)).map(|(name, _)| name);
    missing.chain(missing_members(&current, observed)).cloned().collect()
}
