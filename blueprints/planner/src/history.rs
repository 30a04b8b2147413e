//! Recovers step failures and the start times of waits from the journal of the previous run.

use std::collections::BTreeMap;

use castrum_model::names::Timestamp;

use crate::event::{Event, EventKind};
use crate::observed::{FailedAttempt, Observed, StepFailure};
use crate::plan::{Blocked, Plan, Progress, StepId, Subject, WaitReason};

/// The steps that failed in the journal's last run and did not succeed later, by id. They have a retry time
/// only if the run is still `in_progress`.
pub fn failures_from_journal(events: &[Event], in_progress: bool) -> BTreeMap<StepId, StepFailure> {
    let run_start = events.iter().rposition(|event| matches!(event.kind, EventKind::RunStarted { .. }));
    let mut recovered = Observed::default();
    for event in &events[run_start.unwrap_or_default()..] {
        match &event.kind {
            EventKind::StepFailed { id, message, hint, retry_at, .. } => {
                let message =
                    hint.as_ref().map_or_else(|| message.clone(), |hint| format!("{message}: {hint}"));
                let retry_at = if in_progress { *retry_at } else { None };
                recovered.record_failure(id, FailedAttempt { message, call: None, retry_at }, event.at);
            }
            EventKind::StepDone { id, .. } => recovered.record_success(id),
            _ => {}
        }
    }
    recovered.failures
}

/// Tracks when each wait began, across planning rounds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WaitTracker {
    since: BTreeMap<(Subject, WaitReason), Timestamp>,
}

impl WaitTracker {
    /// Resumes the waits of the journal's last run, unless that run converged or reached the software.
    pub fn from_journal(events: &[Event]) -> Self {
        let last =
            events.iter().rev().take_while(|event| !matches!(event.kind, EventKind::RunStarted { .. }));
        let recovered = last.into_iter().find_map(|event| match &event.kind {
            EventKind::Waiting { blocked } => {
                Some(Self { since: blocked.iter().map(|wait| (key(wait), wait.since)).collect() })
            }
            // Releases change only after the platform's waits have ended.
            EventKind::RunFinished { progress: Some(Progress::Converged), .. }
            | EventKind::StepStarted { id: StepId::Release { .. }, .. } => Some(Self::default()),
            _ => None,
        });
        recovered.unwrap_or_default()
    }

    /// Sets the start of each wait in `plan` to when it was first seen, and forgets the waits that have
    /// ended.
    pub fn track(&mut self, plan: &mut Plan) {
        let mut since = BTreeMap::new();
        for blocked in &mut plan.blocked {
            blocked.since =
                self.since.get(&key(blocked)).map_or(blocked.since, |first| blocked.since.min(*first));
            since.insert(key(blocked), blocked.since);
        }
        self.since = since;
    }
}

fn key(wait: &Blocked) -> (Subject, WaitReason) {
    (wait.subject.clone(), wait.waits_for.clone())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::EVENT_FORMAT;
    use crate::plan::Condition;

    fn step(node: &str) -> StepId {
        StepId::Enroll { node: node.parse().unwrap() }
    }

    fn event(at: u64, kind: EventKind) -> Event {
        Event { format_version: EVENT_FORMAT, at: Timestamp(at), run: "r".to_owned(), kind }
    }

    #[test]
    fn failed_steps_of_the_last_run_are_reported_until_they_succeed() {
        let failed = |at, id: &str| {
            let message = "out of capacity".to_owned();
            let hint = Some("raise the quota".to_owned());
            event(
                at,
                EventKind::StepFailed {
                    id: step(id),
                    message,
                    causes: Vec::new(),
                    hint,
                    retry_at: Some(Timestamp(at + 5)),
                    not_ready: false,
                },
            )
        };
        let cluster: castrum_model::names::ClusterId = "0123456789ab".parse().expect("an id");
        let started = event(2, EventKind::RunStarted { command: "apply".to_owned(), cluster, user: None });
        let done = event(6, EventKind::StepDone { id: step("b"), outcome: String::new() });
        let events = [failed(1, "earlier"), started, failed(3, "a"), failed(4, "b"), failed(5, "a"), done];
        let recovered = failures_from_journal(&events, true);
        assert_eq!(recovered.keys().collect::<Vec<_>>(), [&step("a")]);
        let known =
            (recovered[&step("a")].first, recovered[&step("a")].attempts, recovered[&step("a")].retry_at);
        assert_eq!(known, (Timestamp(3), 2, Some(Timestamp(10))));
        assert_eq!(recovered[&step("a")].message, "out of capacity: raise the quota");
        assert_eq!(
            failures_from_journal(&events, false)[&step("a")].retry_at,
            None,
            "a finished run does not retry"
        );
        assert!(failures_from_journal(&[], true).is_empty());
    }

    fn plan(waits: &[(&str, u64)]) -> Plan {
        let blocked = |(subject, since): &(&str, u64)| Blocked {
            subject: step(subject).into(),
            waits_for: WaitReason::DrainTurn,
            condition: Condition::Turn,
            since: Timestamp(*since),
            last_seen: String::new(),
            node: None,
            stalled: false,
        };
        Plan { blocked: waits.iter().map(blocked).collect(), ..Plan::default() }
    }

    fn tracked_starts(waiting: &mut WaitTracker, waits: &[(&str, u64)]) -> Vec<u64> {
        let mut plan = plan(waits);
        waiting.track(&mut plan);
        plan.blocked.iter().map(|blocked| blocked.since.0).collect()
    }

    #[test]
    fn a_wait_begins_when_it_was_first_seen() {
        let mut waiting = WaitTracker::default();
        assert_eq!(tracked_starts(&mut waiting, &[("a", 5), ("b", 6)]), [5, 6]);
        assert_eq!(tracked_starts(&mut waiting, &[("a", 9), ("b", 3)]), [5, 3]);
        assert_eq!(tracked_starts(&mut waiting, &[("b", 12)]), [3]);
        assert_eq!(
            tracked_starts(&mut waiting, &[("a", 20), ("b", 21)]),
            [20, 3],
            "the wait for `a` ended in between"
        );
    }

    #[test]
    fn waits_of_the_last_run_continue_unless_it_converged() {
        let cluster: castrum_model::names::ClusterId = "0123456789ab".parse().expect("an id");
        let started = || {
            event(
                1,
                EventKind::RunStarted { command: "apply".to_owned(), cluster: cluster.clone(), user: None },
            )
        };
        let waiting = || event(5, EventKind::Waiting { blocked: plan(&[("a", 5)]).blocked });
        let ended = |progress| event(8, EventKind::RunFinished { progress, failures: Vec::new(), code: 0 });
        let since = |events: &[Event]| tracked_starts(&mut WaitTracker::from_journal(events), &[("a", 9)]);
        assert_eq!(since(&[started(), waiting()]), [5], "the run is still in progress or was killed");
        assert_eq!(since(&[started(), waiting(), ended(Some(Progress::Partial))]), [5]);
        assert_eq!(
            since(&[started(), waiting(), ended(Some(Progress::Converged))]),
            [9],
            "the run converged, so its wait had ended"
        );
        assert_eq!(since(&[started(), waiting(), started()]), [9], "the wait belongs to an earlier run");
    }
}
