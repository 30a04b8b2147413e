//! The retry policy for failed steps.

use castrum_model::names::Timestamp;
use castrum_provider::{Failure, FailureClass};

/// Returns when to retry a step that has already failed `times` times at the same call. Returns `None` if the
/// failure is not retryable.
pub(super) fn retry_at(failure: &Failure, times: u32, now: Timestamp) -> Option<Timestamp> {
    if !failure.class.is_retryable() {
        return None;
    }
    let (initial_ms, max_ms) = match failure.class {
        FailureClass::Throttled => (1_000, 30_000),
        FailureClass::NotReady => (250, 1_000),
        _ => (250, 10_000),
    };
    let backoff = (initial_ms << times.min(8)).min(max_ms);
    Some(now.plus(failure.retry_after_ms.unwrap_or(0).max(backoff)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permanent_failures_are_not_retried() {
        for class in
            [FailureClass::Denied, FailureClass::Invalid, FailureClass::NotOwned, FailureClass::Unsupported]
        {
            assert_eq!(retry_at(&Failure::new(class, "x"), 0, Timestamp(5)), None);
        }
    }

    #[test]
    fn backoff_grows_and_respects_retry_after() {
        let mut failure = Failure::new(FailureClass::Transient, "x");
        let waits: Vec<_> = (0..8).map(|n| retry_at(&failure, n, Timestamp(0)).expect("a time").0).collect();
        assert_eq!(waits, [250, 500, 1000, 2000, 4000, 8000, 10_000, 10_000]);
        failure.retry_after_ms = Some(60_000);
        assert_eq!(retry_at(&failure, 0, Timestamp(0)), Some(Timestamp(60_000)));
    }
}
