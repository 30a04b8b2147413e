//! Bake time: a healthy node watches a change for a while, and rolls it back if it does not become healthy with it.
//!
//! ```text
//! healthy with A ──B changes a component of A──▶ B bakes ──all components healthy for `steady`──▶ B
//!                                                  │
//!                                                  ├─ a process fails to start, or keeps crashing
//!                                                  └─ a component is not healthy within `settle`
//!                                                  ▼
//!                                   A again, until a manifest newer than B arrives;
//!                                   or still B, if the cluster no longer admits A's version
//! ```
//!
//! Time in which the agent did not run (the machine was paused, for example) does not count, because no check ran either.
//!
//! The node rolls back by itself, so it also recovers when the installer was killed or the change broke the connection to it.
//! The rollback appears in the node's status, where the planner finds it.

use std::collections::BTreeMap;

use castrum_model::manifest::{ComponentManifest, Manifest, ProbationTerms};
use castrum_model::names::{ComponentName, Digest, Timestamp};
use castrum_model::status::{Phase, RollbackReason};

use super::decide::{Decision, awaits_drain, runs};
use super::facts::NodeFacts;

/// A process that could not be started so often, or ended so often, is not waited for any longer.
const TRIES: u32 = 3;
/// How often a process may end and be restarted.
const RESTARTS: u32 = 5;

/// It is judged so often at the least, in milliseconds;
const EVERY_MS: u64 = 4_000;
/// whatever is longer between two judgements counts as no more than this,
const COUNTED_MS: u64 = 10_000;
/// and once in a probation so much is left after such a time, for checks to run again. Who was well and is ill again has as long.
const RECHECK_MS: u64 = 30_000;

/// The timers of a change that is baking. Times are monotonic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bake {
    /// Since when.
    since: Timestamp,
    /// When it last waited for the node's workload to be gone.
    drained: Option<Timestamp>,
    /// Since when all of it has been healthy; `None` while something is not.
    well_since: Option<Timestamp>,
    /// When something that had been healthy was not any more.
    relapsed: Option<Timestamp>,
    /// When it was last judged.
    judged: Option<Timestamp>,
    /// Whether checks were given time to run again.
    rechecked: bool,
    /// How often the process of each component had ended and been restarted when it was first judged: that was not the change.
    restarts: BTreeMap<ComponentName, u32>,
}

/// The state of a change after one evaluation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BakeOutcome {
    /// It goes on; look again then at the latest.
    GoesOn(Timestamp),
    /// The change is good.
    Passed,
    /// The node goes back, and why.
    Failed(RollbackReason),
    /// Likewise, but there is no way back: the node stays with the change, and is as ill as it is.
    Stays(RollbackReason),
}

/// What `next` makes otherwise of the components that `before` has already, with what they would be.
pub fn changed(before: &Manifest, next: &Manifest) -> BTreeMap<ComponentName, Digest> {
    let changed = next.components.iter().filter(|component| {
        let known = before.components.iter().find(|known| known.name == component.name);
        known.is_some_and(|known| known.digest != component.digest)
    });
    changed.map(|component| (component.name.clone(), component.digest.clone())).collect()
}

/// Whether a node that was well with `before` tries `next`: something of what it runs is otherwise, and can be as it was
/// again. Data that is replaced, and a membership that is founded anew, cannot.
pub fn is_tried(before: &Manifest, next: &Manifest) -> bool {
    let founding = |component: &ComponentManifest| component.membership.as_ref().map(|m| m.founding);
    let for_good = next.components.iter().any(|component| {
        let known = before.components.iter().find(|known| known.name == component.name);
        component.restore.is_some() || known.is_some_and(|known| founding(known) != founding(component))
    });
    next.probation.is_some() && !for_good && !changed(before, next).is_empty()
}

impl Bake {
    /// One that begins.
    pub fn begun(now: Timestamp) -> Self {
        let (drained, well_since, relapsed, judged) = (None, None, None, None);
        Self {
            since: now,
            drained,
            well_since,
            relapsed,
            judged,
            rechecked: false,
            restarts: BTreeMap::new(),
        }
    }

    /// How `next` stands on a node that was well with `before`. What `before` does not have is not part of the probation.
    pub fn judge(
        &mut self,
        before: &Manifest,
        next: &Manifest,
        facts: &NodeFacts,
        decision: &Decision,
        now: Timestamp,
    ) -> BakeOutcome {
        let Some(terms) = &next.probation else { return BakeOutcome::Passed };
        self.leave_out_unjudged(u64::from(terms.settle) * 1000, now);
        self.count_restarts(facts);
        match self.stands(before, next, facts, decision, now) {
            BakeOutcome::GoesOn(until) => BakeOutcome::GoesOn(until.min(now.plus(EVERY_MS))),
            BakeOutcome::Failed(why) if has_no_way_back(before, next, facts) => BakeOutcome::Stays(why),
            other => other,
        }
    }

    /// Moves on what began before a time in which nobody judged, by that time.
    fn leave_out_unjudged(&mut self, settle_ms: u64, now: Timestamp) {
        let last = self.judged.replace(now).unwrap_or(self.since);
        let left_out = now.since(last).saturating_sub(COUNTED_MS);
        if left_out == 0 {
            return;
        }
        let times =
            [Some(&mut self.since), self.drained.as_mut(), self.well_since.as_mut(), self.relapsed.as_mut()];
        for time in times.into_iter().flatten() {
            *time = time.plus(left_out);
        }
        let begun = self.drained.as_mut().unwrap_or(&mut self.since);
        if !std::mem::replace(&mut self.rechecked, true) {
            let used = settle_ms.saturating_sub(RECHECK_MS).min(now.since(*begun));
            *begun = Timestamp(now.0 - used);
        }
    }

    /// They are counted from the last start that somebody asked for.
    fn count_restarts(&mut self, facts: &NodeFacts) {
        for (name, held) in &facts.components {
            let now = held.unit.restarts;
            let before = self.restarts.entry(name.clone()).or_insert(now);
            if now < *before {
                *before = 0;
            }
        }
    }

    fn stands(
        &mut self,
        before: &Manifest,
        next: &Manifest,
        facts: &NodeFacts,
        decision: &Decision,
        now: Timestamp,
    ) -> BakeOutcome {
        let Some(terms) = &next.probation else { return BakeOutcome::Passed };
        if awaits_drain(next, facts) {
            return self.await_drain(terms.drain, decision, now);
        }
        let had = |component: &&ComponentManifest| before.components.iter().any(|c| c.name == component.name);
        let watched = || next.components.iter().map(AsRef::as_ref).filter(had);
        let ill = |component: &&ComponentManifest| {
            decision.phases.get(&component.name).is_none_or(|progress| progress.phase != Phase::Healthy)
        };
        let Some(first) = watched().find(ill) else {
            let since = *self.well_since.get_or_insert(now);
            let end = since.plus(u64::from(terms.steady) * 1000);
            return if end <= now { BakeOutcome::Passed } else { BakeOutcome::GoesOn(end) };
        };
        if self.well_since.take().is_some() {
            self.relapsed = Some(now);
        }
        if let Some(broken) = watched().filter(ill).find(|component| self.is_broken(component, facts)) {
            return failed(broken, decision);
        }
        let end = self.ends(terms);
        // Whoever only waits does so for another, which knows why.
        let waits = |component: &&ComponentManifest| {
            decision.phases.get(&component.name).is_some_and(|progress| progress.phase == Phase::Waiting)
        };
        let cause = watched().filter(ill).find(|component| !waits(component)).unwrap_or(first);
        if end <= now { failed(cause, decision) } else { BakeOutcome::GoesOn(end) }
    }

    /// When whatever is ill then is ill for good. Who was well by then is given time for what passes, such as the choice of another
    /// leader, though not again and again.
    fn ends(&self, terms: &ProbationTerms) -> Timestamp {
        let settled = self.drained.unwrap_or(self.since).plus(u64::from(terms.settle) * 1000);
        let last = settled.plus(u64::from(terms.steady) * 2000);
        settled.max(self.relapsed.map_or(settled, |at| at.plus(RECHECK_MS).min(last)))
    }

    fn is_broken(&self, component: &ComponentManifest, facts: &NodeFacts) -> bool {
        let name = &component.name;
        let tried = facts.attempts.iter().any(|attempt| {
            let action = &attempt.action;
            action.starts()
                && action.component() == Some(name)
                && attempt.error.is_some()
                && attempt.count >= TRIES
        });
        let before = self.restarts.get(name).copied().unwrap_or_default();
        let ends = |restarts: u32| restarts.saturating_sub(before) >= RESTARTS;
        tried || facts.components.get(name).is_some_and(|held| ends(held.unit.restarts))
    }

    /// Nothing is restarted while work is left, and the change does not wait for ever.
    fn await_drain(&mut self, seconds: u32, decision: &Decision, now: Timestamp) -> BakeOutcome {
        (self.drained, self.well_since) = (Some(now), None);
        let end = self.since.plus(u64::from(seconds) * 1000);
        if end > now {
            return BakeOutcome::GoesOn(end);
        }
        let said = decision.availability.as_ref();
        let (tasks, note) = said.map_or((None, None), |said| (said.workload, said.note.clone()));
        BakeOutcome::Failed(RollbackReason::DrainTimeout { seconds, tasks, note })
    }
}

/// Whether something was begun that the node cannot undo: a process of `before` does not run any more, and is let in nowhere.
fn has_no_way_back(before: &Manifest, next: &Manifest, facts: &NodeFacts) -> bool {
    let for_good = next.probation.iter().flat_map(|terms| &terms.for_good);
    for_good.into_iter().any(|name| {
        let of = |manifest: &Manifest| manifest.components.iter().find(|c| c.name == *name).cloned();
        let Some((before, next)) = of(before).zip(of(next)) else { return false };
        let still = facts.components.get(name).is_some_and(|held| runs(&before, held));
        before.bundle != next.bundle && !still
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
