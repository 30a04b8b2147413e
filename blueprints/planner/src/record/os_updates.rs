//! The OS updates that `watch` rolls out to single nodes, in the maintenance window.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{NodeName, Timestamp};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OsUpdateLog {
    /// How many updates each node was asked to install.
    counts: BTreeMap<NodeName, u32>,
    /// The nodes whose update has begun, and is not known to have ended.
    batch: BTreeSet<NodeName>,
    /// When the last window opened.
    window: Option<Timestamp>,
    /// The nodes that have had their turn in that window.
    checked: BTreeSet<NodeName>,
    /// Why that window was ended early.
    failure: Option<String>,
    /// The nodes whose last turn has failed, the most recent one last.
    deferred: Vec<NodeName>,
}

impl OsUpdateLog {
    /// The sum of the updates of `node` alone, and of the `shared` ones of all nodes. `None` before the first.
    pub(crate) fn number_of(&self, node: &NodeName, shared: Option<u32>) -> Option<u32> {
        self.counts.get(node).copied().into_iter().chain(shared).reduce(u32::saturating_add)
    }

    pub fn batch(&self) -> &BTreeSet<NodeName> {
        &self.batch
    }

    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// These nodes get their turns after the others, so that one which always fails keeps no other from its updates.
    pub fn deferred(&self) -> &[NodeName] {
        &self.deferred
    }

    pub fn is_checked(&self, node: &NodeName) -> bool {
        self.checked.contains(node)
    }

    /// Gives every node a new turn, unless the last window was still open at `opened_at`.
    pub fn open_window(&mut self, opened_at: Timestamp, duration_seconds: u32) {
        if self.window.is_none_or(|last| opened_at.since(last) >= u64::from(duration_seconds) * 1000) {
            self.window = Some(opened_at);
            self.checked.clear();
            self.failure = None;
        }
    }

    /// Records that the nodes have had their turn in this window.
    pub fn take_turn(&mut self, nodes: impl IntoIterator<Item = NodeName>) {
        for node in nodes {
            self.deferred.retain(|other| *other != node);
            self.checked.insert(node);
        }
    }

    /// Asks the nodes that are not in the batch yet to install their updates.
    pub fn begin(&mut self, nodes: &[NodeName]) {
        for node in nodes {
            if self.batch.insert(node.clone()) {
                *self.counts.entry(node.clone()).or_default() += 1;
                self.take_turn([node.clone()]);
            }
        }
    }

    /// Takes back the request to `node`. Packages that it has installed stay.
    pub fn cancel(&mut self, node: &NodeName) {
        if self.batch.remove(node) {
            self.counts.entry(node.clone()).and_modify(|count| *count -= 1);
            self.counts.retain(|_, count| *count > 0);
        }
    }

    pub fn end_batch(&mut self) {
        self.batch.clear();
    }

    /// Ends the window, because the turn of `nodes` has failed.
    pub fn fail(&mut self, nodes: &[NodeName], cause: String) {
        self.failure = Some(cause);
        self.deferred.retain(|node| !nodes.contains(node));
        self.deferred.extend_from_slice(nodes);
    }

    pub fn clear_failure(&mut self) {
        self.failure = None;
    }

    /// Forgets the nodes that the cluster no longer has.
    pub fn retain(&mut self, is_declared: impl Fn(&NodeName) -> bool) {
        self.counts.retain(|node, _| is_declared(node));
        self.batch.retain(&is_declared);
        self.checked.retain(&is_declared);
        self.deferred.retain(&is_declared);
    }
}
