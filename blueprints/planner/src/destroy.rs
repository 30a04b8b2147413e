//! Plans `castrum destroy`: removes every resource that carries the cluster's label, machines first.

use std::collections::BTreeMap;

use castrum_model::names::{ResourceKind, ResourcePath, Timestamp};

use crate::draft::Wait;
use crate::observed::{Observed, StepFailure};
use crate::plan::{
    Action, FailureArea, FailureReason, Plan, PlanFailure, Step, StepId, StepReason, Subject, WaitReason,
};

/// Plans the deletion of every observed resource. No blueprint is needed, because the cluster's label
/// identifies its resources.
pub fn plan_destroy(observed: &Observed, now: Timestamp) -> Plan {
    // One resource of each site and kind, separately for those that cannot be deleted in this run.
    let mut remaining = BTreeMap::new();
    for (path, resource) in &observed.resources {
        let failure = observed.failures.get(&StepId::Remove { path: path.clone() });
        let is_stuck =
            resource.id.is_empty() || failure.is_some_and(|failure| has_exhausted_retries(failure, now));
        remaining.insert((&path.site, is_stuck, path.kind), path);
    }

    let mut plan = Plan::default();
    for (path, resource) in &observed.resources {
        let id = StepId::Remove { path: path.clone() };
        // Later kinds are deleted first. A stuck resource holds back only those that it needs.
        let blocker = remaining.iter().rfind(|&(&(site, is_stuck, kind), _)| {
            *site == path.site && kind > path.kind && (!is_stuck || needs(kind, path.kind))
        });
        if resource.id.is_empty() {
            fail(&mut plan, id.into(), FailureReason::MissingId, observed.taken_at);
        } else if let Some((&(_, is_stuck, _), &blocker)) = blocker {
            let waits_for = WaitReason::ResourceRemoval { path: blocker.clone() };
            let wait = Wait::for_removal(path, waits_for, "it still exists", observed.taken_at);
            plan.blocked.push(wait.into_blocked(is_stuck));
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

/// Whether a resource of the kind `user` may stop working without one of the earlier kind `used`.
fn needs(user: ResourceKind, used: ResourceKind) -> bool {
    match user {
        ResourceKind::Machine | ResourceKind::Leftover => true,
        ResourceKind::LoadBalancer => matches!(used, ResourceKind::Firewall | ResourceKind::Network),
        ResourceKind::Address => used == ResourceKind::Network,
        ResourceKind::Volume | ResourceKind::Firewall | ResourceKind::Network | ResourceKind::Image => false,
    }
}

/// Adds the step that deletes `path`, or a wait while it backs off, or a failure once retries have ended.
fn add_removal(plan: &mut Plan, path: &ResourcePath, observed: &Observed, now: Timestamp) {
    let step = Step::new(Action::Remove { path: path.clone() }, StepReason::Destroy);
    let Some(failure) = observed.failures.get(&step.id) else { return plan.steps.push(step) };

    let retry_at = if has_exhausted_retries(failure, now) { None } else { failure.retry_at };
    match retry_at {
        Some(at) if at <= now => plan.steps.push(step),
        Some(at) => {
            plan.wake_at = Some(plan.wake_at.map_or(at, |earlier| earlier.min(at)));
            let wait = Wait::for_removal(path, WaitReason::Retry { at }, &failure.message, failure.first);
            plan.blocked.push(wait.into_blocked(false));
        }
        None => {
            let message = failure.message.clone();
            let attempts = failure.attempts;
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
