//! Finds the underused nodes whose pods fit elsewhere.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use castrum_kube_api::keys::NODE_LABEL;
use castrum_kube_api::scheduling::{label, requests};
use castrum_model::names::NodeName;
use castrum_model::volumes::Resources;
use k8s_openapi::api::core::v1::{Node, Pod};

use super::pods::{annotation, eviction_obstacle, full_name, is_workload};
use super::simulation::{HostState, Simulation};
use super::types::{Decision, Group, Member, Objects};

/// A node is underused while its workloads request less than this share of both its CPU and its memory.
const UNDERUSED_PERCENT: u64 = 50;
/// Limits the work of one decision. Further nodes are examined once these have left.
const MAX_TRIALS: usize = 100;

struct Candidate<'a> {
    name: &'a NodeName,
    member: &'a Member,
    group: &'a Group,
    node: &'a Node,
    host: usize,
    used_percent: u64,
}

/// `awaited` has the nodes on which pending pods are expected.
pub(crate) fn find_unneeded_nodes<'a>(
    simulation: &mut Simulation<'_>,
    objects: &'a Objects,
    groups: &'a [Group],
    awaited: &BTreeSet<usize>,
    decision: &mut Decision<'a>,
) {
    let ready = ready_nodes(simulation, objects, groups);
    let mut candidates: Vec<_> = ready.iter().filter(|node| node.used_percent < UNDERUSED_PERCENT).collect();
    for candidate in candidates.extract_if(.., |candidate| awaited.contains(&candidate.host)) {
        decision.kept.push((candidate.node, "a pending pod should fit on it".to_owned()));
    }
    candidates.sort_by_key(|candidate| {
        (!candidate.member.was_unneeded, candidate.used_percent, Reverse(candidate.host))
    });

    // Only a node's own pods are evicted. Those that a trial has moved to it only need another place.
    let obstacles: Vec<_> =
        candidates.iter().map(|candidate| obstacle(simulation, objects, candidate)).collect();

    // Nodes that boot or are down do not count toward the minimum.
    let mut sizes: BTreeMap<_, usize> = BTreeMap::new();
    for candidate in &ready {
        *sizes.entry(&candidate.group.name).or_default() += 1;
    }

    let mut trials = 0;
    for (candidate, obstacle) in candidates.iter().zip(obstacles) {
        let size = sizes.entry(&candidate.group.name).or_default();
        if *size <= candidate.group.min || trials == MAX_TRIALS {
            continue;
        }

        let outcome = if let Some(reason) = obstacle {
            Err(reason)
        } else {
            trials += 1;
            try_removal(simulation, candidate)
        };
        match outcome {
            Ok(()) => {
                *size -= 1;
                decision.unneeded.insert(candidate.name.clone());
            }
            Err(reason) => decision.kept.push((candidate.node, reason)),
        }
    }
}

/// The members of the `groups` that accept pods. The simulation's first hosts are the real Nodes, in the same order.
fn ready_nodes<'a>(
    simulation: &Simulation<'_>,
    objects: &'a Objects,
    groups: &'a [Group],
) -> Vec<Candidate<'a>> {
    let nodes = objects.nodes.iter().enumerate();
    let ready = nodes.filter(|(host, _)| simulation.hosts[*host].state == HostState::Ready);
    let candidates = ready.filter_map(|(host, node)| {
        let own_name = label(node, NODE_LABEL)?;
        let (group, (name, member)) =
            groups.iter().find_map(|group| Some((group, group.members.get_key_value(own_name)?)))?;

        let used =
            workloads(simulation, host).into_iter().map(requests).fold(Resources::default(), Resources::plus);
        let all = simulation.hosts[host].allocatable;
        let percent = |used: u64, all: u64| used.saturating_mul(100) / all.max(1);
        let used_percent =
            percent(used.cpu_millis, all.cpu_millis).max(percent(used.memory_bytes, all.memory_bytes));
        Some(Candidate { name, member, group, node, host, used_percent })
    });
    candidates.collect()
}

fn workloads<'s>(simulation: &Simulation<'s>, host: usize) -> Vec<&'s Pod> {
    simulation.cluster.pods(host).iter().copied().filter(|pod| is_workload(pod)).collect()
}

/// Why the node stays even if its pods fit elsewhere.
fn obstacle(simulation: &Simulation<'_>, objects: &Objects, candidate: &Candidate<'_>) -> Option<String> {
    if annotation(&candidate.node.metadata, "scale-down-disabled") == Some("true") {
        return Some("it has the annotation `scale-down-disabled`".to_owned());
    }
    if candidate.member.has_local_volumes && !candidate.group.moves_volumes {
        return Some("it has local volumes, and `autoscale.moveVolumes` is not set".to_owned());
    }

    workloads(simulation, candidate.host).into_iter().find_map(|pod| {
        eviction_obstacle(pod, &objects.budgets)
            .map(|obstacle| format!("the pod {} {obstacle}", full_name(pod)))
    })
}

/// Moves the node's pods to other nodes. If one does not fit, it undoes all moves, and fails with the reason.
fn try_removal(simulation: &mut Simulation<'_>, candidate: &Candidate<'_>) -> Result<(), String> {
    let mut pods = workloads(simulation, candidate.host);
    pods.sort_by_cached_key(|pod| Reverse(requests(pod).cpu_millis));
    simulation.set_state(candidate.host, HostState::Unavailable);

    let moving_from = candidate.group.moves_volumes.then_some(candidate.name.as_str());
    let mut targets = Vec::new();
    let outcome = pods.into_iter().try_for_each(|pod| {
        let needs = simulation.needs(pod, moving_from).map_err(|constraint| {
            format!("the autoscaler cannot evaluate {constraint} of the pod {}", full_name(pod))
        })?;
        let target = simulation.find_host(&needs, HostState::Ready);
        let target = target.ok_or_else(|| format!("the pod {} fits on no other node", full_name(pod)))?;

        simulation.place(pod, target);
        targets.push(target);
        Ok(())
    });

    if outcome.is_err() {
        for target in targets {
            simulation.unplace_last(target);
        }
        simulation.set_state(candidate.host, HostState::Ready);
    }
    outcome
}
