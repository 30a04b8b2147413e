//! What the journal tells of a run's failed steps, for whoever looks when its memory is gone.

use std::collections::BTreeMap;

use crate::event::{Event, What};
use crate::observed::{Failed, Observed, StepFailure};

/// The steps that the last run of a journal failed at and did not mend, by id. Unless it is `under_way`, nobody tries them
/// again.
pub fn failures_told(events: &[Event], under_way: bool) -> BTreeMap<String, StepFailure> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::EVENT_FORMAT;
    use castrum_model::names::Timestamp;

    fn event(at: u64, what: What) -> Event {
        Event { format_version: EVENT_FORMAT, at: Timestamp(at), run: "r".to_owned(), what }
    }

    #[test]
    fn what_the_last_run_failed_at_is_told_until_it_is_mended() {
        let failed = |at, id: &str| {
            let (message, hint) = ("no room".to_owned(), Some("ask for more".to_owned()));
            event(
                at,
                What::StepFailed { id: id.to_owned(), message, hint, retry_at: Some(Timestamp(at + 5)) },
            )
        };
        let cluster: castrum_model::names::ClusterId = "0123456789ab".parse().expect("an id");
        let started = event(2, What::RunStarted { verb: "apply".to_owned(), cluster });
        let done = event(6, What::StepDone { id: "b".to_owned(), outcome: String::new() });
        let events =
            [failed(1, "of the run before"), started, failed(3, "a"), failed(4, "b"), failed(5, "a"), done];
        let told = failures_told(&events, true);
        assert_eq!(told.keys().collect::<Vec<_>>(), ["a"]);
        let known = (told["a"].first, told["a"].attempts, told["a"].retry_at);
        assert_eq!(known, (Timestamp(3), 2, Some(Timestamp(10))));
        assert_eq!(told["a"].message, "no room: ask for more");
        assert_eq!(failures_told(&events, false)["a"].retry_at, None, "nobody tries it again");
        assert!(failures_told(&[], true).is_empty());
    }
}
