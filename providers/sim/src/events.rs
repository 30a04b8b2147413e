//! The queue of future events. Events with the same time happen in the order in which they were added.

use std::collections::BTreeMap;

use castrum_model::names::{ComponentName, Digest, NodeName, Timestamp};

/// Something that happens to a node.
#[derive(Debug, Clone)]
pub(crate) enum What {
    Booted,
    Hangs,
    Joins,
    /// It asks the masters for its manifest.
    Pulls,
    /// Another agent takes over, or tries to.
    Succeeds(Digest),
    /// The job with this ID ends.
    Ends(u64),
    /// The checks of a component return a result.
    Checks(ComponentName),
    /// A task of a component's workload ends on a drained node.
    TaskEnds(ComponentName),
    /// The agent's wake-up time has come.
    Decides,
    /// Its status reaches the masters.
    Says,
}

/// An event with its target.
#[derive(Debug, Clone)]
pub(crate) struct Due {
    pub(crate) node: NodeName,
    /// The event is dropped if the machine has lost power or was replaced since.
    pub(crate) life: u64,
    pub(crate) what: What,
}

/// The future events of all nodes.
#[derive(Debug, Default, Clone)]
pub(crate) struct Agenda {
    entries: BTreeMap<(Timestamp, u64), Due>,
    count: u64,
}

impl Agenda {
    pub(crate) fn add(&mut self, at: Timestamp, node: &NodeName, life: u64, what: What) {
        self.count += 1;
        self.entries.insert((at, self.count), Due { node: node.clone(), life, what });
    }

    /// The time of the next event.
    pub(crate) fn next(&self) -> Option<Timestamp> {
        self.entries.first_key_value().map(|((at, _), _)| *at)
    }

    /// Removes the next event, if it is due at `now`.
    pub(crate) fn pop_due(&mut self, now: Timestamp) -> Option<(Timestamp, Due)> {
        let ((at, _), due) = self.entries.first_entry().filter(|entry| entry.key().0 <= now)?.remove_entry();
        Some((at, due))
    }
}
