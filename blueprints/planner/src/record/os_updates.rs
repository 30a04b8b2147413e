//! The OS updates that `watch` of Castrum 0.2.0 rolled out to single nodes. Nothing changes this part of the state any more.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{NodeName, Timestamp};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OsUpdateLog {
    /// How many updates each node was asked to install. They are part of the number in its manifest.
    counts: BTreeMap<NodeName, u32>,
    // The other fields only keep the stored bytes, by which the masters' copy of the state is compared.
    batch: BTreeSet<NodeName>,
    window: Option<Timestamp>,
    checked: BTreeSet<NodeName>,
    failure: Option<String>,
    deferred: Vec<NodeName>,
}

impl OsUpdateLog {
    /// The sum of the updates of `node` alone, and of the `shared` ones of all nodes. `None` before the first.
    pub(crate) fn number_of(&self, node: &NodeName, shared: Option<u32>) -> Option<u32> {
        self.counts.get(node).copied().into_iter().chain(shared).reduce(u32::saturating_add)
    }
}
