//! Masters that are declared no more, and stay masters until most of those that are declared can do without them: somebody has to
//! let these in, and to be found by everybody else meanwhile.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{GroupName, NodeName, ResourceKind, ResourcePath, Role};

use super::{Desired, DesiredNode};
use crate::observed::Observed;

/// Those of them that have a vote and a machine. None where whoever is declared has most of the votes, or all that they need.
pub(super) fn staying(desired: &Desired, observed: &Observed) -> Vec<(NodeName, DesiredNode)> {
    let charters = || desired.charters.values().filter(|charter| !charter.seats.is_empty());
    if charters().flat_map(|charter| charter.seats.keys()).all(|name| desired.nodes.contains_key(name)) {
        return Vec::new();
    }
    let machines = observed.resources.keys().filter(|path| path.kind == ResourceKind::Machine);
    let machines: BTreeMap<&str, &ResourcePath> = machines.map(|path| (path.name.as_str(), path)).collect();
    let has_vote = |name: &&NodeName| {
        machines.contains_key(name.as_str())
            && charters().all(|charter| charter.seats.get(*name).is_some_and(|seat| !seat.learning))
    };
    let voters: BTreeSet<&NodeName> =
        charters().flat_map(|charter| charter.seats.keys()).filter(has_vote).collect();
    let masters = || desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
    let able = masters().filter(|(name, _)| voters.contains(name)).count();
    if able * 2 >= voters.len() || able == masters().count() {
        return Vec::new();
    }
    // Where nothing but the name of a group is another one, its labels are those that its nodes have.
    let labels = masters().next().map(|(_, node)| node.labels.clone()).unwrap_or_default();
    let former = voters.into_iter().filter(|name| !desired.nodes.contains_key(*name)).filter_map(|name| {
        let (machine, labels) = (machines[name.as_str()].clone(), labels.clone());
        let (group, role) = (group_of(name)?, Role::Master);
        let next_site = machine.site.clone();
        let node = DesiredNode { role, next_role: role, group, machine, next_site, boot_data: true, labels };
        Some((name.clone(), node))
    });
    former.collect()
}

fn group_of(node: &NodeName) -> Option<GroupName> {
    node.as_str().rsplit_once('-')?.0.parse().ok()
}
