//! Shortcuts that put a [`ClusterState`] into a given condition.
//!
//! Some tests need a state that no single transition produces, such as a member that is missing from one
//! component only. These shortcuts edit the serialized state, as an operator could edit the lock file.

use std::collections::BTreeSet;

use castrum_model::membership::{MemberList, MemberLists};
use castrum_model::names::{ComponentName, NodeName};
use castrum_planner::desired::Desired;
use castrum_planner::record::{ClusterState, PendingRestore, StateChange};
use serde::Serialize;

/// Sets up a [`ClusterState`] for a test.
pub trait StateFixture {
    /// Overwrites the member lists.
    fn set_members(&mut self, members: &MemberLists);

    /// Edits the member lists without incrementing their serial numbers.
    fn edit_members(&mut self, edit: impl FnOnce(&mut MemberLists));

    /// Copies the member lists of `other`.
    fn copy_membership(&mut self, other: &ClusterState);

    /// Marks machines for replacement, as a changed blueprint does.
    fn mark_for_replacement(&mut self, nodes: impl IntoIterator<Item = NodeName>);

    /// Requests a replacement, as `castrum node replace` does.
    fn request_replacement(&mut self, node: &NodeName);

    /// Begins a restore of `component` while all its members still have their machines.
    fn begin_restore(&mut self, component: &ComponentName, restore: PendingRestore);
}

impl StateFixture for ClusterState {
    fn set_members(&mut self, members: &MemberLists) {
        overwrite(self, "members", members);
    }

    fn edit_members(&mut self, edit: impl FnOnce(&mut MemberLists)) {
        let mut members = self.members().clone();
        edit(&mut members);
        self.set_members(&members);
    }

    fn copy_membership(&mut self, other: &ClusterState) {
        self.set_members(other.members());
    }

    fn mark_for_replacement(&mut self, nodes: impl IntoIterator<Item = NodeName>) {
        for node in nodes {
            self.apply(StateChange::MarkForReplacement { node, requested: false });
        }
    }

    fn request_replacement(&mut self, node: &NodeName) {
        self.apply(StateChange::MarkForReplacement { node: node.clone(), requested: true });
    }

    fn begin_restore(&mut self, component: &ComponentName, restore: PendingRestore) {
        let component = component.clone();
        let lost = BTreeSet::new();
        self.apply(StateChange::BeginRestore { component, restore, lost });
    }
}

/// Derives a [`Desired`] with another state for a test.
pub trait DesiredFixture {
    /// A copy with this member list of one component.
    #[must_use]
    fn with_members(&self, component: ComponentName, members: MemberList) -> Self;
}

impl DesiredFixture for Desired {
    fn with_members(&self, component: ComponentName, members: MemberList) -> Self {
        let mut desired = self.clone();
        desired.state.edit_members(|all| drop(all.insert(component, members)));
        desired
    }
}

fn overwrite(state: &mut ClusterState, key: &str, value: &impl Serialize) {
    let mut json = serde_json::to_value(&*state).expect("the state is plain data");
    json[key] = serde_json::to_value(value).expect("the value is plain data");
    *state = serde_json::from_value(json).expect("the state is still valid");
}
