//! Polling with backoff, for slow operations and for eventually consistent listings.

use std::time::Duration;

use castrum_model::names::ResourcePath;
use castrum_provider::{Failure, ResourceSeen};
use tokio::time::sleep;

use crate::failure::not_ready;
use crate::site::Place;

/// Pauses between looks at something that is awaited: growing, up to some seconds.
pub(crate) struct Pauses {
    next: Duration,
    spent: Duration,
}

/// The longest that one call waits for one thing, beside the caller's deadline: balancers take some minutes.
const PATIENCE: Duration = Duration::from_mins(10);

impl Pauses {
    /// The first pause is short.
    pub(crate) fn new() -> Self {
        Self { next: Duration::from_millis(100), spent: Duration::ZERO }
    }

    /// Waits, longer each time, until patience ends: then it says what is awaited.
    pub(crate) async fn pause(&mut self, awaited: impl FnOnce() -> String) -> Result<(), Failure> {
        if self.spent >= PATIENCE {
            return Err(not_ready(awaited()));
        }
        sleep(self.next).await;
        self.spent += self.next;
        self.next = (self.next * 3 / 2).min(Duration::from_secs(5));
        Ok(())
    }

    /// Waits for a listing to show what was made, for as long as one may be stale. Whether it may show it yet.
    pub(crate) async fn listing(&mut self, place: &Place) -> bool {
        let may = self.spent < place.stale();
        if may {
            sleep(self.next).await;
            self.spent += self.next;
            self.next = (self.next * 3 / 2).min(Duration::from_secs(2));
        }
        may
    }
}

/// Polls `observe` until the resource at `path` is ready.
pub(crate) async fn until_ready<F>(
    path: &ResourcePath,
    observe: impl Fn() -> F,
) -> Result<ResourceSeen, Failure>
where
    F: Future<Output = Result<Option<ResourceSeen>, Failure>>,
{
    let mut pauses = Pauses::new();
    loop {
        let note = match observe().await? {
            Some(seen) if seen.ready => return Ok(seen),
            seen => seen.and_then(|seen| seen.note),
        };
        let note = note.as_deref().unwrap_or("it is not in the listing yet");
        pauses.pause(|| format!("`{path}` is not ready: {note}")).await?;
    }
}
