//! Assigns node names to the existing hosts that a blueprint lists under `machines`.
//!
//! A host keeps its node name for as long as it is listed, whatever its position in the list. A host that is removed from the
//! list stays in the lock file until it is released.

use std::collections::BTreeMap;

use castrum_config::blueprint::{Blueprint, Group};
use castrum_model::names::{GroupName, NodeName, ResourcePath, SiteName};
use castrum_model::resource::ExistingMachine;

use crate::lock::LockedSite;

/// What is pinned of each site.
type Pinned = BTreeMap<SiteName, LockedSite>;

/// The nodes of a group by their numbers, each with its machine where that exists already.
pub(crate) fn numbered<'a>(
    pinned: &Pinned,
    name: &GroupName,
    group: &'a Group,
) -> Vec<(u32, Option<&'a ExistingMachine>)> {
    if group.machines.is_empty() {
        return (1..=group.count).map(|number| (number, None)).collect();
    }
    let lent = pinned.values().flat_map(|site| &site.hosts);
    let lent: Vec<_> = lent.filter_map(|(node, machine)| Some((number_in(name, node)?, machine))).collect();
    let mut free = (1..).filter(|number| lent.iter().all(|(taken, _)| taken != number));
    let number = |machine: &ExistingMachine| kept(&lent, &group.machines, machine).or_else(|| free.next());
    let numbers: Vec<Option<u32>> = group.machines.iter().map(number).collect();
    numbers.into_iter().zip(&group.machines).filter_map(|(n, machine)| Some((n?, Some(machine)))).collect()
}

/// The number that a machine has already: it is reached as before, or has the same private address.
fn kept(
    lent: &[(u32, &ExistingMachine)],
    listed: &[ExistingMachine],
    machine: &ExistingMachine,
) -> Option<u32> {
    let is_listed = |known: &ExistingMachine| listed.iter().any(|other| other.door() == known.door());
    let reached = lent.iter().find(|(_, known)| known.door() == machine.door());
    let same = |known: &ExistingMachine| {
        known.private_address.is_some() && known.private_address == machine.private_address
    };
    let moved = || lent.iter().find(|(_, known)| same(known) && !is_listed(known));
    reached.or_else(moved).map(|(number, _)| *number)
}

fn number_in(group: &GroupName, node: &NodeName) -> Option<u32> {
    let (of, number) = node.as_str().rsplit_once('-')?;
    number.parse().ok().filter(|_| of == group.as_str())
}

/// The highest number of a node of the group whose machine was lent: these keep their numbers when others go.
pub(crate) fn last_number(pinned: &Pinned, group: &GroupName) -> u32 {
    let lent = pinned.values().flat_map(|site| site.hosts.keys());
    lent.filter_map(|node| number_in(group, node)).max().unwrap_or(0)
}

/// The nodes that a blueprint declares.
pub fn declared_nodes(blueprint: &Blueprint, pinned: &Pinned) -> Vec<NodeName> {
    let groups = blueprint.groups.iter();
    let numbers = groups.flat_map(|(name, group)| {
        numbered(pinned, name, group).into_iter().map(move |(number, _)| NodeName::of(name, number))
    });
    numbers.collect()
}

/// The machines that exist already and are declared in a site, by the path of their resource.
pub fn existing_machines(
    blueprint: &Blueprint,
    pinned: &Pinned,
    site: &SiteName,
) -> BTreeMap<ResourcePath, ExistingMachine> {
    let groups = blueprint.groups.iter().filter(|(_, group)| group.site == *site);
    let machines = groups.flat_map(|(name, group)| {
        let path = move |number| ResourcePath::machine(site, &NodeName::of(name, number));
        let numbered = numbered(pinned, name, group).into_iter();
        numbered.filter_map(move |(number, machine)| Some((path(number), machine?.clone())))
    });
    machines.collect()
}

/// The machines that were lent to a site, are declared no more, and may not be released yet.
pub fn former_machines(
    blueprint: &Blueprint,
    pinned: &Pinned,
    site: &SiteName,
) -> BTreeMap<ResourcePath, ExistingMachine> {
    let declared = existing_machines(blueprint, pinned, site);
    let lent = pinned.get(site).into_iter().flat_map(|pinned| &pinned.hosts);
    let lent = lent.map(|(node, machine)| (ResourcePath::machine(site, node), machine.clone()));
    lent.filter(|(path, _)| !declared.contains_key(path)).collect()
}
