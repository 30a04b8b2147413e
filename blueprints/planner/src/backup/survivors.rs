//! Decides whether a quorum store may be rebuilt from the members that are left.

use std::collections::BTreeSet;

use castrum_model::names::{ComponentName, NodeName, Timestamp};
use castrum_model::resource::PowerState;
use itertools::Itertools;

use crate::cluster::members::{is_healthy, member_list};
use crate::desired::Desired;
use crate::observed::Observed;

/// The members of a store that has lost its quorum.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct QuorumLoss {
    pub survivors: BTreeSet<NodeName>,
    pub lost: BTreeSet<NodeName>,
    /// The lost members whose machines may still run, but do not answer.
    pub unreachable: BTreeSet<NodeName>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryRefusal {
    #[error("it has quorum: its member on {node} is healthy")]
    HasQuorum { node: NodeName },
    #[error("none of its members is reachable at its recorded address")]
    NoSurvivor,
    #[error("{} may still be running: the provider reports neither a deletion nor a power-off", .nodes.iter().join(", "))]
    Unconfirmed { nodes: BTreeSet<NodeName> },
    #[error("{node} is confirmed as lost, but is not an unreachable member")]
    NotLost { node: NodeName },
}

/// A member is lost if its provider reports the machine as deleted or off, or if it is unreachable and `confirmed` names it.
/// So is a failed member whose address has changed, because a restore uses the recorded addresses.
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
        let path = observed.machine_paths().find(|path| path.name == node.as_str());
        let machine = path.and_then(|path| observed.machine(path));
        let has_moved =
            machine.and_then(|machine| machine.address).is_some_and(|address| address != member.address);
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
        } else if heartbeat.is_some() && has_moved {
            loss.lost.insert(node.clone());
        } else if heartbeat.is_some() {
            loss.survivors.insert(node.clone());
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
