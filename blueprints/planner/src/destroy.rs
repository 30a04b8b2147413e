//! Plans `castrum destroy`: removes every resource that carries the cluster's label, machines first.

use std::collections::BTreeMap;

use castrum_model::names::{ResourceKind, ResourcePath, SiteName, Timestamp};

use crate::draft::Wait;
use crate::observed::{Observed, StepFailure};
use crate::plan::{
    Action, FailureArea, FailureReason, Plan, PlanFailure, Step, StepId, StepReason, Subject, WaitReason,
};

/// Plans the deletion of every observed resource. No blueprint is needed, because the cluster's label
/// identifies its resources.
pub fn plan_destroy(observed: &Observed, now: Timestamp) -> Plan {
    let (mut plan, order) = (Plan::default(), DeletionOrder::new(observed, now));
    for (path, resource) in &observed.resources {
        let id = StepId::Remove { path: path.clone() };
        if resource.id.is_empty() {
            let (reason, since) = (FailureReason::MissingId, observed.taken_at);
            plan.failures.push(PlanFailure {
                subject: id.into(),
                reason,
                since,
                area: FailureArea::Infrastructure,
            });
            continue;
        }
        if let Some(blocker) = order.blocker(path) {
            let wait = Wait {
                subject: id.into(),
                waits_for: WaitReason::ResourceRemoval { path: blocker.clone() },
                last_seen: "it still exists".to_owned(),
                since: observed.taken_at,
                node: None,
            };
            plan.blocked.push(wait.into_blocked(order.is_stalled(path)));
            continue;
        }
        add(&mut plan, path, observed, now);
    }
    for unobserved in &observed.unobserved {
        let subject = Subject::Site { site: unobserved.site.clone() };
        let reason = FailureReason::SiteUnobserved { message: unobserved.reason.clone() };
        plan.failures.push(PlanFailure {
            subject,
            reason,
            since: observed.taken_at,
            area: FailureArea::Infrastructure,
        });
    }
    plan
}

fn add(plan: &mut Plan, path: &ResourcePath, observed: &Observed, now: Timestamp) {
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
            let reason = FailureReason::RemovalFailed {
                path: path.clone(),
                message: failure.message.clone(),
                attempts: failure.attempts,
            };
            plan.failures.push(PlanFailure {
                subject: step.id.into(),
                reason,
                since: failure.first,
                area: FailureArea::Infrastructure,
            });
        }
    }
}

/// How long a deletion is retried before it is reported as failed, so that `destroy` always ends.
const RETRY_TIMEOUT_MS: u64 = 300_000;

fn has_exhausted_retries(failure: &StepFailure, now: Timestamp) -> bool {
    failure.retry_at.is_none() || now.since(failure.first) >= RETRY_TIMEOUT_MS
}

/// The deletion order: within a site, resources of later kinds are deleted first.
struct DeletionOrder<'a> {
    /// For each site, a remaining resource of the last kind.
    last: BTreeMap<&'a SiteName, &'a ResourcePath>,
    /// For each site, the last kind with a resource that cannot be deleted in this run.
    stuck: BTreeMap<&'a SiteName, ResourceKind>,
}

impl<'a> DeletionOrder<'a> {
    fn new(observed: &'a Observed, now: Timestamp) -> Self {
        let (mut last, mut stuck) = (BTreeMap::new(), BTreeMap::new());
        // Paths are sorted by site and kind, so later entries have later kinds.
        for (path, resource) in &observed.resources {
            last.insert(&path.site, path);
            let failure = observed.failures.get(&StepId::Remove { path: path.clone() });
            if resource.id.is_empty() || failure.is_some_and(|failure| has_exhausted_retries(failure, now)) {
                stuck.insert(&path.site, path.kind);
            }
        }
        Self { last, stuck }
    }

    fn blocker(&self, path: &ResourcePath) -> Option<&'a ResourcePath> {
        self.last.get(&path.site).copied().filter(|last| last.kind > path.kind)
    }

    fn is_stalled(&self, path: &ResourcePath) -> bool {
        self.stuck.get(&path.site).is_some_and(|stuck| *stuck > path.kind)
    }
}
