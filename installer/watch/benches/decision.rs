//! Measures one decision for 1,000 nodes and 30,000 pods. The decision runs on one thread, so its time is CPU time.

#![expect(clippy::disallowed_methods, clippy::disallowed_macros, reason = "a benchmark prints its time")]

use std::time::Instant;

use castrum_kube_api::scheduling::allocatable;
use castrum_model::names::{GroupName, NodeName, Timestamp};
use castrum_watch::autoscaler::{Group, Member, Objects, decide};
use k8s_openapi::api::core::v1::{Node, Pod};
use serde_json::{from_value, json};

const NODES: u32 = 1000;
const PODS: u32 = 30_000;
const DEPLOYMENTS: u32 = 1009;
const GOAL_SECONDS: f64 = 1.0;

fn node(name: &NodeName, ordinal: u32) -> Node {
    let zone = (ordinal % 3).to_string();
    let labels = json!({ "castrum.internal/node": name, "host": name, "topology.kubernetes.io/zone": zone });
    let status = json!({
        "allocatable": { "cpu": "16", "memory": "64Gi", "pods": "110" },
        "conditions": [{ "type": "Ready", "status": "True" }],
    });
    from_value(json!({ "metadata": { "name": name, "labels": labels }, "status": status })).expect("a Node")
}

/// All pods are in one namespace. A third has an anti-affinity, and a third a spread constraint.
fn pod(number: u32, node: Option<&NodeName>, cpu: &str) -> Pod {
    let deployment = number % DEPLOYMENTS;
    let labels = json!({ "app": deployment.to_string() });
    let mut spec =
        json!({ "nodeName": node, "containers": [{ "resources": { "requests": { "cpu": cpu } } }] });
    let rule = json!([{
        "topologyKey": "host", "labelSelector": { "matchLabels": labels }, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule",
    }]);
    match deployment % 3 {
        0 => {
            spec["affinity"] =
                json!({ "podAntiAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": rule } });
        }
        1 => spec["topologySpreadConstraints"] = rule,
        _ => {}
    }

    let owners = json!([{ "kind": "ReplicaSet", "controller": true }]);
    let metadata = json!({ "namespace": "shop", "name": number.to_string(), "labels": labels, "ownerReferences": owners });
    let status = json!({ "conditions": [{ "type": "PodScheduled", "reason": "Unschedulable" }] });
    from_value(json!({ "metadata": metadata, "spec": spec, "status": status })).expect("a Pod")
}

fn main() {
    let group: GroupName = "pool".parse().expect("a name");
    let mut nodes: Vec<_> = (1..=2 * NODES)
        .map(|ordinal| (NodeName::of(&group, ordinal), node(&NodeName::of(&group, ordinal), ordinal)))
        .collect();
    let spare_nodes = nodes.split_off(NODES as usize);
    let groups = [Group {
        paused_zones: [].into(),
        name: group,
        min: 0,
        moves_volumes: false,
        allocatable: allocatable(&nodes[0].1),
        members: nodes.iter().map(|(name, _)| (name.clone(), Member::default())).collect(),
        spare_nodes,
        is_paused: false,
    }];

    for (case, pending, cpu) in [("full, with 1,000 pending pods", 1000, "540m"), ("underused", 0, "100m")] {
        let pods = (0..PODS).map(|number| match number.checked_sub(pending) {
            Some(index) => pod(number, Some(&nodes[(index % NODES) as usize].0), cpu),
            None => pod(number, None, cpu),
        });
        let nodes = nodes.iter().map(|(_, node)| node.clone()).collect();
        let objects = Objects { nodes, pods: pods.collect(), ..Objects::default() };

        let started = Instant::now();
        let decision = decide(&objects, &groups, Timestamp(0));
        let seconds = started.elapsed().as_secs_f64();

        let verdict = if seconds <= GOAL_SECONDS { "met" } else { "MISSED" };
        println!(
            "autoscaler, {case}: {seconds:.2} s (goal {GOAL_SECONDS} s: {verdict}); {} nodes added, {} unneeded",
            decision.additions.len(),
            decision.unneeded.len()
        );
    }
}
