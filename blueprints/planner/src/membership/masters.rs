//! Checks that the declared masters can be reached from the pinned ones.
//!
//! A master that is not added as a member would bootstrap a second, empty quorum store, and the health checks of both would
//! pass. So the names are compared before anything is planned.

use std::collections::BTreeSet;

use castrum_model::names::{NodeName, ResourceKind, Role};
use castrum_model::resource::ResourceSpec;

use crate::cluster::members;
use crate::desired::{Desired, DesiredNode};
use crate::observed::Observed;

/// The blueprint declares other masters than those that the cluster has, and they cannot be changed so.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OtherMasters {
    /// It is not written down who the members are.
    #[error("the cluster has the masters {}, and the blueprint declares {}", listed(.pinned), listed(.declared))]
    Fixed {
        /// Those that it has.
        pinned: BTreeSet<NodeName>,
        /// Those that are declared.
        declared: BTreeSet<NodeName>,
    },
    /// A machine that was lent is declared under another name than that of the member that it carries.
    #[error(
        "the machine of the master {node} carries the master {member}, which is a member under that name"
    )]
    OtherName {
        /// The declared master.
        node: NodeName,
        /// The member.
        member: NodeName,
    },
    /// The majority of members is gone.
    #[error(
        "the machines of {there} of {all} masters are there, which is no majority, and nothing can be changed without one"
    )]
    NoMajority {
        /// How many are there.
        there: usize,
        /// How many there are.
        all: usize,
    },
    /// The machine of a master is to be replaced, and nobody is there to let the next one in.
    #[error(
        "the machine of the master {node} is to be replaced, and no other master is a member that could let the next one in"
    )]
    Alone {
        /// The master.
        node: NodeName,
    },
}

impl OtherMasters {
    /// What can be done about it.
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Fixed { .. } => {
                "declare those that there are, and apply that first: others can be declared once it is done"
            }
            Self::OtherName { .. } => {
                "declare it under the name that it has; a master of another name takes another machine. If only the address of \
                 its machine is another one, `castrum forget` the name that it has first: it keeps that then"
            }
            Self::Alone { .. } => {
                "leave it the machine that it has; or declare further masters, and apply that first; or \
                 `castrum backup`, and `castrum restore` onto new ones"
            }
            Self::NoMajority { .. } => {
                "bring machines back at their place; if they are gone for good, `castrum restore` begins with what a backup holds"
            }
        }
    }
}

fn listed(names: &BTreeSet<NodeName>) -> String {
    names.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ")
}

/// The masters to pin: those that are declared. An error if the cluster has others, of which some machine is there, or may be
/// there where nobody can look, and those that it has cannot become those that are declared.
pub fn masters_to_pin(
    pinned: &BTreeSet<NodeName>,
    desired: &Desired,
    observed: &Observed,
) -> Result<BTreeSet<NodeName>, OtherMasters> {
    let masters = desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
    let declared: BTreeSet<NodeName> = masters.map(|(name, _)| name.clone()).collect();
    let desired = &*desired.as_seen(observed);
    if let Some(node) = alone(desired, observed) {
        return Err(OtherMasters::Alone { node });
    }
    if pinned.is_empty() || *pinned == declared {
        return Ok(declared);
    }
    let is_pinned = |name: &str| name.parse().is_ok_and(|name: NodeName| pinned.contains(&name));
    let mut machines = observed.resources.keys().filter(|path| path.kind == ResourceKind::Machine);
    if observed.blind.is_empty() && !machines.any(|path| is_pinned(&path.name)) {
        return Ok(declared);
    }
    if !members::are_pinned(desired) {
        return Err(OtherMasters::Fixed { pinned: pinned.clone(), declared });
    }
    let (there, all) = members::seats_there(desired, observed);
    if there <= all / 2 {
        return Err(OtherMasters::NoMajority { there, all });
    }
    match declared.iter().find_map(|node| Some((node, member_on(desired, observed, node)?))) {
        Some((node, member)) => Err(OtherMasters::OtherName { node: node.clone(), member }),
        None => Ok(declared),
    }
}

/// The member of another name on the machine that a master is declared with, where machines are lent.
fn member_on(desired: &Desired, observed: &Observed, node: &NodeName) -> Option<NodeName> {
    let ResourceSpec::Machine(spec) = desired.resources.get(&desired.nodes[node].machine)? else {
        return None;
    };
    let lent = spec.existing.as_ref()?;
    let carried = observed.resources.values().filter(|seen| seen.id == lent.address);
    let mut names = carried.filter_map(|seen| seen.path.name.parse::<NodeName>().ok());
    names.find(|name| name != node && members::seat_of(desired, name).is_some())
}

/// A master whose machine is to be replaced while no other is a member, or where there are no members that can be changed. Where
/// the members are only to be written down yet, it is not known.
fn alone(desired: &Desired, observed: &Observed) -> Option<NodeName> {
    if !members::are_pinned(desired) && !desired.renderer.chartered().is_empty() {
        return None;
    }
    let replaced = |(name, node): &(&NodeName, &DesiredNode)| {
        let there = desired.is_replaced(&node.machine) && observed.resources.contains_key(&node.machine);
        node.role == Role::Master && there && members::others(desired, name) == 0
    };
    desired.nodes.iter().find(replaced).map(|(name, _)| name.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn others_are_said_by_name() {
        let names = |names: &[&str]| names.iter().map(|name| name.parse().expect("a name")).collect();
        let other = OtherMasters::Fixed { pinned: names(&["a-1"]), declared: names(&["a-1", "a-2"]) };
        let said = "the cluster has the masters a-1, and the blueprint declares a-1, a-2";
        assert_eq!(other.to_string(), said);
    }
}
