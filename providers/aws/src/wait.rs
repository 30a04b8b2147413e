//! Polling with backoff, for slow operations and for eventually consistent listings.

use std::time::Duration;

use castrum_provider::Failure;
use tokio::time::sleep;

use crate::failure::not_ready;
use crate::site::AwsProvider;

/// Exponential backoff between polls, from 100 ms to at most 5 s.
pub(crate) struct Backoff {
    next: Duration,
    spent: Duration,
}

/// The longest total wait for one operation, unless the caller's deadline ends it earlier. Load balancers
/// take several minutes.
const MAX_WAIT: Duration = Duration::from_mins(10);

impl Backoff {
    pub(crate) fn new() -> Self {
        Self { next: Duration::from_millis(100), spent: Duration::ZERO }
    }

    /// Sleeps for the next delay. After `MAX_WAIT`, fails with `NotReady` and the message from `awaited`.
    pub(crate) async fn wait(&mut self, awaited: impl FnOnce() -> String) -> Result<(), Failure> {
        if self.spent >= MAX_WAIT {
            return Err(not_ready(awaited()));
        }
        self.sleep(Duration::from_secs(5)).await;
        Ok(())
    }

    async fn sleep(&mut self, max_delay: Duration) {
        sleep(self.next).await;
        self.spent += self.next;
        self.next = (self.next * 3 / 2).min(max_delay);
    }
}

/// Calls `list` again while a new object `is_missing` from its result, for at most the site's consistency
/// window. Returns the last result, in which the object may still be missing.
pub(crate) async fn relist_while<T, F: Future<Output = Result<T, Failure>>>(
    aws: &AwsProvider,
    is_missing: impl Fn(&T) -> bool,
    list: impl Fn() -> F,
) -> Result<T, Failure> {
    let mut backoff = Backoff::new();
    loop {
        let listed = list().await?;
        if !is_missing(&listed) || backoff.spent >= aws.consistency_window() {
            return Ok(listed);
        }
        backoff.sleep(Duration::from_secs(2)).await;
    }
}
