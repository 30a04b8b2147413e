//! The destroy loop: deletes every resource with the cluster's label, and terminates however the provider
//! behaves.
//!
//! ```text
//! observe ─▶ plan_destroy ─▶ start deletions ─▶ wait ─▶ nothing left to delete ─▶ observe again ─▶ done
//!                ▲                                                                     │
//!                └───────────────────── a resource is still listed ────────────────────┘
//! ```
//!
//! The last observation waits until eventually consistent providers have caught up. Each deletion has a
//! deadline. A failed deletion, or one whose resource is still listed, is retried for a limited time. Any
//! remaining resource is reported as a failure with a hint on how to check it.

use std::collections::BTreeMap;

use castrum_model::names::{ResourcePath, Timestamp};
use castrum_planner::destroy::plan_destroy;
use castrum_planner::event::EventKind;
use castrum_planner::observed::{FailedAttempt, Observed};
use castrum_planner::plan::{Plan, Progress, StepId};
use futures_util::StreamExt as _;

use super::converge::{Outcome, Run};
use super::engine::Engine;
use super::execute::{self, Effect};
use super::observe::RUN_OBSERVE_RETRY_DELAYS_MS;

/// The delay before deleting a resource again that is still listed.
const RETRY_DELAY_MS: u64 = 5_000;
/// How long such retries go on after a resource's first deletion, on top of the provider's listing lag.
const RETRY_BUDGET_MS: u64 = 300_000;

/// When each resource was first removed in this run.
type Removed = BTreeMap<ResourcePath, Timestamp>;

impl Engine {
    /// Lists the resources of the cluster, after waiting for eventually consistent providers to show recent ones.
    pub async fn inventory(&self) -> Observed {
        self.sleep_until(self.clock.now().plus(self.stale_ms())).await;
        self.observe_resources().await
    }

    /// Deletes every resource with the cluster's label. Always terminates, and reports unconfirmed deletions
    /// as failures.
    pub async fn destroy(&self) -> Outcome {
        let consistent_at = self.clock.now().plus(self.stale_ms());
        let mut observed = self.observe_resources().await;
        let mut removed = Removed::new();
        let mut run = Run::new(self);

        loop {
            let plan = plan_destroy(&observed, self.clock.now());
            run.report(&plan, None);
            if !self.cancel.is_set() {
                for step in run.claim_new_steps(&plan) {
                    run.jobs.push(execute::removal(self, &run.rate_limiter, step));
                }
            }

            if run.jobs.is_empty() {
                let ended = self.cancel.is_set() || plan.progress() != Progress::Pending;
                if ended {
                    self.sleep_until(consistent_at).await;
                }

                // Refresh while waiting for a retry, because an unobserved resource may be blocking the
                // deletion.
                let refresh_due =
                    plan.steps.is_empty() && self.clock.now().since(observed.taken_at) >= RETRY_DELAY_MS;
                if ended || refresh_due {
                    self.observe_sites(&mut observed, &RUN_OBSERVE_RETRY_DELAYS_MS).await;
                    self.fail_lingering_resources(&mut observed, &removed);
                }

                let next_plan = plan_destroy(&observed, self.clock.now());
                if ended && (self.cancel.is_set() || next_plan.progress() != Progress::Pending) {
                    let progress = (!self.cancel.is_set()).then(|| next_plan.progress());
                    return Outcome { progress, plan: next_plan, observed };
                }
                if ended || (refresh_due && !next_plan.steps.is_empty()) {
                    continue;
                }
            }

            run.wait_for_removals(&plan, &mut observed, &mut removed).await;
        }
    }

    /// Marks deleted resources that are still listed as failed. They are retried until the retry budget runs
    /// out.
    fn fail_lingering_resources(&self, observed: &mut Observed, removed: &Removed) {
        let now = self.clock.now();
        let budget = RETRY_BUDGET_MS + self.stale_ms();
        for (path, since) in removed {
            if !observed.resources.contains_key(path) {
                continue;
            }
            let retry_at = (now.since(*since) < budget).then(|| now.plus(RETRY_DELAY_MS));
            let message = "the provider reported the resource as deleted, but still lists it".to_owned();
            let attempt = FailedAttempt { message, call: None, retry_at };
            observed.record_failure(&StepId::Remove { path: path.clone() }, attempt, now);
        }
    }
}

impl Run<'_> {
    async fn wait_for_removals(&mut self, plan: &Plan, observed: &mut Observed, removed: &mut Removed) {
        let engine = self.engine;
        let mut effects = Vec::new();
        let sleep = engine.clock.sleep_until(self.wake(plan));
        tokio::select! {
            biased;
            () = engine.cancel.wait(), if !engine.cancel.is_set() => engine.events.emit(EventKind::Interrupted),
            Some(results) = self.jobs.next(), if !self.jobs.is_empty() => effects = self.record_results(results, observed),
            () = sleep => {}
        }
        self.collect_finished(&mut effects, observed);
        for effect in effects {
            if let Effect::Removed(path, _) = effect {
                observed.record_deletion(&path);
                removed.entry(path).or_insert_with(|| engine.clock.now());
            }
        }
    }
}
