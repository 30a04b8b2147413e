//! The input of the `castrum-kube` commands that the CLI runs on a node. Their results are in `castrum-model`, because the
//! planner reads them.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::NodeName;
use serde::{Deserialize, Serialize};

/// The input of `castrum-kube inspect-volumes`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StorageQuery {
    /// The nodes whose volumes are measured, and checked against every possible target.
    pub sources: BTreeSet<NodeName>,
    /// Also measure the volumes of all other nodes.
    pub measure_all: bool,
    /// Possible targets that do not exist yet.
    pub planned_nodes: BTreeMap<NodeName, PlannedNode>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct PlannedNode {
    pub labels: BTreeMap<String, String>,
    /// As `KEY[=VALUE]:EFFECT`.
    pub taints: Vec<String>,
}
