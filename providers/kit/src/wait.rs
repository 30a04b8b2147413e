//! Polling with backoff, for slow operations.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use castrum_provider::Failure;

/// The longest total wait for one operation, unless the caller's deadline ends it earlier. Load balancers take several minutes.
const MAX_WAIT: Duration = Duration::from_mins(10);
const DELAYS: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(100))
    .with_factor(1.5)
    .with_max_delay(Duration::from_secs(5))
    .without_max_times()
    .with_total_delay(Some(MAX_WAIT));

/// Exponential backoff between polls, from 100 ms to at most 5 s.
#[derive(Debug)]
pub struct Backoff {
    delays: ExponentialBackoff,
    spent: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self::new()
    }
}

impl Backoff {
    pub fn new() -> Self {
        Self { delays: DELAYS.build(), spent: Duration::ZERO }
    }

    /// The total time slept so far.
    pub fn spent(&self) -> Duration {
        self.spent
    }

    /// Sleeps for the next delay. After ten minutes in total, fails with `NotReady` and the message from `awaited`.
    pub async fn wait(&mut self, awaited: impl FnOnce() -> String) -> Result<(), Failure> {
        let delay = self.delays.next().ok_or_else(|| Failure::not_ready(awaited()))?;
        tokio::time::sleep(delay).await;
        self.spent += delay;
        Ok(())
    }
}
