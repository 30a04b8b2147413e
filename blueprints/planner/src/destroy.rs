//! Plans `castrum destroy`: removes every resource that carries the cluster's label, machines first.

use std::collections::BTreeMap;

use castrum_model::names::{ResourceKind, ResourcePath, SiteName, Timestamp};
use castrum_model::planted;

use crate::draft::Wait;
use crate::observed::{Observed, StepFailure};
use crate::plan::{Action, Area, Debt, FailureReason, Plan, Step, StepId, StepReason, Subject, WaitReason};

/// Plans the removal of what was seen. It needs no blueprint: what is ours is known by its label.
pub fn plan_destroy(observed: &Observed, now: Timestamp) -> Plan {
    let (mut plan, order) = (Plan::default(), Order::of(observed, now));
    for (path, seen) in &observed.resources {
        let id = StepId::Remove { path: path.clone() };
        if seen.id.is_empty() {
            let (reason, since) = (FailureReason::MissingId, observed.taken_at);
            plan.debt.push(Debt { subject: id.into(), reason, since, area: Area::Infrastructure });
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
            plan.blocked.push(wait.into_blocked(order.is_given_up(path)));
            continue;
        }
        add(&mut plan, path, observed, now);
    }
    for blind in &observed.blind {
        let subject = Subject::Site { site: blind.site.clone() };
        let reason = FailureReason::SiteUnobserved { message: blind.reason.clone() };
        plan.debt.push(Debt { subject, reason, since: observed.taken_at, area: Area::Infrastructure });
    }
    plan
}

fn add(plan: &mut Plan, path: &ResourcePath, observed: &Observed, now: Timestamp) {
    let step = Step::new(Action::Remove { path: path.clone() }, StepReason::Destroy);
    let Some(failure) = observed.failures.get(&step.id) else { return plan.steps.push(step) };
    match failure.retry_at.filter(|_| !is_given_up(failure, now)) {
        Some(at) if at <= now => plan.steps.push(step),
        Some(at) => {
            plan.wake_at = Some(plan.wake_at.map_or(at, |held| held.min(at)));
            let wait = Wait {
                subject: step.id.into(),
                waits_for: WaitReason::NextTry { at },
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
            plan.debt.push(Debt {
                subject: step.id.into(),
                reason,
                since: failure.first,
                area: Area::Infrastructure,
            });
        }
    }
}

/// How long a removal is tried before it is left unconfirmed: a destroy always ends.
const PATIENCE_MS: u64 = 300_000;

fn is_given_up(failure: &StepFailure, now: Timestamp) -> bool {
    failure.retry_at.is_none() || now.since(failure.first) >= PATIENCE_MS
}

/// Which resources must go before others: a site's later kinds before its earlier ones.
struct Order<'a> {
    /// A resource of the last kind that is still there, by site.
    last: BTreeMap<&'a SiteName, &'a ResourcePath>,
    /// The last kind of which something will not go in this run, by site.
    stuck: BTreeMap<&'a SiteName, ResourceKind>,
}

impl<'a> Order<'a> {
    fn of(observed: &'a Observed, now: Timestamp) -> Self {
        let (mut last, mut stuck) = (BTreeMap::new(), BTreeMap::new());
        // Paths are sorted by site and kind, so that whatever comes later is of a later kind.
        for (path, seen) in &observed.resources {
            last.insert(&path.site, path);
            let failure = observed.failures.get(&StepId::Remove { path: path.clone() });
            if seen.id.is_empty() || failure.is_some_and(|failure| is_given_up(failure, now)) {
                stuck.insert(&path.site, path.kind);
            }
        }
        Self { last, stuck }
    }

    fn blocker(&self, path: &ResourcePath) -> Option<&'a ResourcePath> {
        self.last.get(&path.site).copied().filter(|last| last.kind > path.kind && !planted!(DestroyUnordered))
    }

    fn is_given_up(&self, path: &ResourcePath) -> bool {
        self.stuck.get(&path.site).is_some_and(|stuck| *stuck > path.kind)
    }
}
