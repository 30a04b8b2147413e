//! The pace of waits for the API.

use std::time::Duration;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
