//! What is left of the masters when a restore begins: who is there lays it down, and whoever is lost is a member no more.
//!
//! A machine that its place does not show is lost, and nothing else is: no node that may come back is left out.

use std::collections::BTreeSet;

use castrum_model::membership::{Charter, Seat};
use castrum_model::names::{ComponentName, NodeName, ResourceKind, Role};

use super::RestoreRefusal;
use crate::desired::{Desired, DesiredNode};
use crate::observed::Observed;

/// Whether all masters are lost, so that the platform is to be founded anew.
pub fn all_are_lost(desired: &Desired, observed: &Observed) -> Result<bool, RestoreRefusal> {
    if let Some(blind) = observed.blind.first() {
        return Err(RestoreRefusal::Blind { site: blind.site.clone() });
    }
    Ok(!masters(desired).any(|(_, node)| observed.resources.contains_key(&node.machine)))
}

/// The masters that are lost, where a restore of `components` may begin without them: it is laid down by those that are there, and
/// others are let in afterwards.
pub fn lost_members(
    components: &BTreeSet<ComponentName>,
    desired: &Desired,
    observed: &Observed,
) -> Result<BTreeSet<NodeName>, RestoreRefusal> {
    let mut missing = masters(desired).filter(|(_, node)| !observed.resources.contains_key(&node.machine));
    if let (false, Some((node, _))) = (are_written_down(desired), missing.next()) {
        return Err(RestoreRefusal::Unwritten { node: node.clone() });
    }
    let mut lost = BTreeSet::new();
    for (component, charter) in desired.state.members() {
        let restored = components.contains(component);
        let gone: BTreeSet<_> = gone(charter, observed).cloned().collect();
        if restored && let Some(node) = charter.seats.keys().find(|node| !is_master(desired, node)) {
            return Err(RestoreRefusal::Leaving { component: component.clone(), node: node.clone() });
        }
        let (left, all) = (charter.seats.len() - gone.len(), charter.seats.len());
        if left == 0 || (!restored && left <= all / 2) {
            return Err(RestoreRefusal::TooFew { component: component.clone(), there: left, all });
        }
        lost.extend(gone);
    }
    Ok(lost)
}

/// The restores that have begun and cannot go on: most of those that were to lay them down have lost their machine since.
pub fn given_up(desired: &Desired, observed: &Observed) -> BTreeSet<ComponentName> {
    let lost = |component: &&ComponentName| {
        let charter = desired.state.members().get(*component).filter(|charter| !charter.seats.is_empty());
        charter.is_some_and(|charter| gone(charter, observed).count() * 2 >= charter.seats.len())
    };
    let seen = observed.blind.is_empty();
    desired.state.restores().keys().filter(|_| seen).filter(lost).cloned().collect()
}

fn masters(desired: &Desired) -> impl Iterator<Item = (&NodeName, &DesiredNode)> {
    desired.nodes.iter().filter(|(_, node)| node.role == Role::Master)
}

/// Whether it is written down who the members are of all that has some: nobody could let others in else.
fn are_written_down(desired: &Desired) -> bool {
    let names = desired.renderer.chartered();
    let seated =
        |name: &&ComponentName| desired.state.members().get(*name).is_some_and(|c| !c.seats.is_empty());
    !names.is_empty() && names.iter().all(seated)
}

fn is_master(desired: &Desired, node: &NodeName) -> bool {
    desired.nodes.get(node).is_some_and(|node| node.role == Role::Master)
}

/// The members whose machine is gone, or has become another one. Who is declared no more may have its machine still.
fn gone<'a>(charter: &'a Charter, observed: &'a Observed) -> impl Iterator<Item = &'a NodeName> {
    let is_gone = move |(node, seat): &(&NodeName, &Seat)| {
        let mut machines = observed.resources.iter().filter(|(path, _)| path.kind == ResourceKind::Machine);
        let seen = machines.find(|(path, _)| path.name == node.as_str());
        let address = seen.and_then(|(_, seen)| seen.machine.as_ref()?.address);
        seen.is_none() || address.is_some_and(|address| address != seat.address)
    };
    charter.seats.iter().filter(is_gone).map(|(node, _)| node)
}
