//! The effect of a node's start, restore and member change on the clusters that it belongs to.

use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, Role};

use super::NodeContext;
use crate::audit::SimEventKind;
use crate::quorum::{MemberId, Quorum};

impl NodeContext<'_> {
    /// On a master, applies `change` to the member list of a component such as etcd.
    /// Does nothing for other nodes.
    pub(super) fn update_quorum(
        &mut self,
        component: &ComponentName,
        change: impl FnOnce(&mut Quorum, MemberId),
    ) {
        let address = self.resources.address_of(&self.node.machine);
        if let (Role::Master, Some(address)) = (self.node.role, address) {
            let quorum = self.peers.quorums.entry(component.clone()).or_default();
            change(quorum, (self.name.clone(), address));
        }
    }

    /// Applies a completed add, promote or remove operation to the component's member list.
    pub(super) fn apply_member_operation(&mut self, manifest: &Manifest, component: &ComponentName) {
        let Some(operation) = manifest.member_operations.get(component) else { return };
        if let Some(quorum) = self.peers.quorums.get_mut(component) {
            quorum.change(operation);
        }
        let kind = operation.kind;
        let node = operation.node.clone();
        let address = operation.address;
        self.log_event(|| SimEventKind::MembersChanged(component.clone(), kind, node, address));
    }
}
