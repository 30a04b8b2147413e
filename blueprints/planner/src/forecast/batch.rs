//! Lets a forecast follow one batch of replacements without visiting the agents that wait for their turn or have had it.
//!
//! A replacement takes about ten rounds. The schedule, which counts all nodes, decides only the first. The other rounds depend
//! on nothing but the node itself and the masters.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::Arc;

use castrum_config::firewall::PEERS_COMPONENT;
use castrum_model::names::{ComponentName, NodeName, ResourceKind, ResourcePath, Role};
use castrum_model::resource::{ObservedResource, ResourceSpec};

use crate::desired::{Desired, DesiredNode};
use crate::observed::{Observed, ObservedNode};
use crate::plan::{Plan, Step};

/// With fewer agents outside a batch, following all of them costs little.
const MIN_OTHER_AGENTS: usize = 20;

/// The agents that took a step of their replacement in one round.
pub(super) struct Batch(BTreeSet<NodeName>);

impl Batch {
    /// The agents that are marked for replacement, and whose components are independent of other agents.
    pub(super) fn candidates(desired: &Desired) -> BTreeSet<NodeName> {
        let renderer = &desired.renderer;
        let needs_agents = |name: &ComponentName| {
            renderer.needs_nodes(name) || renderer.is_quorum(name) || name.as_str() == PEERS_COMPONENT
        };
        let is_candidate = |node: &DesiredNode| {
            node.role != Role::Master && !desired.components(node.kind()).iter().any(needs_agents)
        };

        let replaced = desired.state.replaced_nodes().into_iter();
        replaced.filter(|name| desired.nodes.get(*name).is_some_and(is_candidate)).cloned().collect()
    }

    /// `None` if `round` has no step for any of the `candidates`, or if the cluster has few other agents.
    pub(super) fn of(round: &Plan, candidates: &BTreeSet<NodeName>, desired: &Desired) -> Option<Self> {
        let nodes = round.steps.iter().filter_map(|step| step.action.node());
        let nodes: BTreeSet<_> = nodes.filter(|node| candidates.contains(node)).collect();

        let others = desired.nodes.len().saturating_sub(desired.masters().count() + nodes.len());
        (!nodes.is_empty() && others >= MIN_OTHER_AGENTS).then_some(Self(nodes))
    }

    /// Whether `step` is for a node of the batch. Any other step may be due only to the absence of the other agents.
    pub(super) fn includes(&self, step: &Step) -> bool {
        step.action.node().is_some_and(|node| self.0.contains(&node))
    }

    /// Removes all other agents from the cluster.
    pub(super) fn isolate(&self, desired: &mut Desired, observed: &mut Observed) -> OtherAgents {
        let is_other = |name: &str| {
            !self.0.contains(name) && desired.nodes.get(name).is_some_and(|node| node.role != Role::Master)
        };
        let is_other_machine =
            |path: &ResourcePath| path.kind == ResourceKind::Machine && is_other(&path.name);

        let observed_nodes = observed.nodes.extract_if(.., |name, _| is_other(name.as_str())).collect();
        let machines = observed.resources.extract_if(.., |path, _| is_other_machine(path)).collect();
        let nodes = without(&desired.nodes, |name| is_other(name.as_str()));
        let resources = without(&desired.resources, is_other_machine);

        OtherAgents {
            all_nodes: mem::replace(&mut desired.nodes, nodes),
            all_resources: mem::replace(&mut desired.resources, resources),
            observed_nodes,
            machines,
        }
    }
}

fn without<K: Ord + Clone, V: Clone>(
    map: &BTreeMap<K, V>,
    omits: impl Fn(&K) -> bool,
) -> Arc<BTreeMap<K, V>> {
    let kept = map.iter().filter(|(key, _)| !omits(key));
    Arc::new(kept.map(|(key, value)| (key.clone(), value.clone())).collect())
}

/// The parts of the cluster that [`Batch::isolate`] has removed.
#[must_use]
pub(super) struct OtherAgents {
    all_nodes: Arc<BTreeMap<NodeName, DesiredNode>>,
    all_resources: Arc<BTreeMap<ResourcePath, ResourceSpec>>,
    observed_nodes: BTreeMap<NodeName, ObservedNode>,
    machines: BTreeMap<ResourcePath, ObservedResource>,
}

impl OtherAgents {
    pub(super) fn restore(mut self, desired: &mut Desired, observed: &mut Observed) {
        desired.nodes = self.all_nodes;
        desired.resources = self.all_resources;
        observed.nodes.append(&mut self.observed_nodes);
        observed.resources.append(&mut self.machines);
    }
}
