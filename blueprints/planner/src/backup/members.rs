//! Finds the masters that are lost when a restore begins. The surviving masters restore the backup, and the
//! lost ones are removed from the member lists.
//!
//! A master counts as lost only if its provider no longer lists its machine, or lists one with another
//! address. Being unreachable is not enough, because the node may come back.

use std::collections::BTreeSet;

use castrum_model::membership::{Member, MemberList};
use castrum_model::names::{ComponentName, NodeName, Role};

use super::RestoreRefusal;
use crate::cluster::members::{has_all_member_lists, member_list};
use crate::desired::Desired;
use crate::observed::Observed;

/// Whether no declared master has a machine. Fails if any site could not be observed.
pub fn all_masters_lost(desired: &Desired, observed: &Observed) -> Result<bool, RestoreRefusal> {
    if let Some(unobserved) = observed.unobserved.first() {
        return Err(RestoreRefusal::UnobservedSite { site: unobserved.site.clone() });
    }
    Ok(!desired.masters().any(|(_, node)| observed.resources.contains_key(&node.machine)))
}

/// The members whose machine is gone. Fails if `components` cannot be restored without them, for example
/// because a component that is not being restored has lost its majority.
pub fn lost_members(
    components: &BTreeSet<ComponentName>,
    desired: &Desired,
    observed: &Observed,
) -> Result<BTreeSet<NodeName>, RestoreRefusal> {
    let missing = desired.masters().find(|(_, node)| !observed.resources.contains_key(&node.machine));
    if !has_all_member_lists(desired)
        && let Some((node, _)) = missing
    {
        return Err(RestoreRefusal::NoMemberList { node: node.clone() });
    }

    let is_master = |name: &NodeName| desired.nodes.get(name).is_some_and(|node| node.role == Role::Master);
    let mut lost = BTreeSet::new();
    for (component, list) in desired.state.members() {
        let restored = components.contains(component);
        let component = component.clone();
        if restored && let Some(node) = list.members.keys().find(|node| !is_master(node)) {
            return Err(RestoreRefusal::UndeclaredMember { component, node: node.clone() });
        }

        let lost_here: Vec<_> = members_without_machine(list, observed).cloned().collect();
        let remaining = list.members.len() - lost_here.len();
        let total = list.members.len();
        if remaining == 0 || (!restored && remaining <= total / 2) {
            return Err(RestoreRefusal::NoQuorum { component, remaining, total });
        }
        lost.extend(lost_here);
    }
    Ok(lost)
}

/// The pending restores that cannot finish, because at least half of the members have since lost their
/// machines.
pub fn abandoned_restores(desired: &Desired, observed: &Observed) -> BTreeSet<ComponentName> {
    let has_lost_half =
        |list: &MemberList| members_without_machine(list, observed).count() * 2 >= list.members.len();
    let is_abandoned = |name: &&ComponentName| {
        observed.unobserved.is_empty() && member_list(desired, name).is_some_and(has_lost_half)
    };
    desired.state.restores().keys().filter(is_abandoned).cloned().collect()
}

/// The members, declared or not, whose machine was deleted or has a different address.
fn members_without_machine<'a>(
    member_list: &'a MemberList,
    observed: &'a Observed,
) -> impl Iterator<Item = &'a NodeName> {
    let is_gone = move |(node, member): &(&NodeName, &Member)| {
        let path = observed.machine_path(node);
        let address = path.and_then(|path| observed.machine(path)?.address);
        path.is_none() || address.is_some_and(|address| address != member.address)
    };
    member_list.members.iter().filter(is_gone).map(|(node, _)| node)
}
