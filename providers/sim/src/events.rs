//! The queue of future events. Events with the same time happen in the order in which they were added.

use std::collections::BTreeMap;

use castrum_model::names::{ComponentName, Digest, NodeName, Timestamp};

/// An event that is scheduled for a node.
#[derive(Debug, Clone)]
pub(crate) enum NodeEvent {
    Booted,
    Hang,
    RequestJoin,
    /// The node requests its manifest from the masters.
    PullManifest,
    /// The node agent attempts an update to this binary.
    UpdateAgent(Digest),
    /// The job with this ID ends.
    FinishJob(u64),
    /// The checks of a component return a result.
    RunChecks(ComponentName),
    /// A task of a component's workload ends on a drained node.
    EndTask(ComponentName),
    /// The timer that the node agent set for its next reconcile round fires.
    Wake,
    /// The node's status reaches the masters.
    ReportStatus,
}

/// An event with its target.
#[derive(Debug, Clone)]
pub(crate) struct ScheduledEvent {
    pub(crate) node: NodeName,
    /// The node's boot count at scheduling. The event is dropped if a power loss or replacement changed it.
    pub(crate) boot_count: u64,
    pub(crate) event: NodeEvent,
}

/// The future events of all nodes.
#[derive(Debug, Default, Clone)]
pub(crate) struct EventQueue {
    entries: BTreeMap<(Timestamp, u64), ScheduledEvent>,
    count: u64,
}

impl EventQueue {
    pub(crate) fn add(&mut self, at: Timestamp, node: &NodeName, boot_count: u64, event: NodeEvent) {
        self.count += 1;
        self.entries.insert((at, self.count), ScheduledEvent { node: node.clone(), boot_count, event });
    }

    pub(crate) fn next_time(&self) -> Option<Timestamp> {
        self.entries.first_key_value().map(|((at, _), _)| *at)
    }

    /// Removes the next event, if it is due at `now`.
    pub(crate) fn pop_due(&mut self, now: Timestamp) -> Option<(Timestamp, ScheduledEvent)> {
        let ((at, _), due) = self.entries.first_entry().filter(|entry| entry.key().0 <= now)?.remove_entry();
        Some((at, due))
    }
}
