//! The input of the `castrum-kube` commands that the CLI runs on a node. Their results are in `castrum-model`, because the
//! planner reads them.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::NodeName;
use k8s_openapi::api::core::v1::Node;
use serde::{Deserialize, Serialize};

use crate::keys::{NODE_LABEL, STORAGE_NODE_LABEL};
use crate::scheduling::parse_taint;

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

impl PlannedNode {
    /// The object of a schedulable node, without a status.
    pub fn to_node(&self, name: &NodeName) -> Node {
        let mut labels = self.labels.clone();
        labels.insert(NODE_LABEL.to_owned(), name.to_string());
        labels.insert(STORAGE_NODE_LABEL.to_owned(), "true".to_owned());

        let mut node = Node::default();
        node.metadata.name = Some(name.to_string());
        node.metadata.labels = Some(labels);
        node.spec.get_or_insert_default().taints =
            Some(self.taints.iter().filter_map(|text| parse_taint(text)).collect());
        node
    }
}
