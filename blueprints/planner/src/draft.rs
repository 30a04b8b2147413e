//! A plan under construction. Every planning pass adds its steps, waits and failures through [`Draft`].

use std::collections::BTreeSet;

use castrum_model::names::{NodeName, ResourcePath, Timestamp};

use crate::desired::{Desired, DesiredNode};
use crate::observed::{Observed, StepFailure};
use crate::plan::{
    Action, Blocked, Condition, DeferredChange, FailureArea, FailureReason, Plan, PlanFailure, Step, StepId,
    StepReason, Subject, WaitReason,
};

pub(crate) struct Draft<'a> {
    pub(crate) desired: &'a Desired,
    pub(crate) observed: &'a Observed,
    pub(crate) now: Timestamp,
    /// [`Desired::masters`], which would visit every node on each call.
    masters: Vec<(&'a NodeName, &'a DesiredNode)>,
    plan: Plan,
    step_ids: BTreeSet<StepId>,
    failed_nodes: BTreeSet<NodeName>,
}

/// A wait to add to the plan. [`Blocked`] describes the fields.
pub(crate) struct Wait {
    pub(crate) subject: Subject,
    pub(crate) waits_for: WaitReason,
    pub(crate) last_seen: String,
    pub(crate) since: Timestamp,
    pub(crate) node: Option<NodeName>,
}

impl Wait {
    /// A wait that affects the node that `subject` is about, if there is one.
    pub(crate) fn new(subject: Subject, waits_for: WaitReason, last_seen: String, since: Timestamp) -> Self {
        Self { node: subject.node(), subject, waits_for, last_seen, since }
    }

    /// A wait that keeps the resource at `path` from being deleted. It affects no node.
    pub(crate) fn for_removal(path: &ResourcePath, reason: WaitReason, seen: &str, since: Timestamp) -> Self {
        let subject = StepId::Remove { path: path.clone() }.into();
        Self { subject, waits_for: reason, last_seen: seen.to_owned(), since, node: None }
    }

    pub(crate) fn into_blocked(self, stalled: bool) -> Blocked {
        let Self { subject, waits_for, last_seen, since, node } = self;
        Blocked { subject, condition: waits_for.condition(), waits_for, since, last_seen, node, stalled }
    }
}

impl<'a> Draft<'a> {
    pub(crate) fn new(desired: &'a Desired, observed: &'a Observed, now: Timestamp) -> Self {
        let masters = desired.masters().collect();
        let plan = Plan::default();
        Self {
            desired,
            observed,
            now,
            masters,
            plan,
            step_ids: BTreeSet::new(),
            failed_nodes: BTreeSet::new(),
        }
    }

    pub(crate) fn masters(&self) -> impl Iterator<Item = (&'a NodeName, &'a DesiredNode)> {
        self.masters.iter().copied()
    }

    pub(crate) fn finish(self) -> Plan {
        self.plan
    }

    /// Marks all waits as stalled (unable to end in this run) if no step runs and no wait can end without
    /// one. If the plan has no failure yet, reports the root causes as failures.
    pub(crate) fn detect_deadlock(&mut self) {
        let can_end_by_itself = |blocked: &Blocked| !blocked.stalled && !blocked.condition.needs_step();
        let idle = self.plan.steps.is_empty() && self.observed.publishing.is_empty();
        if idle && !self.plan.blocked.iter().any(can_end_by_itself) {
            self.plan.blocked.iter_mut().for_each(|blocked| blocked.stalled = true);
            if self.plan.failures.is_empty() {
                self.plan.failures = self.plan.blocked.iter().filter_map(as_root_cause).collect();
            }
        }
    }

    /// Whether the step failed permanently or has been failing for `timeouts.boot`, which ends retries.
    pub(crate) fn has_failed_permanently(&self, id: &StepId) -> bool {
        self.observed.failures.get(id).is_some_and(|failure| !self.may_retry(failure))
    }

    /// Whether the step is in the plan so far, or waits for a retry.
    pub(crate) fn is_pending(&self, id: &StepId) -> bool {
        self.observed.failures.get(id).is_some_and(|failure| self.may_retry(failure))
            || self.step_ids.contains(id)
    }

    fn may_retry(&self, failure: &StepFailure) -> bool {
        let timeout_ms = u64::from(self.desired.limits.boot_seconds) * 1000;
        let within_timeout = self.now.since(failure.first) < timeout_ms.max(1);
        failure.retry_at.is_some() && (within_timeout || failure.is_retrying)
    }

    /// Adds a step, or a wait while it backs off, or a failure once it is no longer retried.
    pub(crate) fn step(&mut self, action: Action, reason: StepReason) {
        let step = Step::new(action, reason);
        let Some(failure) = self.observed.failures.get(&step.id) else { return self.add_step(step) };
        let wait = |reason| Wait::new(step.id.clone().into(), reason, failure.message.clone(), failure.first);
        let retry_at = if self.may_retry(failure) { failure.retry_at } else { None };
        match retry_at {
            Some(at) if at <= self.now => self.add_step(step),
            Some(at) => {
                self.wake(at);
                self.wait(wait(WaitReason::Retry { at }));
            }
            None => {
                self.record_step_failure(&step.action, failure);
                self.stall(wait(WaitReason::Operator));
            }
        }
    }

    fn add_step(&mut self, step: Step) {
        self.step_ids.insert(step.id.clone());
        self.plan.steps.push(step);
    }

    fn record_step_failure(&mut self, action: &Action, failure: &StepFailure) {
        let message = failure.message.clone();
        let attempts = failure.attempts;
        let reason = FailureReason::StepFailed { step: action.id(), message, attempts };
        match action.node() {
            Some(node) => self.fail_node(&node, reason, failure.first, action.area()),
            None => self.add_failure(action.id().into(), reason, failure.first, action.area()),
        }
    }

    /// Records a wait. If its node is marked as failed, the wait is stalled: it cannot end in this run.
    pub(crate) fn wait(&mut self, wait: Wait) {
        let stalled = wait.node.as_ref().is_some_and(|node| self.failed_nodes.contains(node));
        self.plan.blocked.push(wait.into_blocked(stalled));
    }

    /// Records a wait. It is stalled (cannot end in this run) if `can_progress` is false or its node failed.
    pub(crate) fn wait_or_stall(&mut self, wait: Wait, can_progress: bool) {
        if can_progress { self.wait(wait) } else { self.stall(wait) }
    }

    /// Records a wait, which fails for `reason` once it has lasted for `timeouts.ready`. Returns whether it has failed.
    pub(crate) fn wait_or_time_out(&mut self, wait: Wait, reason: FailureReason) -> bool {
        if self.overdue(wait.since, self.desired.limits.ready_seconds) {
            self.fail(wait, reason, FailureArea::Platform);
            return true;
        }
        self.wait(wait);
        false
    }

    /// The nodes that have a step, or a wait that can end in this run.
    pub(crate) fn progressing_nodes(&self) -> BTreeSet<NodeName> {
        let with_steps = self.plan.steps.iter().filter_map(|step| step.action.node());
        let waiting = self.plan.blocked.iter().filter(|blocked| !blocked.stalled);
        with_steps.chain(waiting.filter_map(|blocked| blocked.node.clone())).collect()
    }

    /// Whether a step recorded so far publishes a manifest for `node`.
    pub(crate) fn publishes_to(&self, node: &NodeName) -> bool {
        let mut actions = self.plan.steps.iter().rev().map(|step| &step.action);
        actions.any(|action| matches!(action, Action::Publish { manifest, .. } if manifest.node == *node))
    }

    /// Marks the waits recorded so far whose condition matches as unable to end in this run.
    pub(crate) fn stall_waits(&mut self, matches: impl Fn(&Condition) -> bool) {
        for blocked in &mut self.plan.blocked {
            blocked.stalled |= matches(&blocked.condition);
        }
    }

    /// Whether the plan has a step, or a wait that can end in this run.
    pub(crate) fn can_progress(&self) -> bool {
        !self.plan.steps.is_empty() || self.plan.blocked.iter().any(|blocked| !blocked.stalled)
    }

    /// Records a wait that cannot end in this run.
    pub(crate) fn stall(&mut self, wait: Wait) {
        self.plan.blocked.push(wait.into_blocked(true));
    }

    /// Records a failure of the subject of `wait`, and stalls the wait. Does not mark the node as failed.
    pub(crate) fn fail(&mut self, wait: Wait, reason: FailureReason, area: FailureArea) {
        self.add_failure(wait.subject.clone(), reason, wait.since, area);
        self.stall(wait);
    }

    /// Records a change to a node that the rollout will not reach in this run.
    pub(crate) fn defer(&mut self, deferred: DeferredChange) {
        self.plan.deferred.push(deferred);
    }

    /// Schedules the next planning round for `at` at the latest.
    pub(crate) fn wake(&mut self, at: Timestamp) {
        self.plan.wake_at = Some(self.plan.wake_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Whether `seconds` have passed since `since`. If not, schedules a planning round for the deadline.
    pub(crate) fn overdue(&mut self, since: Timestamp, seconds: u32) -> bool {
        let deadline = since.plus(u64::from(seconds) * 1000);
        if deadline <= self.now {
            return true;
        }
        self.wake(deadline);
        false
    }

    /// Marks a node as failed. Only its first failure is reported.
    pub(crate) fn fail_node(
        &mut self,
        node: &NodeName,
        reason: FailureReason,
        since: Timestamp,
        area: FailureArea,
    ) {
        if self.failed_nodes.insert(node.clone()) {
            self.add_failure(Subject::Node { node: node.clone() }, reason, since, area);
        }
    }

    pub(crate) fn add_failure(
        &mut self,
        subject: Subject,
        reason: FailureReason,
        since: Timestamp,
        area: FailureArea,
    ) {
        self.plan.failures.push(PlanFailure { subject, reason, since, area });
    }

    /// Records a failure, unless the subject already has one.
    pub(crate) fn add_failure_once(
        &mut self,
        subject: Subject,
        reason: FailureReason,
        since: Timestamp,
        area: FailureArea,
    ) {
        if !self.plan.failures.iter().any(|failure| failure.subject == subject) {
            self.add_failure(subject, reason, since, area);
        }
    }

    pub(crate) fn is_node_failed(&self, node: &NodeName) -> bool {
        self.failed_nodes.contains(node)
    }
}

/// The failure to report for a stalled wait, or `None` if the wait only follows from another problem.
fn as_root_cause(blocked: &Blocked) -> Option<PlanFailure> {
    let Blocked { subject, waits_for, condition, since, last_seen, .. } = blocked.clone();
    let reason = FailureReason::Blocked { waits_for, last_seen };
    let failure = PlanFailure { subject, reason, since, area: FailureArea::Platform };
    (!condition.needs_step() && condition != Condition::OperatorAction).then_some(failure)
}
