//! Delivers engine events to listeners.

use std::sync::{Arc, Mutex, PoisonError};

use castrum_planner::event::{EVENT_FORMAT, Event, EventKind};
use castrum_provider::Clock;

/// A consumer of engine events, such as the terminal or the journal.
pub trait Listener: Send {
    fn on_event(&mut self, event: &Event);
}

/// The sink for engine events. Clones share the listeners, and all listeners see the same order.
#[derive(Clone)]
pub struct Events {
    run: Arc<str>,
    clock: Arc<dyn Clock>,
    listeners: Arc<Mutex<Vec<Box<dyn Listener>>>>,
}

impl Events {
    /// Creates a sink that tags events with the run ID `run`.
    pub fn new(run: &str, clock: Arc<dyn Clock>, listeners: Vec<Box<dyn Listener>>) -> Self {
        Self { run: run.into(), clock, listeners: Arc::new(Mutex::new(listeners)) }
    }

    /// Sends an event to every listener.
    pub fn emit(&self, kind: EventKind) {
        let event =
            Event { format_version: EVENT_FORMAT, at: self.clock.now(), run: self.run.to_string(), kind };
        for listener in self.listeners.lock().unwrap_or_else(PoisonError::into_inner).iter_mut() {
            listener.on_event(&event);
        }
    }
}
