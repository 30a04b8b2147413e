//! The wall clock and the monotonic clock of the node.

use std::time::{Duration, SystemTime};

use castrum_model::names::Timestamp;
use rustix::time::{ClockId, clock_gettime};

/// The current time, in milliseconds since the Unix epoch.
pub(crate) fn wall_clock() -> Timestamp {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// Milliseconds since boot. This clock never jumps, and systemd reports its timestamps by it too.
pub(crate) fn monotonic() -> Timestamp {
    let now = Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default();
    Timestamp(u64::try_from(now.as_millis()).unwrap_or(u64::MAX))
}
