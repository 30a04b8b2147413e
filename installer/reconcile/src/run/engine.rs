//! The interfaces that a run is given.

use std::sync::Arc;

use castrum_provider::{Clock, Fleet};
use castrum_state::events::{Events, Listener};
use tokio::sync::mpsc::UnboundedSender;

use super::evacuation::{DeletionRequest, EvacuationRequest};
use super::noop::Noop;
use super::project::ProjectPort;
use super::sites::Sites;
use crate::cancel::Cancel;

/// The interfaces through which a run performs all its I/O.
pub struct Engine {
    pub sites: Sites,
    pub fleet: Arc<dyn Fleet>,
    pub clock: Arc<dyn Clock>,
    /// Access to join tokens and the state file.
    pub project: Arc<dyn ProjectPort>,
    pub events: Events,
    pub cancel: Cancel,
    /// `None` if no data is moved off the nodes that the run removes.
    pub evacuations: Option<UnboundedSender<EvacuationRequest>>,
    /// `None` if machines are deleted whatever data they have.
    pub deletions: Option<UnboundedSender<DeletionRequest>>,
}

impl Engine {
    /// An engine that only observes. It cannot be cancelled and cannot change the project.
    pub fn observer(sites: Sites, fleet: Arc<dyn Fleet>, listener: Option<Box<dyn Listener>>) -> Self {
        let clock = sites.clock();
        let events = Events::new("observe", Arc::clone(&clock), listener.into_iter().collect());
        let (_, cancel) = Cancel::new();
        let project = Arc::new(Noop);
        Self { sites, fleet, clock, project, events, cancel, evacuations: None, deletions: None }
    }
}
