//! Turns the progress reports of a provider call into events.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use castrum_model::names::Timestamp;
use castrum_planner::event::EventKind;
use castrum_planner::plan::StepId;
use castrum_provider::{Progress, ProgressUpdate};
use castrum_state::text::clean;

use super::engine::Engine;

/// The shortest time between two events for the same activity of a step, which keeps the journal small.
const UPDATE_INTERVAL_MS: u64 = 10_000;

/// Runs `work`, and emits the reports of its provider calls as events of `step`.
pub(super) async fn reported<T>(engine: &Engine, step: StepId, work: impl Future<Output = T>) -> T {
    let events = engine.events.clone();
    let clock = Arc::clone(&engine.clock);
    let reports = Mutex::new(StepReports { step, emitted_at: BTreeMap::new() });
    let listener = move |update| {
        let event = reports.lock().unwrap_or_else(PoisonError::into_inner).event(&update, clock.now());
        if let Some(event) = event {
            events.emit(event);
        }
    };
    Progress::scope(listener, work).await
}

struct StepReports {
    step: StepId,
    /// When each activity was last emitted. An activity is a message without its digits.
    emitted_at: BTreeMap<String, Timestamp>,
}

impl StepReports {
    /// The event for `update`; `None` if the same activity was emitted recently.
    fn event(&mut self, update: &ProgressUpdate, now: Timestamp) -> Option<EventKind> {
        let id = self.step.clone();
        let message = clean(&update.message);
        if let Some(stage) = update.stage {
            return Some(EventKind::BootStage { id, stage, message });
        }
        let activity = message.replace(|char: char| char.is_ascii_digit(), "");
        if self.emitted_at.get(&activity).is_some_and(|at| now.since(*at) < UPDATE_INTERVAL_MS) {
            return None;
        }
        let is_update = self.emitted_at.insert(activity, now).is_some();
        Some(EventKind::StepActivity { id, message, is_update })
    }
}

#[cfg(test)]
mod tests {
    use castrum_provider::BootStage;

    use super::*;

    #[test]
    fn stages_and_new_activities_are_always_emitted_and_byte_counts_are_throttled() {
        let mut reports = StepReports { step: StepId::BuildBundles, emitted_at: BTreeMap::new() };
        let mut report = |at, stage, message: &str| match reports
            .event(&ProgressUpdate { stage, message: message.to_owned() }, Timestamp(at))
        {
            None => "dropped",
            Some(EventKind::StepActivity { is_update: false, .. }) => "new",
            Some(EventKind::StepActivity { is_update: true, .. }) => "update",
            Some(_) => "stage",
        };
        assert_eq!(report(0, None, "downloading: 9 of 330 MiB"), "new");
        assert_eq!(report(1, None, "verifying"), "new");
        assert_eq!(report(9_999, None, "downloading: 120 of 330 MiB"), "dropped");
        assert_eq!(report(10_000, None, "downloading: 121 of 330 MiB"), "update");
        for at in [10_001, 10_002] {
            assert_eq!(report(at, Some(BootStage::Power), "powered on"), "stage");
        }
    }
}
