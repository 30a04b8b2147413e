//! Polling with backoff, for slow operations and for eventually consistent listings.

use std::time::Duration;

use castrum_model::names::ResourcePath;
use castrum_provider::{Failure, ObservedResource};
use tokio::time::sleep;

use crate::failure::not_ready;
use crate::site::AwsProvider;

/// Exponential backoff between polls, capped at a few seconds.
pub(crate) struct Backoff {
    next: Duration,
    spent: Duration,
}

/// The maximum total wait for one operation, in addition to the caller's deadline. Load balancers take
/// several minutes.
const MAX_WAIT: Duration = Duration::from_mins(10);

impl Backoff {
    /// Starts with a short delay.
    pub(crate) fn new() -> Self {
        Self { next: Duration::from_millis(100), spent: Duration::ZERO }
    }

    /// Sleeps for the next delay. After `MAX_WAIT`, fails with `NotReady` and the message from `awaited`.
    pub(crate) async fn wait(&mut self, awaited: impl FnOnce() -> String) -> Result<(), Failure> {
        if self.spent >= MAX_WAIT {
            return Err(not_ready(awaited()));
        }
        sleep(self.next).await;
        self.spent += self.next;
        self.next = (self.next * 3 / 2).min(Duration::from_secs(5));
        Ok(())
    }

    /// Sleeps before the caller lists again for a new object. Returns `false` without sleeping once the
    /// consistency window has passed.
    pub(crate) async fn wait_for_listing(&mut self, aws: &AwsProvider) -> bool {
        let within_window = self.spent < aws.consistency_window();
        if within_window {
            sleep(self.next).await;
            self.spent += self.next;
            self.next = (self.next * 3 / 2).min(Duration::from_secs(2));
        }
        within_window
    }
}

/// Polls `observe` until the resource at `path` is ready.
pub(crate) async fn until_ready<F>(
    path: &ResourcePath,
    observe: impl Fn() -> F,
) -> Result<ObservedResource, Failure>
where
    F: Future<Output = Result<Option<ObservedResource>, Failure>>,
{
    let mut backoff = Backoff::new();
    loop {
        let note = match observe().await? {
            Some(observed) if observed.ready => return Ok(observed),
            observed => observed.and_then(|observed| observed.note),
        };
        let note = note.as_deref().unwrap_or("it is not yet listed by AWS");
        backoff.wait(|| format!("`{path}` is not ready: {note}")).await?;
    }
}
