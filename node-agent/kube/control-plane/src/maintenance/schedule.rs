//! Decides when a node installs its updates, and keeps the record of its attempts.

use std::path::Path;

use anyhow::Result;
use castrum_kube_runtime::files::{read_if_exists, replace_file};
use castrum_model::names::{Digest, Timestamp};
use serde::{Deserialize, Serialize};

const HISTORY_FILE: &str = "/var/lib/castrum/os-updates/history.json";
/// How often a failed update is tried again within one interval.
const ATTEMPTS_PER_INTERVAL: u64 = 24;
/// How many milliseconds an update waits for rollouts, which a broken node could seem to continue for ever.
const MAX_POSTPONEMENT_MS: u64 = 6 * 3_600_000;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct History {
    /// When the last attempt began.
    pub(super) attempted_at: Timestamp,
    /// The node needs no update for the scheduled times up to this one.
    pub(super) current_until: Timestamp,
    /// `None` before the first attempt.
    pub(super) outcome: Option<Outcome>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Outcome {
    /// The attempt still runs, or was interrupted.
    Unfinished,
    Succeeded,
    Failed,
}

impl History {
    /// `None` if the file is missing or damaged.
    pub(super) fn read() -> Result<Option<Self>> {
        Ok(read_if_exists(Path::new(HISTORY_FILE))?.and_then(|bytes| serde_json::from_slice(&bytes).ok()))
    }

    pub(super) fn write(&self) -> Result<()> {
        replace_file(Path::new(HISTORY_FILE), &serde_json::to_string(self)?)
    }
}

/// A node updates once in each interval, at an offset that follows from its name. So the nodes are spread over the interval.
#[derive(Debug, Clone, Copy)]
pub(super) struct Schedule {
    interval_ms: u64,
    offset_ms: u64,
    /// When this process started.
    started_at: Timestamp,
}

impl Schedule {
    pub(super) fn new(seed: &str, interval_minutes: u32, started_at: Timestamp) -> Self {
        let interval_ms = u64::from(interval_minutes.max(1)) * 60_000;
        let hash = u64::from_str_radix(&Digest::of(seed.as_bytes()).as_str()[..12], 16).unwrap_or_default();
        Self { interval_ms, offset_ms: hash % interval_ms, started_at }
    }

    /// The history of a new node. It leaves time for the installation of the cluster to end.
    pub(super) fn first_history(self) -> History {
        History { current_until: self.started_at.plus(self.interval_ms / 12), ..History::default() }
    }

    /// After an outage, each node waits for its own time to retry, so that they do not all catch up at once. Only an
    /// interrupted update continues at once.
    pub(super) fn is_due(self, history: &History, now: Timestamp) -> bool {
        // A time far in the future is from a wrong clock.
        let plausible = |time: Timestamp| if time > now.plus(self.interval_ms) { Timestamp(0) } else { time };
        let attempted_at = plausible(history.attempted_at);
        let was_interrupted = history.outcome == Some(Outcome::Unfinished) && attempted_at < self.started_at;

        let is_outdated = self.last_time(self.interval_ms, now) > plausible(history.current_until);
        let last_retry = self.last_time(self.interval_ms / ATTEMPTS_PER_INTERVAL, now);
        was_interrupted || (is_outdated && last_retry > attempted_at.max(plausible(self.started_at)))
    }

    pub(super) fn may_postpone(self, history: &History, now: Timestamp) -> bool {
        now.since(history.current_until) < self.interval_ms + MAX_POSTPONEMENT_MS
    }

    /// The latest time up to `now` that is the node's offset plus a multiple of `period_ms`.
    fn last_time(self, period_ms: u64, now: Timestamp) -> Timestamp {
        Timestamp(now.0 - now.0.saturating_sub(self.offset_ms) % period_ms)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const MINUTE: u64 = 60_000;
    const DAY_MINUTES: u32 = 24 * 60;
    const START: Timestamp = Timestamp(1_000_000_000_000);

    /// The minutes of three days in which the node begins an update.
    fn attempts(node: &str, history: Option<History>, succeeds: bool) -> Vec<u64> {
        let schedule = Schedule::new(node, DAY_MINUTES, START);
        let mut history = history.unwrap_or_else(|| schedule.first_history());

        let mut minutes = Vec::new();
        for minute in 0..3 * u64::from(DAY_MINUTES) {
            let now = START.plus(minute * MINUTE);
            if schedule.is_due(&history, now) {
                minutes.push(minute);
                let current_until = if succeeds { now } else { history.current_until };
                let outcome = Some(if succeeds { Outcome::Succeeded } else { Outcome::Failed });
                history = History { attempted_at: now, current_until, outcome };
            }
        }
        minutes
    }

    #[test]
    fn new_nodes_update_daily_at_different_times_and_not_in_their_first_two_hours() {
        let mut hours = BTreeSet::new();
        for number in 1..=20 {
            let minutes = attempts(&format!("agents-{number}"), None, true);
            assert!((120..=26 * 60).contains(&minutes[0]), "{minutes:?}");
            assert_eq!(minutes[1] - minutes[0], 24 * 60);
            hours.insert(minutes[0] / 60);
        }
        assert!(hours.len() >= 8, "{hours:?}");
    }

    #[test]
    fn failed_update_is_retried_every_hour() {
        let minutes = attempts("agents-1", None, false);
        assert_eq!([minutes[1] - minutes[0], minutes[2] - minutes[1]], [60, 60]);
    }

    #[test]
    fn only_an_interrupted_update_continues_right_after_a_boot() {
        let first = |outcome, time| {
            let history = History { attempted_at: time, current_until: time, outcome: Some(outcome) };
            attempts("agents-1", Some(history), true)[0]
        };
        assert_eq!(first(Outcome::Unfinished, Timestamp(1)), 0);
        assert!((1..=60).contains(&first(Outcome::Succeeded, Timestamp(1))));
        assert!((1..=60).contains(&first(Outcome::Succeeded, Timestamp(2 * START.0))));
    }
}
