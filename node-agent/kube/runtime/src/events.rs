//! Warning events. A problem with a user's object is reported on that object, and is no fault of the platform.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kube::runtime::events::{Event, EventType, Recorder};
use kube::{Client, Resource, ResourceExt as _};

use crate::status::describe;

/// The API deletes an event after an hour, so a lasting problem must be reported again.
const REPEAT_AFTER: Duration = Duration::from_mins(5);
/// How many problems of one object a controller reports.
pub const MAX_WARNINGS: usize = 5;

pub struct Warnings {
    recorder: Recorder,
    /// By the object's UID and the note.
    sent: RefCell<BTreeMap<(Option<String>, String), Instant>>,
}

impl Warnings {
    pub fn new(client: Client, controller: &str) -> Self {
        Self { recorder: Recorder::new(client, controller.into()), sent: RefCell::default() }
    }

    /// Records an event, unless it was sent recently. Only logs a failure.
    pub async fn send(&self, object: &impl Resource<DynamicType = ()>, reason: &str, note: String) {
        let key = (object.uid(), note.clone());
        self.sent.borrow_mut().retain(|_, sent| sent.elapsed() < REPEAT_AFTER);
        if self.sent.borrow().contains_key(&key) {
            return;
        }

        let event = Event {
            type_: EventType::Warning,
            reason: reason.to_owned(),
            // The library merges events with the same reason and action, and keeps only the first note.
            action: note.chars().filter(char::is_ascii).take(128).collect(),
            note: Some(note),
            secondary: None,
        };
        let name = object.name_any();
        match self.recorder.publish(&event, &object.object_ref(&())).await {
            Ok(()) => drop(self.sent.borrow_mut().insert(key, Instant::now())),
            Err(error) => tracing::warn!("failed to record an event for {name}: {}", describe(&error.into())),
        }
    }
}
