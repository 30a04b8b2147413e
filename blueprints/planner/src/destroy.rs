//! Plans `castrum destroy`: removes every resource that carries the cluster's label, machines first.

use std::collections::BTreeMap;

use castrum_model::names::{ResourcePath, Timestamp};

use crate::draft::Wait;
use crate::observed::{Observed, StepFailure};
use crate::plan::{
    Action, FailureArea, FailureReason, Plan, PlanFailure, Step, StepId, StepReason, Subject, WaitReason,
};

/// Plans the deletion of every observed resource. No blueprint is needed, because the cluster's label
/// identifies its resources.
pub fn plan_destroy(observed: &Observed, now: Timestamp) -> Plan {
    // Paths are sorted by site and kind, and later kinds are deleted first. For each site, find a resource of the last
    // kind, and the last kind with a resource that cannot be deleted in this run.
    let (mut last, mut stuck) = (BTreeMap::new(), BTreeMap::new());
    for (path, resource) in &observed.resources {
        last.insert(&path.site, path);
        let failure = observed.failures.get(&StepId::Remove { path: path.clone() });
        if resource.id.is_empty() || failure.is_some_and(|failure| has_exhausted_retries(failure, now)) {
            stuck.insert(&path.site, path.kind);
        }
    }
    let mut plan = Plan::default();
    for (path, resource) in &observed.resources {
        let id = StepId::Remove { path: path.clone() };
        let blocker = last[&path.site];
        if resource.id.is_empty() {
            fail(&mut plan, id.into(), FailureReason::MissingId, observed.taken_at);
        } else if blocker.kind > path.kind {
            let wait = Wait {
                subject: id.into(),
                waits_for: WaitReason::ResourceRemoval { path: blocker.clone() },
                last_seen: "it still exists".to_owned(),
                since: observed.taken_at,
                node: None,
            };
            plan.blocked.push(wait.into_blocked(stuck.get(&path.site).is_some_and(|kind| *kind > path.kind)));
        } else {
            add_removal(&mut plan, path, observed, now);
        }
    }
    for unobserved in &observed.unobserved {
        let subject = Subject::Site { site: unobserved.site.clone() };
        let reason = FailureReason::SiteUnobserved { message: unobserved.reason.clone() };
        fail(&mut plan, subject, reason, observed.taken_at);
    }
    plan
}

/// Adds the step that deletes `path`, or a wait while it backs off, or a failure once retries have ended.
fn add_removal(plan: &mut Plan, path: &ResourcePath, observed: &Observed, now: Timestamp) {
    let step = Step::new(Action::Remove { path: path.clone() }, StepReason::Destroy);
    let Some(failure) = observed.failures.get(&step.id) else { return plan.steps.push(step) };
    match failure.retry_at.filter(|_| !has_exhausted_retries(failure, now)) {
        Some(at) if at <= now => plan.steps.push(step),
        Some(at) => {
            plan.wake_at = Some(plan.wake_at.map_or(at, |earlier| earlier.min(at)));
            let wait = Wait {
                subject: step.id.into(),
                waits_for: WaitReason::Retry { at },
                last_seen: failure.message.clone(),
                since: failure.first,
                node: None,
            };
            plan.blocked.push(wait.into_blocked(false));
        }
        None => {
            let (message, attempts) = (failure.message.clone(), failure.attempts);
            let reason = FailureReason::RemovalFailed { path: path.clone(), message, attempts };
            fail(plan, step.id.into(), reason, failure.first);
        }
    }
}

fn fail(plan: &mut Plan, subject: Subject, reason: FailureReason, since: Timestamp) {
    plan.failures.push(PlanFailure { subject, reason, since, area: FailureArea::Infrastructure });
}

/// How long a deletion is retried before it is reported as failed, so that `destroy` always ends.
const RETRY_TIMEOUT_MS: u64 = 300_000;

fn has_exhausted_retries(failure: &StepFailure, now: Timestamp) -> bool {
    failure.retry_at.is_none() || now.since(failure.first) >= RETRY_TIMEOUT_MS
}
