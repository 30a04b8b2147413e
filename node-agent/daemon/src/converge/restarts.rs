//! Decides when a failing check with `restartAfter` restarts its unit.

use std::collections::BTreeMap;

use castrum_agent_core::Round;
use castrum_model::manifest::ComponentManifest;
use castrum_model::names::{ComponentName, Timestamp};
use castrum_model::status::Verdict;

/// How often the time before a restart doubles at most.
const MAX_DOUBLINGS: u32 = 6;

/// The timers by component and check.
#[derive(Debug, Default)]
pub(super) struct RestartTimers(BTreeMap<(ComponentName, String), Timer>);

impl RestartTimers {
    /// Returns the name of a check for which `component` must restart now. `now` is monotonic.
    pub(super) fn advance<'a>(
        &mut self,
        round: &Round,
        component: &'a ComponentManifest,
        now: Timestamp,
    ) -> Option<&'a str> {
        let results = &round.facts.components.get(&component.name)?.checks;
        let is_fault_elsewhere = !component.requires.iter().all(|name| round.decision.is_healthy(name));

        for check in &component.checks {
            let Some(seconds) = check.restart_after else { continue };
            let result = if is_fault_elsewhere { None } else { results.get(&check.name) };
            let timer = self.0.entry((component.name.clone(), check.name.clone())).or_default();
            if timer.advance(result.map(|result| result.verdict), seconds, now) {
                return Some(&check.name);
            }
        }
        None
    }
}

#[derive(Debug, Default)]
struct Timer {
    failing_since: Option<Timestamp>,
    /// The restarts since the check last passed.
    restarts: u32,
}

impl Timer {
    /// Returns whether a restart is due. Without a verdict, the time starts again.
    fn advance(&mut self, verdict: Option<Verdict>, seconds: u32, now: Timestamp) -> bool {
        match verdict {
            Some(Verdict::Ok) => *self = Self::default(),
            Some(_) => self.failing_since = self.failing_since.or(Some(now)),
            None => self.failing_since = None,
        }

        let limit_ms = (u64::from(seconds) * 1000) << self.restarts.min(MAX_DOUBLINGS);
        let is_due = self.failing_since.is_some_and(|since| now.since(since) >= limit_ms);
        if is_due {
            *self = Self { failing_since: None, restarts: self.restarts + 1 };
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarts_back_off_until_the_check_passes() {
        let verdict = |second: u64| match second {
            40..100 => None,
            150 => Some(Verdict::Ok),
            _ => Some(Verdict::Unknown),
        };
        let mut timer = Timer::default();

        let restarts =
            (0..170_u64).filter(|&second| timer.advance(verdict(second), 10, Timestamp(second * 1000)));
        assert_eq!(restarts.collect::<Vec<_>>(), [10, 31, 140, 161]);
    }
}
