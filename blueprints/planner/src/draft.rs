//! A plan under construction. Every planning pass adds its steps, waits and failures through [`Draft`].

use std::collections::BTreeSet;

use castrum_model::names::{NodeName, ResourcePath, Timestamp};
use castrum_model::planted;

use crate::desired::Desired;
use crate::observed::{Observed, StepFailure};
use crate::plan::{
    Action, Area, Blocked, Debt, FailureReason, Gate, Plan, Step, StepId, StepReason, Subject, WaitReason,
    Withheld,
};

pub(crate) struct Draft<'a> {
    pub(crate) desired: &'a Desired,
    pub(crate) observed: &'a Observed,
    pub(crate) now: Timestamp,
    plan: Plan,
    set_aside: BTreeSet<NodeName>,
}

/// What a wait is about.
pub(crate) struct Wait {
    pub(crate) subject: Subject,
    pub(crate) waits_for: WaitReason,
    pub(crate) last_seen: String,
    pub(crate) since: Timestamp,
    pub(crate) node: Option<NodeName>,
}

impl Wait {
    pub(crate) fn into_blocked(self, by_debt: bool) -> Blocked {
        let Self { subject, waits_for, last_seen, since, node } = self;
        Blocked { subject, gate: waits_for.gate(), waits_for, since, last_seen, node, by_debt }
    }
}

impl<'a> Draft<'a> {
    pub(crate) fn new(desired: &'a Desired, observed: &'a Observed, now: Timestamp) -> Self {
        Self { desired, observed, now, plan: Plan::default(), set_aside: BTreeSet::new() }
    }

    pub(crate) fn finish(self) -> Plan {
        self.plan
    }

    /// Where nothing is done, nothing opens what only steps do: who waits for one another waits in vain.
    pub(crate) fn end_vain_waits(&mut self) {
        let opens = |blocked: &Blocked| !blocked.by_debt && !blocked.gate.is_of_steps();
        let still = self.plan.steps.is_empty() && self.observed.giving.is_empty();
        if still && !self.plan.blocked.iter().any(opens) && !planted!(VainAwaited) {
            self.plan.blocked.iter_mut().for_each(|blocked| blocked.by_debt = true);
            self.name_the_end();
        }
    }

    /// Where all else only follows from a wait that nothing ends, that wait is what is owed.
    fn name_the_end(&mut self) {
        let Plan { blocked, debt, .. } = &mut self.plan;
        if debt.is_empty() {
            let root = |blocked: &&Blocked| !blocked.gate.is_of_steps() && blocked.gate != Gate::Somebody;
            debt.extend(blocked.iter().filter(root).map(|blocked| Debt {
                subject: blocked.subject.clone(),
                reason: FailureReason::Blocked {
                    waits_for: blocked.waits_for.clone(),
                    last_seen: blocked.last_seen.clone(),
                },
                since: blocked.since,
                area: Area::Platform,
            }));
        }
    }

    /// Whether the step failed in a way, or for so long, that it is not tried again in this run.
    pub(crate) fn has_given_up(&self, id: &StepId) -> bool {
        self.observed.failures.get(id).is_some_and(|failure| !self.may_retry(failure))
    }

    fn may_retry(&self, failure: &StepFailure) -> bool {
        let patience = u64::from(self.desired.limits.boot_seconds) * 1000;
        let patient = self.now.since(failure.first) < patience.max(1) || planted!(RetriedForEver);
        failure.retry_at.is_some() && patient
    }

    /// Adds a step, unless it failed: then it waits for its next try, or is set aside for good.
    pub(crate) fn step(&mut self, action: Action, reason: StepReason) {
        let step = Step::new(action, reason);
        let Some(failure) = self.observed.failures.get(&step.id) else { return self.plan.steps.push(step) };
        match failure.retry_at.filter(|_| self.may_retry(failure)) {
            None => self.give_up(step.id, &step.action, failure),
            Some(at) if at <= self.now => self.plan.steps.push(step),
            Some(at) => self.wait_for_retry(step.id, &step.action, failure, at),
        }
    }

    fn wait_for_retry(&mut self, id: StepId, action: &Action, failure: &StepFailure, at: Timestamp) {
        self.wake(at);
        self.wait(Wait {
            subject: id.into(),
            waits_for: WaitReason::NextTry { at },
            last_seen: failure.message.clone(),
            since: failure.first,
            node: action.node(),
        });
    }

    fn give_up(&mut self, id: StepId, action: &Action, failure: &StepFailure) {
        let reason = FailureReason::StepFailed {
            step: id.clone(),
            message: failure.message.clone(),
            attempts: failure.attempts,
        };
        match action.node() {
            Some(_) if planted!(DebtForgotten) => {}
            Some(node) => self.set_aside(&node, reason, failure.first, action.area()),
            None => self.debt(id.clone().into(), reason, failure.first, action.area()),
        }
        self.blocked_by_debt(Wait {
            subject: id.into(),
            waits_for: WaitReason::Operator,
            last_seen: failure.message.clone(),
            since: failure.first,
            node: action.node(),
        });
    }

    /// Records a wait that something else will end.
    pub(crate) fn wait(&mut self, wait: Wait) {
        let by_debt = wait.node.as_ref().is_some_and(|node| self.set_aside.contains(node));
        self.plan.blocked.push(wait.into_blocked(by_debt));
    }

    /// Records a wait that something may end in this run, or nothing will.
    pub(crate) fn wait_in_hope(&mut self, wait: Wait, hope: bool) {
        if hope { self.wait(wait) } else { self.blocked_by_debt(wait) }
    }

    /// The nodes that something is done for, or that wait for what may come in this run.
    pub(crate) fn moving(&self) -> BTreeSet<NodeName> {
        let done = self.plan.steps.iter().filter_map(|step| step.action.node());
        let hopeful = self.plan.blocked.iter().filter(|blocked| !blocked.by_debt);
        done.chain(hopeful.filter_map(|blocked| blocked.node.clone())).collect()
    }

    /// Takes in that a resource stays in this run: whatever waits for its end waits in vain.
    pub(crate) fn stays(&mut self, path: &ResourcePath) {
        let waits =
            |blocked: &&mut Blocked| matches!(&blocked.gate, Gate::Resource { path: of } if of == path);
        self.plan.blocked.iter_mut().filter(waits).for_each(|blocked| blocked.by_debt = true);
    }

    /// Takes in that members do not change in this run: whoever waits to be admitted waits in vain.
    pub(crate) fn nobody_joins(&mut self) {
        let waits = |blocked: &&mut Blocked| matches!(blocked.gate, Gate::Members { .. });
        self.plan.blocked.iter_mut().filter(waits).for_each(|blocked| blocked.by_debt = true);
    }

    /// Whether there is anything to do, or a wait that something may end in this run.
    pub(crate) fn goes_on(&self) -> bool {
        !self.plan.steps.is_empty() || self.plan.blocked.iter().any(|blocked| !blocked.by_debt)
    }

    /// Records a wait that nothing will end in this run.
    pub(crate) fn blocked_by_debt(&mut self, wait: Wait) {
        self.plan.blocked.push(wait.into_blocked(true));
    }

    /// Records that the subject of `wait` has failed, and that the wait will not end in this run.
    pub(crate) fn fail(&mut self, wait: Wait, reason: FailureReason, area: Area) {
        self.debt(wait.subject.clone(), reason, wait.since, area);
        self.blocked_by_debt(wait);
    }

    /// Records a change of a node whose turn nothing in this run can bring.
    pub(crate) fn withhold(&mut self, withheld: Withheld) {
        self.plan.withheld.push(withheld);
    }

    /// Asks to look again at `at`.
    pub(crate) fn wake(&mut self, at: Timestamp) {
        self.plan.wake_at = Some(self.plan.wake_at.map_or(at, |held| held.min(at)));
    }

    /// Whether `seconds` have passed since `since`; if not, asks to look again when they have.
    pub(crate) fn overdue(&mut self, since: Timestamp, seconds: u32) -> bool {
        let deadline = since.plus(u64::from(seconds) * 1000);
        if deadline <= self.now {
            return true;
        }
        self.wake(deadline);
        false
    }

    pub(crate) fn set_aside(&mut self, node: &NodeName, reason: FailureReason, since: Timestamp, area: Area) {
        if self.set_aside.insert(node.clone()) {
            self.debt(Subject::Node { node: node.clone() }, reason, since, area);
        }
    }

    pub(crate) fn debt(&mut self, subject: Subject, reason: FailureReason, since: Timestamp, area: Area) {
        self.plan.debt.push(Debt { subject, reason, since, area });
    }

    /// Records a debt, unless there is one about the same subject.
    pub(crate) fn debt_once(
        &mut self,
        subject: Subject,
        reason: FailureReason,
        since: Timestamp,
        area: Area,
    ) {
        if !self.plan.debt.iter().any(|debt| debt.subject == subject) {
            self.debt(subject, reason, since, area);
        }
    }

    pub(crate) fn is_set_aside(&self, node: &NodeName) -> bool {
        self.set_aside.contains(node)
    }
}
