//! The member lists of clustered components that run on the masters, such as etcd.
//!
//! ```text
//! (pinned at bootstrap) ──▶ members ──change pinned──▶ requested from a member ──completed──▶ new members ──▶ ...
//!
//!   one member:  (none) ──add──▶ learner ──promote──▶ voter ──remove──▶ (none)
//! ```
//!
//! A change is written to the state file before it is requested. After an interrupted run, the next run
//! therefore resumes the same change and never starts a second one concurrently.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::names::{ComponentName, NodeName};

/// The member lists of a cluster, by component.
pub type MemberLists = BTreeMap<ComponentName, MemberList>;

/// The members of one component.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct MemberList {
    /// Incremented by every update.
    pub serial: u64,
    pub members: BTreeMap<NodeName, Member>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<PendingMemberChange>,
}

/// One member of a component. A replacement machine is a different member even though it has the same node
/// name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// The address that the other members use for this member.
    pub address: IpAddr,
    pub origin: MemberOrigin,
    /// Whether the member is a non-voting learner.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_learner: bool,
}

/// How a node became a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum MemberOrigin {
    /// The node was an initial member when the component was bootstrapped.
    Bootstrap,
    /// The node was added to the running cluster later.
    Added,
}

/// A membership change that has been requested and has not completed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PendingMemberChange {
    /// The existing member that performs the change.
    pub executor: NodeName,
    pub kind: MemberChange,
    /// The node to add, promote or remove.
    pub node: NodeName,
    pub address: IpAddr,
}

/// The kind of a membership change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum MemberChange {
    /// Add a member as a non-voting learner. A `Promote` follows.
    Add,
    Promote,
    Remove,
}

impl MemberList {
    pub fn voters(&self) -> impl Iterator<Item = (&NodeName, &Member)> {
        self.members.iter().filter(|(_, member)| !member.is_learner)
    }

    /// Returns the next version of the list, with `pending` in progress.
    #[must_use]
    pub fn begin_change(&self, pending: PendingMemberChange) -> Self {
        Self { serial: self.serial + 1, members: self.members.clone(), change: Some(pending) }
    }

    /// Returns the next version of the list, with the pending change applied.
    #[must_use]
    pub fn complete_change(&self) -> Self {
        let mut next = Self { serial: self.serial + 1, members: self.members.clone(), change: None };
        let Some(PendingMemberChange { kind, node, address, .. }) = self.change.clone() else { return next };
        match kind {
            MemberChange::Add => {
                next.members.insert(node, Member { address, origin: MemberOrigin::Added, is_learner: true });
            }
            MemberChange::Promote => {
                if let Some(member) = next.members.get_mut(&node) {
                    member.is_learner = false;
                }
            }
            MemberChange::Remove => drop(next.members.remove(&node)),
        }
        next
    }

    /// Returns the list for a re-bootstrap: every member is an initial voter, and no change is pending.
    #[must_use]
    pub fn rebootstrapped(&self) -> Self {
        let mut members = self.members.clone();
        for member in members.values_mut() {
            member.origin = MemberOrigin::Bootstrap;
            member.is_learner = false;
        }
        Self { serial: self.serial + 1, members, change: None }
    }

    /// Returns the list without the `lost` members. Use this only if dropping a member cannot affect quorum.
    #[must_use]
    pub fn without_members(&self, lost: &BTreeSet<NodeName>) -> Self {
        let mut next = Self { serial: self.serial + 1, ..self.clone() };
        next.members.retain(|node, _| !lost.contains(node));
        next
    }

    /// The member for `node`, or `None` if the list has no such member or has a different address for it.
    pub fn member_at(&self, node: &NodeName, address: IpAddr) -> Option<&Member> {
        self.members.get(node).filter(|member| member.address == address)
    }
}

/// Stores `next` if it directly follows the stored list (compare-and-swap on `serial`). Returns whether
/// `next` is now stored, which includes a repeat of the same update.
pub fn pin_member_list(member_lists: &mut MemberLists, component: &ComponentName, next: &MemberList) -> bool {
    let stored = member_lists.get(component);
    let follows = stored.map_or(next.serial == 0, |stored| stored.serial + 1 == next.serial);
    if !follows {
        return stored == Some(next);
    }
    member_lists.insert(component.clone(), next.clone());
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> NodeName {
        text.parse().expect("a name")
    }

    #[test]
    fn member_list_advances_by_one_change_at_a_time() {
        let component: ComponentName = "store".parse().expect("a name");
        let address: IpAddr = "10.0.0.2".parse().expect("an address");
        let change = |kind| PendingMemberChange { executor: name("a-1"), kind, node: name("a-2"), address };
        let mut member_lists = MemberLists::new();
        let first = MemberList::default();
        assert!(
            pin_member_list(&mut member_lists, &component, &first)
                && pin_member_list(&mut member_lists, &component, &first)
        );
        let adding = first.begin_change(change(MemberChange::Add));
        assert!(pin_member_list(&mut member_lists, &component, &adding));
        assert!(
            !pin_member_list(
                &mut member_lists,
                &component,
                &first.begin_change(change(MemberChange::Remove))
            ),
            "a concurrent change is rejected"
        );
        let learning = adding.complete_change();
        assert!(pin_member_list(&mut member_lists, &component, &learning));
        assert_eq!(
            (learning.voters().count(), learning.members.len(), learning.change.clone()),
            (0, 1, None)
        );
        let voting = learning.begin_change(change(MemberChange::Promote)).complete_change();
        assert_eq!(voting.voters().count(), 1);
        assert!(voting.member_at(&name("a-2"), "10.0.0.3".parse().expect("an address")).is_none());
        assert_eq!(
            voting.begin_change(change(MemberChange::Remove)).complete_change().members,
            BTreeMap::new()
        );
        assert!(
            !pin_member_list(&mut member_lists, &component, &voting.complete_change()),
            "a skipped serial is rejected"
        );
    }
}
