//! Tracks whether this process still holds its lease. The check uses only the local monotonic clock.

use std::sync::atomic::{AtomicU64, Ordering};

use rustix::time::{ClockId, clock_gettime};
use tokio::sync::watch;

use super::lease::{LeaseTerm, MonotonicTime};

#[cfg(target_os = "linux")]
const CLOCK: ClockId = ClockId::Boottime;
#[cfg(not(target_os = "linux"))]
const CLOCK: ClockId = ClockId::Monotonic;

/// Reads a monotonic clock. On Linux, that is `CLOCK_BOOTTIME`, which keeps running during suspend.
pub fn monotonic_now() -> MonotonicTime {
    let time = clock_gettime(CLOCK);
    let seconds = u64::try_from(time.tv_sec);
    let nanos = u64::try_from(time.tv_nsec);
    MonotonicTime(seconds.unwrap_or(0) * 1000 + nanos.unwrap_or(0) / 1_000_000)
}

/// The reason why a lease was lost.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LeaseLost {
    #[error(
        "the lease on `{backend}` was taken over by {by}; this run has stopped and will write nothing more"
    )]
    TakenOver { backend: String, by: String },
    /// A user broke the lease with `castrum state unlock`, and it is now free.
    #[error(
        "the lease on `{backend}` was broken by {by} with `castrum state unlock`; this run has stopped and will \
         write nothing more"
    )]
    Broken { backend: String, by: String },
    #[error("failed to renew the lease on `{backend}` in time ({cause}); this run has stopped")]
    Expired { backend: String, cause: String },
}

/// Tracks the validity of a lease that this process acquired.
#[derive(Debug)]
pub struct LeaseGuard {
    ends: AtomicU64,
    lost: watch::Sender<Option<LeaseLost>>,
}

impl LeaseGuard {
    pub fn new(term: LeaseTerm) -> Self {
        Self { ends: AtomicU64::new(term.ends_at().0), lost: watch::Sender::new(None) }
    }

    /// Whether the lease is neither known to be lost nor past its deadline.
    pub fn is_held(&self) -> bool {
        monotonic_now().0 < self.ends.load(Ordering::Acquire) && self.lost.borrow().is_none()
    }

    /// The reason why the lease was lost, once it is known.
    pub fn lost(&self) -> Option<LeaseLost> {
        self.lost.borrow().clone()
    }

    /// Waits until the lease is known to be lost.
    pub async fn wait(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.lost.subscribe().wait_for(Option::is_some).await;
    }

    pub(super) fn renewed(&self, term: LeaseTerm) {
        self.ends.store(term.ends_at().0, Ordering::Release);
    }

    pub(super) fn lose(&self, reason: LeaseLost) {
        self.lost.send_modify(|lost| {
            lost.get_or_insert(reason);
        });
    }
}
