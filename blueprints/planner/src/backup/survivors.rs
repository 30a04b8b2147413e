//! Decides whether a quorum store may be rebuilt from the members that are left.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use castrum_model::names::{ComponentName, NodeName, Timestamp};
use castrum_model::resource::PowerState;
use itertools::Itertools;

use crate::cluster::members::{is_healthy, member_list};
use crate::desired::Desired;
use crate::observed::Observed;
use crate::record::{ClusterState, StateChange};

/// The members of a store that has lost its quorum.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct QuorumLoss {
    pub survivors: BTreeSet<NodeName>,
    pub lost: BTreeSet<NodeName>,
    /// The lost members whose machines may still run, but do not answer.
    pub unreachable: BTreeSet<NodeName>,
    /// The new address of each survivor that no longer has its recorded one.
    pub moved: BTreeMap<NodeName, IpAddr>,
}

impl QuorumLoss {
    /// Whether so many members have new addresses that the others cannot form a majority.
    pub fn is_due_to_new_addresses(&self) -> bool {
        2 * self.moved.len() >= self.survivors.len() + self.lost.len()
    }

    /// Records the new addresses, if any. A restore must follow, because the store itself knows only the old ones.
    pub fn address_change(&self, component: &ComponentName, state: &ClusterState) -> Option<StateChange> {
        if self.moved.is_empty() {
            return None;
        }

        let mut list = state.members().get(component)?.rebootstrapped();
        for (node, address) in &self.moved {
            list.members.get_mut(node)?.address = *address;
        }
        Some(StateChange::SetMembers { component: component.clone(), members: list })
    }
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryRefusal {
    #[error("it has quorum: its member on {node} is healthy")]
    HasQuorum { node: NodeName },
    #[error("none of its members is reachable")]
    NoSurvivor,
    #[error("{} may still be running: the provider reports neither a deletion nor a power-off", .nodes.iter().join(", "))]
    Unconfirmed { nodes: BTreeSet<NodeName> },
    #[error("{node} is confirmed as lost, but is not an unreachable member")]
    NotLost { node: NodeName },
}

/// A member is lost if its provider reports the machine as deleted or off, or if it is unreachable and `confirmed` names it.
pub fn quorum_loss(
    component: &ComponentName,
    confirmed: &BTreeSet<NodeName>,
    desired: &Desired,
    observed: &Observed,
    now: Timestamp,
) -> Result<QuorumLoss, RecoveryRefusal> {
    let mut loss = QuorumLoss::default();
    let mut unconfirmed = BTreeSet::new();
    for (node, member) in member_list(desired, component).into_iter().flat_map(|list| &list.members) {
        let heartbeat = observed.recent_heartbeat(node, &desired.limits, now);
        let machine = observed.machine_path(node).and_then(|path| observed.machine(path));
        let new_address =
            machine.and_then(|machine| machine.address).filter(|address| *address != member.address);
        let is_down = match machine {
            Some(machine) => machine.power == PowerState::Off,
            None => observed.unobserved.is_empty(),
        };

        if is_down {
            loss.lost.insert(node.clone());
        } else if heartbeat.is_none() && confirmed.contains(node) {
            loss.unreachable.insert(node.clone());
            loss.lost.insert(node.clone());
        } else if is_healthy(heartbeat, component) {
            return Err(RecoveryRefusal::HasQuorum { node: node.clone() });
        } else if heartbeat.is_some() {
            loss.survivors.insert(node.clone());
            loss.moved.extend(new_address.map(|address| (node.clone(), address)));
        } else {
            unconfirmed.insert(node.clone());
        }
    }

    if loss.survivors.is_empty() {
        return Err(RecoveryRefusal::NoSurvivor);
    }
    if let Some(node) = confirmed.difference(&loss.lost).next() {
        return Err(RecoveryRefusal::NotLost { node: node.clone() });
    }
    if unconfirmed.is_empty() { Ok(loss) } else { Err(RecoveryRefusal::Unconfirmed { nodes: unconfirmed }) }
}
