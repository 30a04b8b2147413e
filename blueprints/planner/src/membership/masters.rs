//! Checks that the declared masters can safely replace the ones recorded in the state file.
//!
//! A master that is not added as a member would bootstrap a second, empty quorum store, and the health checks of both would
//! pass. So the names are compared before anything is planned.

use std::collections::BTreeSet;

use castrum_model::names::NodeName;
use itertools::Itertools;

use crate::cluster::members;
use crate::desired::{Desired, DesiredNode};
use crate::observed::Observed;

/// Why the cluster's masters cannot be changed to the ones that the blueprint declares.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MasterChangeError {
    /// The masters differ, and no member list is recorded that could be changed.
    #[error("the cluster has the masters {}, but the blueprint declares {}", listed(.pinned), listed(.declared))]
    NoMemberList { pinned: BTreeSet<NodeName>, declared: BTreeSet<NodeName> },
    /// An existing host is declared under a name other than that of the member running on it.
    #[error("the host declared for master {node} already runs the member {member}, which cannot be renamed")]
    HostRenamed { node: NodeName, member: NodeName },
    /// The majority of members is gone.
    #[error(
        "only {present} of {all} masters have a machine, and membership cannot change without a majority"
    )]
    NoMajority { present: usize, all: usize },
    /// A master must be replaced, but no other member could add its replacement.
    #[error(
        "cannot replace the machine of master {node}: no other master is a member that could add the replacement"
    )]
    OnlyMember { node: NodeName },
}

impl MasterChangeError {
    /// The next step for the operator.
    pub fn hint(&self) -> &'static str {
        match self {
            Self::NoMemberList { .. } => {
                "declare the current masters and apply that first; the masters can be changed afterwards"
            }
            Self::HostRenamed { .. } => {
                "declare the host under its current name; a master with a new name needs a different host"
            }
            Self::OnlyMember { .. } => {
                "keep the current machine; or add more masters and apply that first; or run `castrum \
                 backup create` if the master still works, delete or reinstall its machine, and run `castrum \
                 backup restore --all`"
            }
            Self::NoMajority { .. } => {
                "bring the machines back at their provider; if they are permanently lost, declare the \
                 previous masters, and run `castrum etcd recover` to continue from a survivor, or else \
                 `castrum backup restore`"
            }
        }
    }
}

fn listed(names: &BTreeSet<NodeName>) -> String {
    names.iter().join(", ")
}

/// Returns the declared masters, to be recorded in the state file. Fails if different masters exist, or
/// may exist in an unobserved site, and cannot be changed to the declared ones.
pub fn masters_to_pin(
    pinned: &BTreeSet<NodeName>,
    desired: &Desired,
    observed: &Observed,
) -> Result<BTreeSet<NodeName>, MasterChangeError> {
    let declared: BTreeSet<NodeName> = desired.masters().map(|(name, _)| name.clone()).collect();
    let desired = &*desired.adjusted_to(observed);
    if let Some(node) = irreplaceable_master(desired, observed) {
        return Err(MasterChangeError::OnlyMember { node });
    }

    if pinned.is_empty() || *pinned == declared {
        return Ok(declared);
    }
    let is_pinned = |name: &str| name.parse().is_ok_and(|name: NodeName| pinned.contains(&name));
    if observed.unobserved.is_empty() && !observed.machine_paths().any(|path| is_pinned(&path.name)) {
        return Ok(declared);
    }

    if !members::has_all_member_lists(desired) {
        return Err(MasterChangeError::NoMemberList { pinned: pinned.clone(), declared });
    }
    let (present, all) = members::count_present_members(desired, observed);
    if present <= all / 2 {
        return Err(MasterChangeError::NoMajority { present, all });
    }

    match declared.iter().find_map(|node| Some((node, member_on(desired, observed, node)?))) {
        Some((node, member)) => Err(MasterChangeError::HostRenamed { node: node.clone(), member }),
        None => Ok(declared),
    }
}

/// The member with a different name that runs on the host declared for `node`.
fn member_on(desired: &Desired, observed: &Observed, node: &NodeName) -> Option<NodeName> {
    let on_host = desired.host_users(&desired.nodes[node].machine, observed);
    let mut names = on_host.into_iter().filter_map(|path| path.name.parse::<NodeName>().ok());
    names.find(|name| name != node && members::find_member(desired, name).is_some())
}

/// A master that is marked for replacement although no other member could add its replacement. Returns `None`
/// while the member lists are not recorded yet.
fn irreplaceable_master(desired: &Desired, observed: &Observed) -> Option<NodeName> {
    if !members::has_all_member_lists(desired) && !desired.renderer.components_with_member_list().is_empty() {
        return None;
    }
    let replaced = |(name, node): &(&NodeName, &DesiredNode)| {
        desired.is_replaced(&node.machine)
            && observed.resources.contains_key(&node.machine)
            && members::other_member_count(desired, name) == 0
    };
    desired.masters().find(replaced).map(|(name, _)| name.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_member_list_error_names_the_current_and_the_declared_masters() {
        let names = |names: &[&str]| names.iter().map(|name| name.parse().expect("a name")).collect();
        let error =
            MasterChangeError::NoMemberList { pinned: names(&["a-1"]), declared: names(&["a-1", "a-2"]) };
        let message = "the cluster has the masters a-1, but the blueprint declares a-1, a-2";
        assert_eq!(error.to_string(), message);
    }
}
