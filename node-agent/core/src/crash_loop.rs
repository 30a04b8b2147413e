//! Detects units in a crash loop, and keeps their last log lines so that the node's status shows the cause.
//!
//! Starts are counted by systemd's invocation ID, which covers restarts by systemd and retries by the agent alike.

use std::collections::BTreeMap;

use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, Timestamp};

use crate::decide::Decision;
use crate::decide::restore::pending_restore;
use crate::facts::{NodeFacts, UnitSnapshot, UnitState};

/// The note of a unit that is starting. The status replaces it with a line of the unit's log, once that was read.
pub(crate) const NOT_READY: &str = "the unit is not ready yet";

/// A crash loop has at least this many consecutive crashes.
const LOOP_CRASHES: u32 = 5;
/// Quick crashes count as a loop only once they have gone on for this many milliseconds.
const LOOP_MS: u64 = 20_000;
/// A process that stays up for this many milliseconds resets the crash count.
const STABLE_MS: u64 = 15_000;

/// The crashes of the components that are not healthy, or have not stayed up since their last crash.
#[derive(Debug, Clone, Default)]
pub(crate) struct Crashes {
    units: BTreeMap<ComponentName, History>,
}

/// The starts of one unit since it was last healthy and stable. Times are milliseconds since boot.
#[derive(Debug, Clone, Default)]
struct History {
    invocation: Option<String>,
    started: Timestamp,
    crashes: u32,
    first_crash: Timestamp,
    /// How the last process ended.
    exit: Option<String>,
    /// Whether the current process has passed its checks.
    is_healthy: bool,
    /// Whether an earlier process passed its checks, and then crashed all the same.
    has_relapsed: bool,
    log: Vec<String>,
    /// When the log was last read.
    log_read: Timestamp,
}

impl Crashes {
    /// Records the units' state. Returns those whose log to read: after crashes 1 to 5, then every tenth, and
    /// periodically while a unit is slow to start or fails its checks.
    pub(crate) fn observe(
        &mut self,
        manifest: &Manifest,
        facts: &NodeFacts,
        decision: &Decision,
        units: &BTreeMap<ComponentName, UnitSnapshot>,
        now: Timestamp,
    ) -> Vec<ComponentName> {
        let mut read_logs = Vec::new();
        let mut previous = std::mem::take(&mut self.units);
        for component in &manifest.components {
            let name = &component.name;
            let Some(state) = facts.components.get(name) else { continue };

            let is_healthy = decision.is_healthy(name);
            if is_healthy && !previous.contains_key(name) {
                continue;
            }

            // Forget the crashes if the component's configuration or its data is being replaced.
            if state.unit.started_with != Some(component.process_digest())
                || pending_restore(component, state).is_some()
            {
                continue;
            }

            let mut history = previous.remove(name).unwrap_or_default();
            let crashed = units.get(name).is_some_and(|unit| history.observe(unit, now));
            history.is_healthy |= is_healthy;
            if is_healthy && history.crashes == 0 {
                continue;
            }

            let is_stuck = units.get(name).is_some_and(|unit| history.is_stuck(unit, now));
            let is_log_due = history.crashes <= LOOP_CRASHES || history.crashes.is_multiple_of(10);
            if is_stuck || (crashed && is_log_due) {
                history.log_read = now;
                read_logs.push(name.clone());
            }
            self.units.insert(name.clone(), history);
        }
        read_logs
    }

    /// The next time at which a unit that crashed will have been up for long enough to count as stable.
    pub(crate) fn next_stable(&self, now: Timestamp) -> Option<Timestamp> {
        let crashed = self.units.values().filter(|history| history.crashes > 0);
        crashed.map(|history| history.started.plus(STABLE_MS)).filter(|stable| *stable > now).min()
    }

    /// Stores a component's last log lines, unless it has since become healthy or been reconfigured.
    pub(crate) fn set_log(&mut self, name: &ComponentName, log: Vec<String>) {
        if let Some(history) = self.units.get_mut(name) {
            history.log = log;
        }
    }

    pub(crate) fn is_looping(&self, name: &ComponentName) -> bool {
        self.units.get(name).is_some_and(History::is_looping)
    }

    /// How the component's last process ended, if it has crashed.
    pub(crate) fn exit(&self, name: &ComponentName) -> Option<&str> {
        self.units.get(name)?.exit.as_deref()
    }

    /// The last journal lines of the component's unit; empty unless it has crashed or stays unhealthy.
    pub(crate) fn log(&self, name: &ComponentName) -> Vec<String> {
        self.units.get(name).map_or_default(|history| history.log.clone())
    }
}

impl History {
    /// Updates the crash count. Returns whether the unit was restarted since the last call.
    fn observe(&mut self, unit: &UnitSnapshot, now: Timestamp) -> bool {
        if unit.exit.is_some() {
            self.exit.clone_from(&unit.exit);
        }

        if unit.invocation.is_none() || unit.invocation == self.invocation {
            let is_down = unit.state == UnitState::Failed || unit.awaits_restart;
            if !is_down && now.since(self.started) >= STABLE_MS {
                self.crashes = 0;
            }
            return false;
        }
        self.started = now;
        if std::mem::replace(&mut self.invocation, unit.invocation.clone()).is_none() {
            return false;
        }
        if self.crashes == 0 {
            self.first_crash = now;
        }
        self.crashes += 1;
        self.has_relapsed |= std::mem::take(&mut self.is_healthy);
        true
    }

    /// Whether the unit has run without being healthy for [`STABLE_MS`] since its log was last read.
    fn is_stuck(&self, unit: &UnitSnapshot, now: Timestamp) -> bool {
        matches!(unit.state, UnitState::Activating | UnitState::Active)
            && now.since(self.started.max(self.log_read)) >= STABLE_MS
    }

    /// Passing checks end a loop at once, unless they have passed before one of its crashes too.
    fn is_looping(&self) -> bool {
        let has_recovered = self.is_healthy && !self.has_relapsed;
        !has_recovered && self.crashes >= LOOP_CRASHES && self.started.since(self.first_crash) >= LOOP_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn running(start: u64) -> UnitSnapshot {
        UnitSnapshot {
            state: UnitState::Active,
            invocation: Some(start.to_string()),
            ..UnitSnapshot::default()
        }
    }

    /// A unit that is started `starts` times, and each time runs for `seconds`.
    fn history(starts: u64, seconds: u64) -> History {
        let mut history = History::default();
        for start in 0..starts {
            history.observe(&running(start), Timestamp(start * seconds * 1000));
            history.observe(&running(start), Timestamp((start + 1) * seconds * 1000));
        }
        history
    }

    #[test]
    fn a_crash_loop_needs_at_least_five_quick_crashes_over_twenty_seconds() {
        assert!(history(22, 1).is_looping());
        assert!(history(6, 10).is_looping());
        assert!(
            !history(15, 1).is_looping(),
            "a process that crashes only briefly may be waiting for a peer"
        );
        assert!(!history(5, 10).is_looping(), "a few restarts on a busy machine");
        assert!(!history(50, 30).is_looping(), "each start times out");
    }

    #[test]
    fn a_crash_loop_ends_when_the_process_stays_up_but_not_while_it_waits_for_a_restart() {
        let mut history = history(22, 1);
        let waiting = UnitSnapshot { awaits_restart: true, ..running(21) };
        history.observe(&waiting, Timestamp(60_000));
        assert!(history.is_looping());
        history.observe(&running(22), Timestamp(61_000));
        history.observe(&running(22), Timestamp(61_000 + STABLE_MS));
        assert!(!history.is_looping());
    }
}
