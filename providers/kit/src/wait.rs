//! Polling with backoff, for slow operations.

use std::time::Duration;

use castrum_provider::Failure;

use crate::failure::not_ready;

/// The longest total wait for one operation, unless the caller's deadline ends it earlier. Load balancers take several minutes.
const MAX_WAIT: Duration = Duration::from_mins(10);

/// Exponential backoff between polls, from 100 ms to at most 5 s.
#[derive(Debug)]
pub struct Backoff {
    next: Duration,
    spent: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self::new()
    }
}

impl Backoff {
    pub fn new() -> Self {
        Self { next: Duration::from_millis(100), spent: Duration::ZERO }
    }

    /// The total time slept so far.
    pub fn spent(&self) -> Duration {
        self.spent
    }

    /// Sleeps for the next delay. After ten minutes in total, fails with `NotReady` and the message from `awaited`.
    pub async fn wait(&mut self, awaited: impl FnOnce() -> String) -> Result<(), Failure> {
        if self.spent >= MAX_WAIT {
            return Err(not_ready(awaited()));
        }
        tokio::time::sleep(self.next).await;
        self.spent += self.next;
        self.next = (self.next * 3 / 2).min(Duration::from_secs(5));
        Ok(())
    }
}
