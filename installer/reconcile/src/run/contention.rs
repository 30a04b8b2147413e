//! Detects another run that works on the same cluster.
//!
//! Two runs with different observations would overwrite each other's manifests indefinitely. A run that repeatedly sees foreign
//! manifests therefore observes the sites again before it plans.

use castrum_model::names::Timestamp;
use castrum_planner::desired::Desired;
use castrum_planner::observed::Observed;
use castrum_planner::plan::StepId;
use castrum_provider::FleetEvent;

use super::converge::Run;
use super::engine::Engine;

/// After this many manifests from another run, this run's observation is probably out of date.
const FOREIGN_MANIFEST_THRESHOLD: usize = 8;
/// The minimum time between refreshes, because providers may show another run's changes late.
const MIN_REFRESH_INTERVAL_MS: u64 = 5_000;

#[derive(Default)]
pub(super) struct Contention {
    /// The number of foreign manifests since the last refresh.
    foreign_manifests: usize,
    refreshed_at: Option<Timestamp>,
}

impl Run<'_> {
    /// Counts manifests that are newer than the known ones, differ in content, and were not published by this
    /// run.
    pub(super) fn count_foreign_manifests(&mut self, updates: &[FleetEvent], observed: &Observed) {
        let is_foreign = |update: &&FleetEvent| {
            let FleetEvent::Published(node, published) = update else { return false };
            let known = observed.nodes.get(node).and_then(|observed_node| observed_node.published.as_ref());
            let is_replaced = known.is_some_and(|known| {
                known.generation < published.generation && known.content != published.content
            });
            let own_step = || StepId::Publish { node: node.clone(), generation: published.generation };
            is_replaced && !self.running.contains(&own_step())
        };
        self.contention.foreign_manifests += updates.iter().filter(is_foreign).count();
    }

    /// Observes the sites again after [`FOREIGN_MANIFEST_THRESHOLD`] foreign manifests, once no step runs.
    pub(super) async fn refresh_on_contention(&mut self, observed: &mut Observed, desired: &Desired) {
        if self.contention.foreign_manifests < FOREIGN_MANIFEST_THRESHOLD || !self.jobs.is_empty() {
            return;
        }
        let Engine { clock, cancel, .. } = self.engine;
        if let Some(last) = self.contention.refreshed_at {
            tokio::select! {
                biased;
                () = cancel.wait() => return,
                () = clock.sleep_until(last.plus(MIN_REFRESH_INTERVAL_MS)) => {}
            }
        }
        self.refresh(observed, desired).await;
        self.contention = Contention { foreign_manifests: 0, refreshed_at: Some(self.engine.clock.now()) };
        self.endpoints_changed = true;
    }
}
