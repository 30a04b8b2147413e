//! Messages and progress for the user, from code that needs no approval.

use std::sync::Arc;

use castrum_provider::Clock;
use castrum_state::clock::SystemClock;
use castrum_state::events::{Events, Listener};

/// A phase of an operation that emits events.
#[derive(Clone, Copy)]
pub enum Activity<'a> {
    /// Observing the cluster before a run.
    Observe,
    /// Resolving and downloading packages before a run. These events are not journaled.
    Fetch,
    /// A run of the reconcile loop.
    Run {
        nodes: usize,
        /// The run's clock, which is virtual in a simulation.
        clock: &'a Arc<dyn Clock>,
    },
}

/// The part of a user interface that only shows things.
pub trait Notifier: Sync {
    /// Shows an informational message. `text` consists of whole lines and may be empty.
    fn note(&self, text: &str);

    /// Returns a listener for the events of an activity, if the notifier shows them.
    fn listener(&self, _activity: Activity<'_>) -> Option<Box<dyn Listener>> {
        None
    }
}

/// The events of resolving and downloading. They precede the run, so they are not journaled.
pub(crate) fn fetch_events(notifier: &dyn Notifier) -> Events {
    Events::new("fetch", Arc::new(SystemClock), notifier.listener(Activity::Fetch).into_iter().collect())
}
