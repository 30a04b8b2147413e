//! Finds the masters that are lost when a restore begins. The surviving masters restore the backup, and the
//! lost ones are removed from the member lists.
//!
//! A master counts as lost only if its provider no longer lists its machine, so a node that may come back is
//! never removed.

use std::collections::BTreeSet;

use castrum_model::membership::{Member, MemberList};
use castrum_model::names::{ComponentName, NodeName, ResourceKind, Role};

use super::RestoreRefusal;
use crate::desired::{Desired, DesiredNode};
use crate::observed::Observed;

/// Whether all masters are lost, so that the cluster must be bootstrapped again.
pub fn all_masters_lost(desired: &Desired, observed: &Observed) -> Result<bool, RestoreRefusal> {
    if let Some(unobserved) = observed.unobserved.first() {
        return Err(RestoreRefusal::UnobservedSite { site: unobserved.site.clone() });
    }
    Ok(!masters(desired).any(|(_, node)| observed.resources.contains_key(&node.machine)))
}

/// The lost masters, if a restore of `components` can begin without them. The surviving masters restore the
/// backup, and replacements are added afterwards.
pub fn lost_members(
    components: &BTreeSet<ComponentName>,
    desired: &Desired,
    observed: &Observed,
) -> Result<BTreeSet<NodeName>, RestoreRefusal> {
    let mut missing = masters(desired).filter(|(_, node)| !observed.resources.contains_key(&node.machine));
    if let (false, Some((node, _))) = (has_all_member_lists(desired), missing.next()) {
        return Err(RestoreRefusal::NoMemberList { node: node.clone() });
    }
    let mut lost = BTreeSet::new();
    for (component, member_list) in desired.state.members() {
        let restored = components.contains(component);
        let lost_here: BTreeSet<_> = members_without_machine(member_list, observed).cloned().collect();
        if restored && let Some(node) = member_list.members.keys().find(|node| !is_master(desired, node)) {
            return Err(RestoreRefusal::UndeclaredMember {
                component: component.clone(),
                node: node.clone(),
            });
        }
        let (left, all) = (member_list.members.len() - lost_here.len(), member_list.members.len());
        if left == 0 || (!restored && left <= all / 2) {
            return Err(RestoreRefusal::NoQuorum {
                component: component.clone(),
                remaining: left,
                total: all,
            });
        }
        lost.extend(lost_here);
    }
    Ok(lost)
}

/// The pending restores that cannot finish, because at least half of the members have since lost their
/// machines.
pub fn abandoned_restores(desired: &Desired, observed: &Observed) -> BTreeSet<ComponentName> {
    let lost = |component: &&ComponentName| {
        let member_list =
            desired.state.members().get(*component).filter(|member_list| !member_list.members.is_empty());
        member_list.is_some_and(|member_list| {
            members_without_machine(member_list, observed).count() * 2 >= member_list.members.len()
        })
    };
    let all_sites_observed = observed.unobserved.is_empty();
    desired.state.restores().keys().filter(|_| all_sites_observed).filter(lost).cloned().collect()
}

fn masters(desired: &Desired) -> impl Iterator<Item = (&NodeName, &DesiredNode)> {
    desired.nodes.iter().filter(|(_, node)| node.role == Role::Master)
}

/// Whether every clustered component has a recorded member list. Without one, new members cannot be added.
fn has_all_member_lists(desired: &Desired) -> bool {
    let names = desired.renderer.components_with_member_list();
    let has_members =
        |name: &&ComponentName| desired.state.members().get(*name).is_some_and(|c| !c.members.is_empty());
    !names.is_empty() && names.iter().all(has_members)
}

fn is_master(desired: &Desired, node: &NodeName) -> bool {
    desired.nodes.get(node).is_some_and(|node| node.role == Role::Master)
}

/// The members whose machine was deleted or has a different address. A member that is no longer declared may
/// still have its machine.
fn members_without_machine<'a>(
    member_list: &'a MemberList,
    observed: &'a Observed,
) -> impl Iterator<Item = &'a NodeName> {
    let is_gone = move |(node, member): &(&NodeName, &Member)| {
        let mut machines = observed.resources.iter().filter(|(path, _)| path.kind == ResourceKind::Machine);
        let resource = machines.find(|(path, _)| path.name == node.as_str());
        let address = resource.and_then(|(_, resource)| resource.machine.as_ref()?.address);
        resource.is_none() || address.is_some_and(|address| address != member.address)
    };
    member_list.members.iter().filter(is_gone).map(|(node, _)| node)
}
