//! Turns local errors into the failures of steps.

use castrum_provider::Failure;
use castrum_state::text::chain;

/// Converts a local error, such as an unreadable keyring, into a step failure that is not retried.
pub(crate) fn denied(error: impl std::error::Error) -> Failure {
    Failure::denied(chain(&error))
}
