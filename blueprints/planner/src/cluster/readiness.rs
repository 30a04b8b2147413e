//! Counts the healthy instances of each component, and decides whether a component's dependencies are ready on a node.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use castrum_config::firewall;
use castrum_config::render::Renderer;
use castrum_model::names::{ComponentName, Digest, Role, Timestamp};
use castrum_model::wireguard::COMPONENT as WIREGUARD;
use itertools::Itertools;

use super::members;
use super::nodes::{self, NodeState, NodeStates, ReachableNode};
use crate::draft::Draft;
use crate::plan::{DependencyHealth, WaitReason};
use crate::record::PendingRestore;
use crate::wireguard;

/// The pending restores whose snapshot is on a master.
pub(crate) type RestoreProgress = BTreeMap<ComponentName, PendingRestore>;

/// For each component, the components that wait for it, directly or through others.
pub(crate) type Dependents<'a> = BTreeMap<&'a ComponentName, BTreeSet<&'a ComponentName>>;

/// Cluster-wide health counts for each component, computed once per plan.
pub(crate) struct ClusterReadiness<'a> {
    components: BTreeMap<&'a ComponentName, InstanceCounts>,
    pub(crate) blobs: BTreeSet<&'a Digest>,
    /// Whether missing blobs can no longer be uploaded to the artifact store in this run.
    pub(crate) uploads_stalled: bool,
    pub(crate) addresses_missing: usize,
    pub(crate) restores: RestoreProgress,
}

#[derive(Default)]
struct InstanceCounts {
    masters: Instances,
    others: Instances,
    /// When an instance last changed its phase.
    since: Timestamp,
}

/// The number of nodes that should run a component.
#[derive(Default, Clone, Copy)]
pub(crate) struct Instances {
    pub(crate) total: usize,
    pub(crate) failed: usize,
    healthy: usize,
}

impl<'a> ClusterReadiness<'a> {
    pub(crate) fn new(draft: &Draft<'a>, node_states: &NodeStates<'a>, uploads_stalled: bool) -> Self {
        let desired = draft.desired;
        let mut components: BTreeMap<&ComponentName, InstanceCounts> =
            desired.renderer.names().map(|name| (name, InstanceCounts::default())).collect();
        for (node, node_state) in node_states {
            let is_master = node_state.node.role == Role::Master;
            for name in desired.components(node_state.node.kind()) {
                // A master that is not a member yet does not count towards the quorum size.
                if is_master && members::excludes(desired, name, node) {
                    continue;
                }

                let counts = components.get_mut(name).expect("every component of a role is in the stack");
                let healthy = members::is_healthy(node_state.heartbeat, name);
                let count = if is_master { &mut counts.masters } else { &mut counts.others };
                count.total += 1;
                count.failed += usize::from(node_state.failed);
                count.healthy += usize::from(healthy && !node_state.failed);

                if let Some((_, since)) = node_state.observed.and_then(|node| node.since.get(name)) {
                    counts.since = counts.since.max(*since);
                }
            }
        }

        let addresses_missing = node_states.values().filter(|s| s.address.is_none() && !s.failed).count();
        let blobs = nodes::stored_blobs(node_states);
        let mut restores = desired.state.restores().clone();
        restores.retain(|_, restore| blobs.contains(&restore.snapshot.digest));
        Self { components, blobs, uploads_stalled, addresses_missing, restores }
    }

    /// Whether masters run `name`, and its instances there, or else on agent nodes.
    pub(crate) fn instance_counts(&self, name: &ComponentName) -> (bool, Instances) {
        let counts = &self.components[name];
        if counts.masters.total > 0 { (true, counts.masters) } else { (false, counts.others) }
    }

    /// How many instances must be healthy: a majority of a quorum store, else all non-failed (at least 1).
    pub(crate) fn needed(total: usize, failed: usize, quorum: bool) -> usize {
        let half = total / 2 + 1;
        if quorum { half } else { (total - failed).max(usize::from(total > 0)) }
    }

    /// When an instance of `name` last changed its phase.
    pub(crate) fn since(&self, name: &ComponentName) -> Timestamp {
        self.components[name].since
    }

    /// Why dependents on other nodes must still wait for `name`. Returns `None` if enough instances are
    /// healthy.
    pub(crate) fn remote_wait_reason(&self, name: &ComponentName, quorum: bool) -> Option<WaitReason> {
        let (on_masters, Instances { total, failed, healthy }) = self.instance_counts(name);
        let needed = Self::needed(total, failed, quorum);
        (healthy < needed).then(|| {
            let component = name.clone();
            WaitReason::RemoteDependency(DependencyHealth { component, on_masters, healthy, total, needed })
        })
    }
}

pub(crate) fn transitive_dependents(renderer: &Renderer) -> Dependents<'_> {
    let mut dependents = Dependents::new();
    for name in renderer.names().sorted_by_key(|name| Reverse(renderer.wave(name))) {
        let mut waiting = dependents.entry(name).or_default().clone();
        waiting.insert(name);
        for required in renderer.requires(name) {
            dependents.entry(required).or_default().extend(waiting.iter().copied());
        }
    }
    dependents
}

/// The wait that keeps component `name` from starting on the node, if any. Ignores whether the node is a member.
pub(crate) fn dependency_wait_reason(
    draft: &Draft<'_>,
    readiness: &ClusterReadiness<'_>,
    live: &ReachableNode<'_>,
    name: &ComponentName,
) -> Option<WaitReason> {
    let renderer = &draft.desired.renderer;
    if let Some(bundle) = renderer.bundle(name, live.node_state.node.architecture)
        && !readiness.blobs.contains(&bundle.digest)
    {
        return Some(WaitReason::Bundle { component: name.clone() });
    }

    if renderer.needs_nodes(name) && readiness.addresses_missing > 0 {
        return Some(WaitReason::NodeAddresses { missing: readiness.addresses_missing });
    }

    for required in renderer.requires(name) {
        let here = renderer.runs_on(required, live.node_state.node.kind());
        if here && !members::is_healthy(Some(live.heartbeat), required) {
            return Some(WaitReason::LocalDependency {
                component: required.clone(),
                node: live.name.clone(),
            });
        }

        // Also wait for the instances on other nodes if the dependency is a quorum store or does not run on
        // this node.
        if (!here || renderer.is_quorum(required))
            && let Some(reason) = readiness.remote_wait_reason(required, renderer.is_quorum(required))
        {
            return Some(reason);
        }
    }

    let component = awaited_protection(draft, live.node_state, name)?.clone();
    Some(WaitReason::LocalDependency { component, node: live.name.clone() })
}

/// The firewall or the tunnel, if `name` must wait for it to become healthy on a new node.
///
/// With `requires`, each change of these would count as an interruption of etcd and the kubelet. A node that already runs such a
/// component does not wait, because that one may require a new one in the upgrade that adds the firewall.
pub(crate) fn awaited_protection<'a>(
    draft: &Draft<'a>,
    node_state: &NodeState<'_>,
    name: &ComponentName,
) -> Option<&'a ComponentName> {
    let desired = draft.desired;
    let renderer = &*desired.renderer;
    let components = desired.components(node_state.node.kind());
    let awaited = |protection: &str, is_needed_by: fn(&Renderer, &ComponentName) -> bool| {
        if !is_needed_by(renderer, name) {
            return None;
        }

        let protection = components.iter().find(|other| other.as_str() == protection)?;
        let is_held = protection.as_str() == WIREGUARD && wireguard::holds_new_nodes(desired, draft.observed);
        let is_ready = members::is_healthy(node_state.heartbeat, protection) && !is_held;
        let runs_already = |other| is_needed_by(renderer, other) && nodes::is_enabled(node_state, other);
        (!is_ready && !components.iter().any(runs_already)).then_some(protection)
    };

    awaited(WIREGUARD, Renderer::needs_wireguard)
        .or_else(|| awaited(firewall::COMPONENT, Renderer::needs_firewall))
}
