//! The progress of pending restores: which snapshots are available, and which nodes have restored them.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ComponentName, Digest, NodeName, Role};

use super::members;
use super::nodes::{NodeState, NodeStates, component_status};
use crate::desired::Desired;
use crate::draft::Draft;
use crate::lock::PendingRestore;
use crate::observed::Heartbeat;
use crate::plan::WaitReason;

/// The progress of the pending restores.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RestoreProgress {
    /// The restores whose snapshot is in the artifact store.
    available: BTreeMap<ComponentName, PendingRestore>,
    /// The components that are being bootstrapped from a backup and have no master that others can join yet.
    closed: BTreeSet<ComponentName>,
}

impl RestoreProgress {
    pub(crate) fn new(desired: &Desired, node_states: &NodeStates<'_>, blobs: &BTreeSet<&Digest>) -> Self {
        let mut progress = Self::default();
        for (name, restore) in desired.state.restores() {
            if blobs.contains(&restore.snapshot.digest) {
                progress.available.insert(name.clone(), restore.clone());
            }
            let can_be_joined = |node_state: &NodeState<'_>| {
                node_state.node.role == Role::Master
                    && node_state.address.is_some()
                    && has_joined_restored(desired, node_state.heartbeat, name)
                    && members::is_healthy(node_state.heartbeat, name)
            };
            if desired.renderer.has_membership(name) && !node_states.values().any(can_be_joined) {
                progress.closed.insert(name.clone());
            }
        }
        progress
    }

    /// The component's pending restore, if its snapshot is available.
    pub(crate) fn get(&self, name: &ComponentName) -> Option<&PendingRestore> {
        self.available.get(name)
    }

    /// Whether nodes must not join the component because it is not restored yet.
    pub(crate) fn is_closed(&self, name: &ComponentName) -> bool {
        self.closed.contains(name)
    }

    /// Whether one node must not start the component yet. The bootstrap node may start it once the snapshot
    /// is available.
    pub(crate) fn is_closed_to(&self, name: &ComponentName, is_bootstrap_node: bool) -> bool {
        self.is_closed(name) && !(is_bootstrap_node && self.available.contains_key(name))
    }

    /// The restore that keeps the component from starting on `node`, if any.
    pub(crate) fn wait_reason(
        &self,
        desired: &Desired,
        node: &NodeName,
        name: &ComponentName,
    ) -> Option<WaitReason> {
        let bootstrap_node = desired.state.bootstrap_nodes().get(name);
        // Until a bootstrap node is chosen, treat every node as a candidate for it.
        let may_bootstrap = bootstrap_node.is_none_or(|bootstrap_node| bootstrap_node == node);
        let closed = self.is_closed_to(name, may_bootstrap);
        let closed_dependency =
            || desired.renderer.requires(name).iter().find(|required| self.is_closed(required));
        let closed = closed.then_some(name).or_else(closed_dependency)?;
        Some(WaitReason::RestoredData { component: name.clone(), restored: closed.clone() })
    }
}

/// Whether the node has restored each dependency of `name` that restores on every node, as etcd does.
///
/// The bootstrap node of `name` is only chosen after that. From then until it has restored `name`, the other
/// masters get no manifest, so a quorum store that still needed them would never start.
pub(crate) fn requirements_restored(
    desired: &Desired,
    node_state: &NodeState<'_>,
    name: &ComponentName,
) -> bool {
    let (renderer, restores) = (&desired.renderer, desired.state.restores());
    let mut required = renderer.requires(name).iter().filter(|required| !renderer.has_membership(required));
    required.all(|required| {
        restores.get(required).is_none_or(|restore| has_restored(node_state, required, restore))
    })
}

pub(crate) fn has_restored(
    node_state: &NodeState<'_>,
    name: &ComponentName,
    restore: &PendingRestore,
) -> bool {
    component_status(node_state.heartbeat, name)
        .is_some_and(|status| status.restored.as_ref() == Some(&restore.id))
}

/// Whether the node has joined the component since it was last bootstrapped: it reports the current epoch
/// (bootstrap count) or, as older node agents report none, the ID of the pending restore.
pub(crate) fn has_joined_restored(
    desired: &Desired,
    heartbeat: Option<&Heartbeat>,
    name: &ComponentName,
) -> bool {
    let restore = desired.state.restores().get(name).map(|restore| &restore.id);
    component_status(heartbeat, name).is_some_and(|status| {
        status.epoch == desired.renderer.epoch(name)
            || (restore.is_some() && status.restored.as_ref() == restore)
    })
}

/// Whether the node is lost to the restore: it failed, or its machine was deleted or replaced.
pub(crate) fn is_excluded(draft: &Draft<'_>, node_state: &NodeState<'_>, name: &ComponentName) -> bool {
    let member = members::member_list(draft.desired, name)
        .and_then(|member_list| member_list.members.get(node_state.node.machine.name.as_str()));
    let was_replaced =
        member.zip(node_state.address).is_some_and(|(member, address)| member.address != address);
    node_state.failed || was_replaced || is_gone(draft, node_state)
}

/// Whether the node is unreachable, and its machine is missing although all sites were observed.
pub(crate) fn is_gone(draft: &Draft<'_>, node_state: &NodeState<'_>) -> bool {
    let observed = draft.observed;
    let may_exist =
        observed.resources.contains_key(&node_state.node.machine) || !observed.unobserved.is_empty();
    node_state.heartbeat.is_none() && !may_exist
}
