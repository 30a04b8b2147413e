//! Bake time: after a change, a node that was healthy watches its components for a while, and rolls the change
//! back if they do not become healthy.
//!
//! ```text
//! healthy with A ──B changes a component of A──▶ B bakes ──all components healthy for `min_healthy`──▶ B
//!                                                  │
//!                                                  ├─ a process fails to start, or keeps crashing
//!                                                  └─ a component is not healthy within `ready_timeout`
//!                                                  ▼
//!                                   A again, until a manifest newer than B arrives;
//!                                   or still B, if the cluster no longer accepts A's version
//! ```
//!
//! Only new failures count: the manifest lists the components that were failing before the rollout began.
//!
//! Time in which the agent did not run (the machine was paused, for example) does not count, because no check
//! ran either.
//!
//! The node rolls back by itself, so it also recovers when the CLI was killed or the change broke the
//! connection to it. The rollback appears in the node's status, where the planner finds it.

use std::collections::BTreeMap;

use castrum_model::manifest::{BakePolicy, ComponentManifest, Manifest};
use castrum_model::names::{ComponentName, Timestamp};
use castrum_model::status::{Phase, RollbackReason};

use super::decide::{Decision, awaits_drain};
use super::facts::{Action, NodeFacts, UnitFacts};
use crate::changes::changed_components;

/// A baking change fails early once a process start has been tried this often and the last try failed.
const MAX_START_ATTEMPTS: u32 = 3;
/// A baking change fails early once systemd has restarted an unhealthy process this often during the bake.
const MAX_RESTARTS: u32 = 5;

/// The longest interval between two evaluations of a baking change, in milliseconds.
const EVALUATION_INTERVAL_MS: u64 = 4_000;
/// A longer gap between two evaluations counts as only this many milliseconds, because the agent was not
/// running.
const MAX_COUNTED_GAP_MS: u64 = 10_000;
/// The time that checks get to pass again, in milliseconds: after the agent's first long pause, or after a
/// component turns unhealthy when all had been healthy.
const RECHECK_MS: u64 = 30_000;

/// The timers of a change that is baking. Times are monotonic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Bake {
    since: Timestamp,
    /// When the bake last waited for the node to drain. If set, the ready timeout counts from here.
    last_drain_wait: Option<Timestamp>,
    /// Since when all components have been healthy; `None` while one is not.
    healthy_since: Option<Timestamp>,
    /// When a component last turned unhealthy after all had been healthy.
    relapsed: Option<Timestamp>,
    /// When the change was last evaluated.
    evaluated_at: Option<Timestamp>,
    /// Whether the one-time [`RECHECK_MS`] extension after a pause of the agent has been used.
    rechecked: bool,
    /// Each component's restart count at the first evaluation. The change did not cause those restarts.
    restarts: BTreeMap<ComponentName, u32>,
}

/// The state of a change after one evaluation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BakeOutcome {
    /// The change is still baking. Evaluate it again at this time at the latest.
    Pending(Timestamp),
    /// All components stayed healthy for the policy's `min_healthy`, so the node keeps the change.
    Passed,
    /// The change failed, and the node rolls back.
    Failed(RollbackReason),
    /// The change failed but cannot be rolled back, so the node keeps it and stops baking.
    FailedIrreversibly(RollbackReason),
}

/// Whether a node that was healthy with `before` should bake `next`: a component changes, and the change is
/// reversible. A restore is not reversible, and reverting a repair would bring its fault back.
pub fn should_bake(before: &Manifest, next: &Manifest) -> bool {
    let irreversible =
        next.is_repair() || next.components.iter().any(|component| component.restore.is_some());
    next.bake.is_some() && !irreversible && !changed_components(before, next).is_empty()
}

/// Whether `component` is unhealthy because of a failure that began before the rollout. That does not cover the time
/// in which it waits for its new files or for a drain.
pub(crate) fn has_known_failure(
    manifest: &Manifest,
    decision: &Decision,
    component: &ComponentManifest,
) -> bool {
    manifest.is_known_failure(&component.name)
        && match decision.phase(&component.name) {
            None | Some(Phase::Fetching | Phase::Preparing | Phase::Healthy) => false,
            Some(Phase::Waiting) => {
                let mut required = component.requires.iter().filter_map(|name| manifest.component(name));
                required.any(|other| has_known_failure(manifest, decision, other))
            }
            Some(_) => true,
        }
}

impl Bake {
    pub fn new(now: Timestamp) -> Self {
        Self { since: now, ..Self::default() }
    }

    /// Decides whether the change from `before` to `next` has passed, has failed or keeps baking. The health
    /// of components that are new in `next` is ignored.
    pub fn evaluate(
        &mut self,
        before: &Manifest,
        next: &Manifest,
        facts: &NodeFacts,
        decision: &Decision,
        now: Timestamp,
    ) -> BakeOutcome {
        let Some(policy) = &next.bake else { return BakeOutcome::Passed };
        self.skip_gap(u64::from(policy.ready_timeout) * 1000, now);
        self.count_restarts(facts);
        match self.evaluate_health(before, next, facts, decision, now) {
            BakeOutcome::Pending(until) => BakeOutcome::Pending(until.min(now.plus(EVALUATION_INTERVAL_MS))),
            BakeOutcome::Failed(reason) if is_irreversible(before, next, facts) => {
                BakeOutcome::FailedIrreversibly(reason)
            }
            other => other,
        }
    }

    /// Caps a gap between evaluations at [`MAX_COUNTED_GAP_MS`]. After the first, [`RECHECK_MS`] remain.
    fn skip_gap(&mut self, ready_timeout_ms: u64, now: Timestamp) {
        let last = self.evaluated_at.replace(now).unwrap_or(self.since);
        let skipped = now.since(last).saturating_sub(MAX_COUNTED_GAP_MS);
        if skipped == 0 {
            return;
        }

        self.since = self.since.plus(skipped);
        let times = [&mut self.last_drain_wait, &mut self.healthy_since, &mut self.relapsed];
        for time in times.into_iter().flatten() {
            *time = time.plus(skipped);
        }

        if !self.rechecked {
            self.rechecked = true;
            let start = self.last_drain_wait.as_mut().unwrap_or(&mut self.since);
            let used = ready_timeout_ms.saturating_sub(RECHECK_MS).min(now.since(*start));
            *start = Timestamp(now.0 - used);
        }
    }

    /// Records the baseline restart counts. systemd resets its counter on every explicit start.
    fn count_restarts(&mut self, facts: &NodeFacts) {
        for (name, state) in &facts.components {
            let restarts = state.unit.restarts;
            let baseline = self.restarts.entry(name.clone()).or_insert(restarts);
            if restarts < *baseline {
                *baseline = 0;
            }
        }
    }

    fn evaluate_health(
        &mut self,
        before: &Manifest,
        next: &Manifest,
        facts: &NodeFacts,
        decision: &Decision,
        now: Timestamp,
    ) -> BakeOutcome {
        let Some(policy) = &next.bake else { return BakeOutcome::Passed };

        if let Some(run) = facts.hooks.next() {
            let action = Action::RunHook { run: run.clone() };
            if let Some(error) = facts.error_of(&action) {
                return BakeOutcome::Failed(RollbackReason::Hook { stage: run.stage, error });
            }
            if decision.actions.contains(&action) {
                return self.restart_timers(now);
            }
        }

        if facts.os_update_pending
            && let Some(error) = facts.error_of(&Action::UpdateOs)
        {
            return BakeOutcome::Failed(RollbackReason::OsUpdate { error });
        }
        if decision.actions.contains(&Action::UpdateOs) {
            return self.restart_timers(now);
        }

        if awaits_drain(next, facts) {
            return self.await_drain(policy.drain_timeout, decision, now);
        }

        let existed = |component: &&ComponentManifest| before.component(&component.name).is_some();
        let watched = || next.components.iter().map(AsRef::as_ref).filter(existed);
        let changed = changed_components(before, next);
        let unhealthy = |component: &&ComponentManifest| {
            // A known failure does not excuse a new version that cannot even run.
            let is_worse =
                changed.contains_key(&component.name) && is_broken(&self.restarts, component, facts);
            !decision.is_healthy(&component.name)
                && (is_worse || !has_known_failure(next, decision, component))
        };

        let Some(first) = watched().find(unhealthy) else {
            let since = *self.healthy_since.get_or_insert(now);
            let end = since.plus(u64::from(policy.min_healthy) * 1000);
            return if end <= now { BakeOutcome::Passed } else { BakeOutcome::Pending(end) };
        };

        if self.healthy_since.take().is_some() {
            self.relapsed = Some(now);
        }
        let broken =
            watched().filter(unhealthy).find(|component| is_broken(&self.restarts, component, facts));
        if let Some(broken) = broken {
            return failed(broken, decision);
        }

        let end = self.deadline(policy);
        // Blame a component that is not merely waiting for another, because its note has the cause.
        let waits = |component: &&ComponentManifest| decision.phase(&component.name) == Some(Phase::Waiting);
        let cause = watched().filter(unhealthy).find(|component| !waits(component)).unwrap_or(first);
        if end <= now { failed(cause, decision) } else { BakeOutcome::Pending(end) }
    }

    /// Starts the timers again, while an action with its own timeout runs.
    fn restart_timers(&mut self, now: Timestamp) -> BakeOutcome {
        self.since = now;
        self.last_drain_wait = None;
        self.healthy_since = None;
        self.relapsed = None;
        BakeOutcome::Pending(now.plus(EVALUATION_INTERVAL_MS))
    }

    /// The time at which an unhealthy component fails the change. A relapse after all were healthy, as in a
    /// leader election, gets [`RECHECK_MS`], up to twice `min_healthy` past the ready timeout.
    fn deadline(&self, policy: &BakePolicy) -> Timestamp {
        let ready_by =
            self.last_drain_wait.unwrap_or(self.since).plus(u64::from(policy.ready_timeout) * 1000);
        let last = ready_by.plus(u64::from(policy.min_healthy) * 2000);
        ready_by.max(self.relapsed.map_or(ready_by, |at| at.plus(RECHECK_MS).min(last)))
    }

    /// The outcome while restarts wait for the node to drain: pending, or failed after `seconds`.
    fn await_drain(&mut self, seconds: u32, decision: &Decision, now: Timestamp) -> BakeOutcome {
        self.last_drain_wait = Some(now);
        self.healthy_since = None;

        let end = self.since.plus(u64::from(seconds) * 1000);
        if end > now {
            return BakeOutcome::Pending(end);
        }

        let workloads = decision.availability.as_ref().and_then(|status| status.workload);
        let note = decision.availability.as_ref().and_then(|status| status.note.clone());
        BakeOutcome::Failed(RollbackReason::DrainTimeout { seconds, workloads, note })
    }
}

/// Whether the process fails to start or keeps crashing. `baseline` has the restart counts from before the change.
fn is_broken(
    baseline: &BTreeMap<ComponentName, u32>,
    component: &ComponentManifest,
    facts: &NodeFacts,
) -> bool {
    let name = &component.name;
    let start_failed = facts.has_failed_repeatedly(name, Action::starts, MAX_START_ATTEMPTS);
    let before = baseline.get(name).copied().unwrap_or_default();
    // The crashes of the previous configuration may be the fault that the change repairs.
    let keeps_crashing = |unit: &UnitFacts| {
        unit.started_with == Some(component.process_digest())
            && unit.restarts.saturating_sub(before) >= MAX_RESTARTS
    };
    start_failed || facts.components.get(name).is_some_and(|state| keeps_crashing(&state.unit))
}

/// Whether an upgrade that the policy lists as irreversible has begun: the component's bundle changes, and
/// its old process no longer runs.
fn is_irreversible(before: &Manifest, next: &Manifest, facts: &NodeFacts) -> bool {
    next.bake.iter().flat_map(|policy| &policy.irreversible).any(|name| {
        let versions = before.component(name).zip(next.component(name));
        versions.is_some_and(|(old, new)| old.bundle != new.bundle && !facts.is_running_current(old))
    })
}

fn failed(component: &ComponentManifest, decision: &Decision) -> BakeOutcome {
    let progress = decision.phases.get(&component.name);
    BakeOutcome::Failed(RollbackReason::Unhealthy {
        component: component.name.clone(),
        phase: progress.map(|progress| progress.phase),
        note: progress.and_then(|progress| progress.note.clone()),
    })
}
