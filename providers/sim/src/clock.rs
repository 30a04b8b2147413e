//! Virtual time: a fixed start time, advanced by tokio's clock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use castrum_model::names::Timestamp;
use castrum_provider::Clock;
use tokio::time::Instant;

/// When every simulated world begins: 2030-01-01 00:00 UTC.
pub const EPOCH: Timestamp = Timestamp(1_893_456_000_000);

/// A tokio runtime with a paused clock, which jumps ahead whenever all tasks are waiting for a timer.
pub fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build()
}

/// The clock of one world. It starts when it is first read.
#[derive(Debug, Clone, Default)]
pub(crate) struct SimClock {
    /// Milliseconds that were simulated by earlier processes, or skipped.
    offset_ms: Arc<AtomicU64>,
    started: Arc<OnceLock<Instant>>,
}

impl SimClock {
    /// Jumps ahead without waiting.
    pub(crate) fn skip(&self, millis: u64) {
        self.offset_ms.fetch_add(millis, Ordering::Relaxed);
    }

    pub(crate) fn resume_from(&self, at: Timestamp) {
        self.offset_ms.store(at.since(EPOCH), Ordering::Relaxed);
    }

    pub(crate) async fn sleep(&self, millis: u64) {
        // A zero-length sleep would still take one timer tick.
        if millis > 0 {
            tokio::time::sleep(Duration::from_millis(millis)).await;
        }
    }
}

#[async_trait]
impl Clock for SimClock {
    fn now(&self) -> Timestamp {
        let started = self.started.get_or_init(Instant::now);
        let passed = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        EPOCH.plus(self.offset_ms.load(Ordering::Relaxed)).plus(passed)
    }

    async fn sleep_until(&self, at: Timestamp) {
        self.sleep(at.since(self.now())).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn simulated_hours_take_no_real_time() {
        let start = std::time::Instant::now();
        let clock = SimClock::default();
        runtime().expect("a runtime").block_on(async {
            assert_eq!(clock.now(), EPOCH);
            clock.sleep_until(EPOCH.plus(7_200_000)).await;
            assert_eq!(clock.now(), EPOCH.plus(7_200_000));
        });
        assert!(start.elapsed().as_secs() < 60);
    }
}
