//! Finds a place for each unschedulable pod: on an existing node, on an upcoming one, or on a new one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use castrum_kube_api::pods::node_name;
use castrum_kube_api::scheduling::{label, name, namespace, requests};
use castrum_model::names::{NodeName, Timestamp};
use k8s_openapi::api::core::v1::{Node, Pod};

use super::pods::{is_delayed, is_unschedulable, other_scheduler};
use super::simulation::{HostState, Needs, Simulation};
use super::types::{Decision, Group, Objects};

/// Limits the work that a tenant can cause. Further pods wait for a later decision.
const MAX_PENDING_PODS: usize = 1000;

/// The spare nodes of one group in one zone. They differ only in their names, so only the first is in the simulation.
struct Pool<'a> {
    group: &'a Group,
    nodes: VecDeque<&'a (NodeName, Node)>,
    first_host: Option<usize>,
}

/// The pods of the decision outlive the simulation, which also has the templates of `DaemonSet`s.
///
/// Returns the nodes that got a pod.
pub(crate) fn place_pending_pods<'a: 's, 's>(
    simulation: &mut Simulation<'s>,
    objects: &'a Objects,
    groups: &'a [Group],
    now: Timestamp,
    decision: &mut Decision<'a>,
) -> BTreeSet<usize> {
    let mut pools = pools(groups);
    let mut added = BTreeMap::new();
    let mut used_hosts = BTreeSet::new();

    // Another scheduler need not mark the pods that it cannot place.
    for pod in objects.pods.iter().filter(|pod| node_name(pod).is_none() && !is_unschedulable(pod)) {
        if let Some(scheduler) = other_scheduler(pod) {
            let reason = format!("the autoscaler cannot evaluate the scheduler {scheduler}");
            decision.unhelped.push((pod, reason));
        }
    }

    for pod in pending_pods(objects, now) {
        let needs = match simulation.needs(pod, None) {
            Ok(needs) => needs,
            Err(constraint) => {
                decision.unhelped.push((pod, format!("the autoscaler cannot evaluate {constraint}")));
                continue;
            }
        };

        let host = if let Some(host) = simulation.find_host(&needs, HostState::Ready) {
            let node = name(&simulation.cluster.node(host).metadata);
            decision.unhelped.push((pod, format!("{node} has room for it")));
            host
        } else if let Some(host) = simulation.find_host(&needs, HostState::Upcoming) {
            host
        } else if let Some((host, node)) = take_spare(simulation, &mut pools, &needs) {
            added.insert(host, node);
            host
        } else {
            decision.unhelped.push((pod, refusals(simulation, groups, &pools, &needs)));
            continue;
        };

        simulation.place(pod, host);
        used_hosts.insert(host);
        if let Some(node) = added.get(&host) {
            decision.additions.entry(*node).or_default().push(pod);
        }
    }
    used_hosts
}

/// The largest pods come first, which packs them into fewer nodes. Under the limit, every namespace gets an equal share.
fn pending_pods(objects: &Objects, now: Timestamp) -> Vec<&Pod> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let mut ranked = Vec::new();
    for pod in objects.pods.iter().filter(|pod| is_unschedulable(pod) && !is_delayed(pod, now)) {
        let count = counts.entry(namespace(&pod.metadata)).or_default();
        *count += 1;
        ranked.push((*count, pod));
    }
    ranked.sort_by_key(|(rank, _)| *rank);

    let mut pods: Vec<_> = ranked.into_iter().take(MAX_PENDING_PODS).map(|(_, pod)| pod).collect();
    pods.sort_by_cached_key(|pod| {
        let size = requests(pod);
        Reverse((size.cpu_millis, size.memory_bytes))
    });
    pods
}

fn pools(groups: &[Group]) -> Vec<Pool<'_>> {
    let mut pools = Vec::new();
    for group in groups.iter().filter(|group| !group.is_paused) {
        let mut zones: BTreeMap<_, VecDeque<_>> = BTreeMap::new();
        for spare in &group.spare_nodes {
            zones.entry(label(&spare.1, "topology.kubernetes.io/zone")).or_default().push_back(spare);
        }
        zones.retain(|zone, _| zone.is_none_or(|zone| !group.paused_zones.contains(zone)));
        pools.extend(zones.into_values().map(|nodes| Pool { group, nodes, first_host: None }));
    }
    pools
}

/// Adds the smallest spare node on which the pod fits. Of equal ones, it takes that of the zone with the most spare nodes.
fn take_spare<'a: 's, 's>(
    simulation: &mut Simulation<'s>,
    pools: &mut [Pool<'a>],
    needs: &Needs<'s>,
) -> Option<(usize, &'a NodeName)> {
    for pool in pools.iter_mut().filter(|pool| pool.first_host.is_none()) {
        pool.first_host = pool.nodes.front().map(|(_, node)| simulation.add_spare(node, pool.group));
    }

    let fitting = pools
        .iter_mut()
        .filter(|pool| pool.first_host.is_some_and(|host| simulation.misfit_on_spare(needs, host).is_none()));
    let pool = fitting.min_by_key(|pool| {
        let size = pool.group.allocatable;
        (size.cpu_millis, size.memory_bytes, Reverse(pool.nodes.len()))
    })?;

    let host = pool.first_host.take()?;
    simulation.set_state(host, HostState::Upcoming);
    Some((host, &pool.nodes.pop_front()?.0))
}

/// Says for each group why it has no node for the pod.
fn refusals<'s>(
    simulation: &mut Simulation<'s>,
    groups: &[Group],
    pools: &[Pool<'_>],
    needs: &Needs<'s>,
) -> String {
    let reasons = groups.iter().map(|group @ Group { name, .. }| {
        let mut own = pools.iter().filter(|pool| pool.group.name == *name);
        let misfit = own.find_map(|pool| simulation.misfit_on_spare(needs, pool.first_host?));
        let zones = group.paused_zones.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        match misfit {
            Some(misfit) if zones.is_empty() => format!("a new node of {name} {misfit}"),
            Some(misfit) => {
                format!("{name} is paused in {zones} after a failure, and elsewhere a new node {misfit}")
            }
            None if group.is_paused => format!("{name} is paused after a failure"),
            None if zones.is_empty() => format!("{name} has reached its maximum"),
            None => format!("{name} is paused in {zones} after a failure"),
        }
    });
    reasons.collect::<Vec<_>>().join("; ")
}
