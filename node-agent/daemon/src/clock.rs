//! The wall clock and the monotonic clock of the node.

use std::time::SystemTime;

use castrum_model::names::Timestamp;
use rustix::time::{ClockId, clock_gettime};

/// The current time, in milliseconds since the Unix epoch.
pub(crate) fn wall_clock() -> Timestamp {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// Milliseconds since boot. This clock never jumps, and systemd reports its timestamps by it too.
pub(crate) fn monotonic() -> Timestamp {
    let now = clock_gettime(ClockId::Monotonic);
    let (seconds, nanos) = (u64::try_from(now.tv_sec), u64::try_from(now.tv_nsec));
    Timestamp(seconds.unwrap_or_default() * 1000 + nanos.unwrap_or_default() / 1_000_000)
}
