//! The inputs and the result of a decision.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{GroupName, NodeName};
use castrum_model::volumes::Resources;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{
    Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, ResourceQuota,
};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::storage::v1::StorageClass;
use serde::{Deserialize, Serialize};

/// The cluster's objects. Tenants write many of them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Objects {
    pub nodes: Vec<Node>,
    pub pods: Vec<Pod>,
    pub daemon_sets: Vec<DaemonSet>,
    pub quotas: Vec<ResourceQuota>,
    pub budgets: Vec<PodDisruptionBudget>,
    pub namespaces: Vec<Namespace>,
    pub claims: Vec<PersistentVolumeClaim>,
    pub volumes: Vec<PersistentVolume>,
    pub storage_classes: Vec<StorageClass>,
}

/// A group with `autoscale`.
#[derive(Debug, Clone)]
pub struct Group {
    pub name: GroupName,
    pub min: usize,
    pub moves_volumes: bool,
    /// The allocatable resources of a new node.
    pub allocatable: Resources,
    /// The current nodes, including those that boot.
    pub members: BTreeMap<NodeName, Member>,
    /// The nodes that may be added, in order, each with the labels and taints that it would get.
    pub spare_nodes: Vec<(NodeName, Node)>,
    /// Whether the group must not grow now, after a failure.
    pub is_paused: bool,
    /// The zones in which the group must not grow now, after a failure there.
    pub paused_zones: BTreeSet<String>,
}

impl Group {
    /// Turns the spare nodes among `nodes` into members that boot.
    pub fn boot(&mut self, nodes: &[NodeName]) {
        for (name, node) in self.spare_nodes.extract_if(.., |(name, _)| nodes.contains(name)) {
            self.members.insert(name, Member { booting: Some(node), ..Member::default() });
        }
    }
}

#[derive(Debug, Clone, Default)]
pub struct Member {
    /// The expected Node of a new machine. It stands in until the real one accepts pods.
    pub booting: Option<Node>,
    pub has_local_volumes: bool,
    /// Whether the previous decision found the node unneeded. Such nodes are examined first, so that their timers keep running.
    pub was_unneeded: bool,
}

/// Pods and Nodes are those of the [`Objects`].
#[derive(Debug, Default)]
pub struct Decision<'a> {
    /// The nodes to add, each with the pods that it is for.
    pub additions: BTreeMap<&'a NodeName, Vec<&'a Pod>>,
    /// The unschedulable pods that get no new node, each with the reason.
    pub unhelped: Vec<(&'a Pod, String)>,
    /// The nodes that could all leave together.
    pub unneeded: BTreeSet<NodeName>,
    /// The underused nodes that must stay, each with the reason.
    pub kept: Vec<(&'a Node, String)>,
}
