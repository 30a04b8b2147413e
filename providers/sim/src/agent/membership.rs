//! The effect of a node's join, restore, leave and member change on the clusters that it belongs to.

use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, Role};

use super::NodeContext;
use crate::audit::{JoinMode, SimEventKind};
use crate::quorum::{MemberId, Quorum};

impl NodeContext<'_> {
    /// On a master, applies `change` to the member list of a component that has no join step, such as etcd.
    /// Does nothing for other nodes and components.
    pub(super) fn update_quorum(
        &mut self,
        manifest: &Manifest,
        component: &ComponentName,
        change: impl FnOnce(&mut Quorum, MemberId),
    ) {
        let spec = manifest.component(component);
        let address = self.resources.address_of(&self.node.machine);
        if let (Role::Master, Some(None), Some(address)) =
            (self.node.role, spec.map(|c| c.membership.as_ref()), address)
        {
            let quorum = self.peers.quorums.entry(component.clone()).or_default();
            change(quorum, (self.name.clone(), address));
        }
    }

    /// If the component forms a cluster, restores that cluster with this node as its only member.
    pub(super) fn apply_restore(&mut self, component: &ComponentName) {
        let manifest = self.node.core.manifest();
        let spec = self.node.component(component);
        if spec.is_some_and(|component| component.membership.is_some()) {
            // Also reset the clusters that run inside this one, because the backup predates them.
            let nested = manifest.iter().flat_map(|manifest| manifest.dependents_with_membership(component));
            for gone in nested.chain([component]) {
                self.peers.members.remove(gone);
                self.peers.bootstrap_nodes.remove(gone);
            }
            self.apply_join(component);
        }
    }

    pub(super) fn apply_join(&mut self, component: &ComponentName) {
        let manifest = self.node.core.manifest();
        let spec = self.node.component(component);
        // If the component has left the manifest since the join began, assume that the node joined through
        // the existing bootstrap node.
        let joined = match spec.map(|spec| spec.membership.as_ref()) {
            Some(membership) => membership.is_some_and(|m| m.outputs_from.is_some() || m.calls.is_empty()),
            None => self.peers.bootstrap_nodes.contains_key(component),
        };
        // A nested cluster is shared by all members of the outer one, so a second bootstrap finds the
        // existing cluster.
        let is_nested = manifest.is_some_and(|manifest| {
            let mut outer = manifest.components.iter().filter(|outer| outer.membership.is_some());
            outer.any(|outer| {
                manifest.dependents_with_membership(&outer.name).any(|nested| nested == component)
            })
        });
        if !joined {
            let bootstrap_nodes = self.peers.bootstrap_nodes.entry(component.clone()).or_default();
            // A repeated bootstrap on the same node finds the cluster that it already created.
            if (!is_nested || bootstrap_nodes.is_empty()) && !bootstrap_nodes.contains(self.name) {
                bootstrap_nodes.push(self.name.clone());
            }
        }
        if !self.node.faults.unreachable {
            self.peers.members.entry(component.clone()).or_default().insert(self.name.clone());
        }
        let mode = if joined { JoinMode::Joined } else { JoinMode::Bootstrapped };
        self.log_event(|| SimEventKind::Joined(component.clone(), mode));
    }

    /// The node leaves a component's cluster, and every cluster inside it.
    pub(super) fn apply_leave(&mut self, component: &ComponentName) {
        self.peers.members.entry(component.clone()).or_default().remove(self.name);
        let Some(manifest) = self.node.core.manifest() else { return };
        for nested in manifest.dependents_with_membership(component) {
            self.peers.members.entry(nested.clone()).or_default().remove(self.name);
            self.peers.bootstrap_nodes.entry(nested.clone()).or_default().retain(|node| node != self.name);
        }
    }

    /// Applies a completed add, promote or remove operation to the component's member list.
    pub(super) fn apply_member_operation(&mut self, manifest: &Manifest, component: &ComponentName) {
        let Some(operation) = manifest.member_operations.get(component) else { return };
        if let Some(quorum) = self.peers.quorums.get_mut(component) {
            quorum.change(operation);
        }
        let (kind, node, address) = (operation.kind, operation.node.clone(), operation.address);
        self.log_event(|| SimEventKind::MembersChanged(component.clone(), kind, node, address));
    }
}
