//! Recovers step failures and the start times of waits from the journal of the previous run.

use std::collections::BTreeMap;

use castrum_model::names::Timestamp;

use crate::event::{Event, What};
use crate::observed::{Failed, Observed, StepFailure};
use crate::plan::{Blocked, Plan, Progress, StepId, Subject, WaitReason};

/// The steps that the last run of a journal failed at and did not mend, by id. Unless it is `under_way`, nobody tries them
/// again.
pub fn failures_told(events: &[Event], under_way: bool) -> BTreeMap<StepId, StepFailure> {
    let begun = events.iter().rposition(|event| matches!(event.what, What::RunStarted { .. }));
    let mut told = Observed::default();
    for event in &events[begun.unwrap_or_default()..] {
        match &event.what {
            What::StepFailed { id, message, hint, retry_at } => {
                let message =
                    hint.as_ref().map_or_else(|| message.clone(), |hint| format!("{message}: {hint}"));
                let retry_at = retry_at.filter(|_| under_way);
                told.failed(id, Failed { message, at: None, retry_at }, event.at);
            }
            What::StepDone { id, .. } => told.succeeded(id),
            _ => {}
        }
    }
    told.failures
}

/// Since when things have been waited for, over plan after plan.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Waiting {
    since: BTreeMap<(Subject, WaitReason), Timestamp>,
}

impl Waiting {
    /// What the last run of a journal told of its waits: they have lasted since then, unless it ended well.
    pub fn told(events: &[Event]) -> Self {
        let last = events.iter().rev().take_while(|event| !matches!(event.what, What::RunStarted { .. }));
        let told = last.into_iter().find_map(|event| match &event.what {
            What::Waiting { blocked } => Some(Self::of(blocked)),
            What::RunFinished { progress: Some(Progress::Converged), .. } => Some(Self::default()),
            _ => None,
        });
        told.unwrap_or_default()
    }

    /// What was told of waits before.
    fn of(blocked: &[Blocked]) -> Self {
        let key = |blocked: &Blocked| (blocked.subject.clone(), blocked.waits_for.clone());
        Self { since: blocked.iter().map(|blocked| (key(blocked), blocked.since)).collect() }
    }

    /// Takes in the waits of a plan, and lets each begin when it was first seen. What is no longer awaited is forgotten.
    pub fn note(&mut self, plan: &mut Plan) {
        let mut since = BTreeMap::new();
        for blocked in &mut plan.blocked {
            let key = (blocked.subject.clone(), blocked.waits_for.clone());
            blocked.since = self.since.get(&key).map_or(blocked.since, |first| blocked.since.min(*first));
            since.insert(key, blocked.since);
        }
        self.since = since;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::EVENT_FORMAT;
    use crate::plan::Gate;

    fn step(node: &str) -> StepId {
        StepId::Enroll { node: node.parse().unwrap() }
    }

    fn event(at: u64, what: What) -> Event {
        Event { format_version: EVENT_FORMAT, at: Timestamp(at), run: "r".to_owned(), what }
    }

    #[test]
    fn what_the_last_run_failed_at_is_told_until_it_is_mended() {
        let failed = |at, id: &str| {
            let (message, hint) = ("no room".to_owned(), Some("ask for more".to_owned()));
            event(at, What::StepFailed { id: step(id), message, hint, retry_at: Some(Timestamp(at + 5)) })
        };
        let cluster: castrum_model::names::ClusterId = "0123456789ab".parse().expect("an id");
        let started = event(2, What::RunStarted { verb: "apply".to_owned(), cluster });
        let done = event(6, What::StepDone { id: step("b"), outcome: String::new() });
        let events = [failed(1, "earlier"), started, failed(3, "a"), failed(4, "b"), failed(5, "a"), done];
        let told = failures_told(&events, true);
        assert_eq!(told.keys().collect::<Vec<_>>(), [&step("a")]);
        let known = (told[&step("a")].first, told[&step("a")].attempts, told[&step("a")].retry_at);
        assert_eq!(known, (Timestamp(3), 2, Some(Timestamp(10))));
        assert_eq!(told[&step("a")].message, "no room: ask for more");
        assert_eq!(failures_told(&events, false)[&step("a")].retry_at, None, "nobody tries it again");
        assert!(failures_told(&[], true).is_empty());
    }

    fn plan(waits: &[(&str, u64)]) -> Plan {
        let blocked = |(subject, since): &(&str, u64)| Blocked {
            subject: step(subject).into(),
            waits_for: WaitReason::DrainTurn,
            gate: Gate::Turn,
            since: Timestamp(*since),
            last_seen: String::new(),
            node: None,
            by_debt: false,
        };
        Plan { blocked: waits.iter().map(blocked).collect(), ..Plan::default() }
    }

    fn noted(waiting: &mut Waiting, waits: &[(&str, u64)]) -> Vec<u64> {
        let mut plan = plan(waits);
        waiting.note(&mut plan);
        plan.blocked.iter().map(|blocked| blocked.since.0).collect()
    }

    #[test]
    fn a_wait_begins_when_it_was_first_seen() {
        let mut waiting = Waiting::default();
        assert_eq!(noted(&mut waiting, &[("a", 5), ("b", 6)]), [5, 6]);
        assert_eq!(noted(&mut waiting, &[("a", 9), ("b", 3)]), [5, 3]);
        assert_eq!(noted(&mut waiting, &[("b", 12)]), [3]);
        assert_eq!(noted(&mut waiting, &[("a", 20), ("b", 21)]), [20, 3], "`a` was over in between");
    }

    #[test]
    fn waits_that_the_last_run_told_go_on_unless_it_ended_well() {
        let cluster: castrum_model::names::ClusterId = "0123456789ab".parse().expect("an id");
        let started = || event(1, What::RunStarted { verb: "apply".to_owned(), cluster: cluster.clone() });
        let waiting = || event(5, What::Waiting { blocked: plan(&[("a", 5)]).blocked });
        let ended = |progress| event(8, What::RunFinished { progress, debt: Vec::new(), code: 0 });
        let since = |events: &[Event]| noted(&mut Waiting::told(events), &[("a", 9)]);
        assert_eq!(since(&[started(), waiting()]), [5], "it goes on, or was killed");
        assert_eq!(since(&[started(), waiting(), ended(Some(Progress::Partial))]), [5]);
        assert_eq!(
            since(&[started(), waiting(), ended(Some(Progress::Converged))]),
            [9],
            "that wait was over"
        );
        assert_eq!(since(&[started(), waiting(), started()]), [9], "of another run");
    }
}
