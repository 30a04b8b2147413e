//! Assertions about the simulated world after a run, and about the order of its events.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::availability::DecommissionStep;
use castrum_model::names::{ComponentName, NodeName, ResourcePath, Role};
use castrum_provider_sim::{SimEvent, SimEventKind};

use crate::harness::Harness;

/// The expected value of `World::summary` for a converged cluster: each node's components, all healthy.
pub fn converged_summary(harness: &Harness) -> BTreeMap<NodeName, Vec<String>> {
    let desired = harness.desired();
    let line = |name: &ComponentName| format!("{name} healthy");
    let lines = |kind| {
        let mut names: Vec<_> = desired.components(kind).iter().collect();
        names.sort();
        names.into_iter().map(line).collect()
    };
    desired.nodes.iter().map(|(name, node)| (name.clone(), lines(node.kind()))).collect()
}

/// Asserts that every declared resource exists once and is healthy, and that no other resource exists.
pub fn assert_converged(harness: &Harness) {
    assert_eq!(harness.world.summary(), converged_summary(harness));
    assert_no_duplicates(harness);
    let declared: BTreeSet<ResourcePath> = harness.desired().resources.keys().cloned().collect();
    assert_eq!(harness.world.resources(), declared, "orphaned or missing resources");
}

/// Asserts that no resource was created twice.
pub fn assert_no_duplicates(harness: &Harness) {
    let audit = harness.world.audit();
    assert!(audit.duplicates.is_empty(), "{:?}", audit.duplicates);
}

/// Asserts that no component was enabled before its dependencies were healthy on its node and, for quorum
/// components, on a majority of masters.
pub fn assert_dependency_order(harness: &Harness, events: &[SimEvent]) {
    let desired = harness.desired();
    let renderer = &desired.renderer;
    let mut healthy: BTreeMap<&ComponentName, BTreeSet<&NodeName>> = BTreeMap::new();
    let mut enabled: BTreeSet<(&NodeName, &ComponentName)> = BTreeSet::new();
    let masters = desired.nodes.values().filter(|node| node.role == Role::Master).count();
    for SimEvent { node, kind, .. } in events {
        match kind {
            SimEventKind::Healthy(component) => {
                healthy.entry(component).or_default().insert(node);
            }
            SimEventKind::Published(_, components) => {
                for component in components.iter().filter(|c| enabled.insert((node, c))) {
                    for required in renderer.requires(component) {
                        let healthy_nodes = healthy.get(required).cloned().unwrap_or_default();
                        if renderer.runs_on(required, desired.nodes[node].kind()) {
                            assert!(
                                healthy_nodes.contains(node),
                                "{component} was enabled on {node} before {required}"
                            );
                        }
                        if renderer.is_quorum(required) {
                            assert!(
                                healthy_nodes.len() > masters / 2,
                                "{component} was enabled on {node} without a quorum"
                            );
                        }
                    }
                }
            }
            _ => {}
        }
    }
}

/// Asserts that no master restarted a component while another master was still recovering from its change.
pub fn assert_masters_one_at_a_time(harness: &Harness, events: &[SimEvent]) {
    let desired = harness.desired();
    let mut changing: BTreeMap<&NodeName, &ComponentName> = BTreeMap::new();
    for SimEvent { node, kind, .. } in events {
        if desired.nodes[node].role != Role::Master {
            continue;
        }
        match kind {
            SimEventKind::Started(component) => {
                let other = changing.iter().find(|(other, _)| *other != &node);
                assert!(other.is_none(), "{component} on {node} was changed while {other:?} was not healthy");
                changing.insert(node, component);
            }
            SimEventKind::Healthy(component) if changing.get(node) == Some(&component) => {
                changing.remove(node);
            }
            _ => {}
        }
    }
}

/// The lowest number of serving nodes of `role` since recording began.
///
/// `before` lists the nodes that served at the start, and `after` those that may have joined since. A
/// cordoned node no longer counts as serving.
pub fn min_serving_nodes(harness: &Harness, role: Role, before: &[&str], after: &[&str]) -> usize {
    let component_count = harness.desired().components(role.into()).len();
    let mut healthy: BTreeMap<NodeName, BTreeSet<ComponentName>> = BTreeMap::new();
    let mut serving: BTreeSet<String> = before.iter().map(|node| (*node).to_owned()).collect();
    let mut fewest = serving.len();
    for SimEvent { node, kind, .. } in harness.world.events() {
        match kind {
            SimEventKind::PoweredOff | SimEventKind::Decommissioned(DecommissionStep::Cordon) => {
                healthy.remove(&node);
                serving.remove(node.as_str());
            }
            SimEventKind::Healthy(component) if after.contains(&node.as_str()) => {
                let components = healthy.entry(node.clone()).or_default();
                components.insert(component);
                if components.len() == component_count {
                    serving.insert(node.to_string());
                }
            }
            _ => {}
        }
        fewest = fewest.min(serving.len());
    }
    fewest
}

/// The nodes for which a manifest was published, in order and without duplicates.
pub fn published_nodes(events: &[SimEvent]) -> Vec<String> {
    let mut nodes: Vec<String> = Vec::new();
    for event in events.iter().filter(|event| matches!(event.kind, SimEventKind::Published(..))) {
        let node = event.node.to_string();
        if !nodes.contains(&node) {
            nodes.push(node);
        }
    }
    nodes
}
