//! How members are: well, not well, or dead, which is for good.

use std::collections::BTreeSet;

use castrum_model::names::{ComponentName, NodeName, ResourceKind, ResourcePath};
use castrum_model::resource::MachineSeen;
use castrum_model::status::Phase;

use super::{Seat, seat_of};
use crate::desired::Desired;
use crate::observed::{Heard, Observed};
use crate::plan::draft::Draft;
use crate::plan::nodes::Standings;

/// How a member is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Health {
    /// It is heard, and healthy.
    Well,
    /// It is not, and may be again.
    Unwell(String),
    /// Its machine is gone, or has become another one.
    Dead,
}

/// How the member `node` of `component` is.
pub(super) fn of(
    (draft, standings): (&Draft<'_>, &Standings<'_>),
    (component, node, seat): (&ComponentName, &NodeName, &Seat),
) -> Health {
    let heard = heard(draft, standings, node);
    let healthy = is_healthy(heard, component);
    match machine(draft.desired, draft.observed, node) {
        // A place may for a while not show what is there.
        None if heard.is_some() || is_hidden(draft.observed) => {
            Health::Unwell(format!("the machine of {node} is not seen"))
        }
        None => Health::Dead,
        Some(machine) if machine.address.is_some_and(|address| address != seat.address) && healthy => {
            Health::Unwell(format!("the machine of {node} has another address than {}", seat.address))
        }
        Some(machine) if machine.address.is_some_and(|address| address != seat.address) => Health::Dead,
        Some(_) if heard.is_none() => Health::Unwell(format!("{node} is not heard")),
        Some(_) if !healthy => Health::Unwell(format!("{component} is not healthy on {node}")),
        Some(_) => Health::Well,
    }
}

pub(super) fn is_healthy(heard: Option<&Heard>, component: &ComponentName) -> bool {
    let status = heard.and_then(|heard| heard.status.components.get(component));
    status.is_some_and(|status| status.phase == Phase::Healthy)
}

/// The last word of a node, declared or not, if it is recent.
pub(super) fn heard<'a>(draft: &Draft<'a>, standings: &Standings<'a>, node: &NodeName) -> Option<&'a Heard> {
    if let Some(standing) = standings.get(node) {
        return standing.heard;
    }
    let silence = u64::from(draft.desired.limits.silence_seconds) * 1000;
    let heard = draft.observed.nodes.get(node)?.heard.as_ref()?;
    Some(heard).filter(|heard| draft.now.since(heard.at) < silence)
}

fn machine<'a>(desired: &Desired, observed: &'a Observed, node: &NodeName) -> Option<&'a MachineSeen> {
    let path = path_of(desired, observed, node)?;
    observed.resources.get(&path)?.machine.as_ref()
}

fn path_of(desired: &Desired, observed: &Observed, node: &NodeName) -> Option<ResourcePath> {
    let named = |path: &&ResourcePath| path.kind == ResourceKind::Machine && path.name == node.as_str();
    let declared = desired.nodes.get(node).map(|node| node.machine.clone());
    declared.or_else(|| observed.resources.keys().find(named).cloned())
}

/// Whether the machine of a node that is seen nowhere may be there all the same: in whatever site cannot be seen, since nodes move.
fn is_hidden(observed: &Observed) -> bool {
    !observed.blind.is_empty()
}

/// How many members of anything have a machine that may be there, and how many members there are.
pub(in crate::plan) fn seats_there(desired: &Desired, observed: &Observed) -> (usize, usize) {
    let all = seated(desired).len();
    (all - members_missed(desired, observed).len(), all)
}

/// The members of anything whose machine no place shows, though all places were seen.
pub fn members_missed<'a>(desired: &'a Desired, observed: &Observed) -> BTreeSet<&'a NodeName> {
    let missed = |node: &&NodeName| machine(desired, observed, node).is_none() && !is_hidden(observed);
    seated(desired).into_iter().filter(missed).collect()
}

fn seated(desired: &Desired) -> BTreeSet<&NodeName> {
    desired.charters.values().flat_map(|charter| charter.seats.keys()).collect()
}

/// Whether nothing depends any more on a machine, by the name of its node. Who is being let in may be a member already.
pub(in crate::plan) fn may_vanish(desired: &Desired, node: &NodeName) -> bool {
    let mut changes = desired.charters.values().filter_map(|charter| charter.change.as_ref());
    seat_of(desired, node).is_none()
        && !changes.any(|pending| pending.node == *node)
        && !desired.founders.values().any(|founder| founder == node)
}
