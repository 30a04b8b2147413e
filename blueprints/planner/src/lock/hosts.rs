//! Assigns node names to the existing hosts that a blueprint lists under `machines`.
//!
//! A host keeps its node name for as long as it is listed, whatever its position in the list. A host that is removed from the
//! list stays in the lock file until it is released.

use std::collections::BTreeMap;

use castrum_config::blueprint::{Blueprint, Group};
use castrum_model::names::{GroupName, NodeName, ResourcePath, SiteName};
use castrum_model::resource::ExistingMachine;

use crate::lock::LockedSite;

type PinnedSites = BTreeMap<SiteName, LockedSite>;

/// The ordinals of a group's nodes (2 for `agents-2`), each with its existing host if it has one.
pub(crate) fn node_ordinals<'a>(
    pinned: &PinnedSites,
    name: &GroupName,
    group: &'a Group,
) -> Vec<(u32, Option<&'a ExistingMachine>)> {
    if group.machines.is_empty() {
        return (1..=group.count).map(|number| (number, None)).collect();
    }
    let hosts = pinned.values().flat_map(|site| &site.hosts);
    let hosts: Vec<_> =
        hosts.filter_map(|(node, machine)| Some((ordinal_in(name, node)?, machine))).collect();
    let mut free = (1..).filter(|number| hosts.iter().all(|(taken, _)| taken != number));
    let number =
        |machine: &ExistingMachine| pinned_ordinal(&hosts, &group.machines, machine).or_else(|| free.next());
    let numbers: Vec<Option<u32>> = group.machines.iter().map(number).collect();
    numbers.into_iter().zip(&group.machines).filter_map(|(n, machine)| Some((n?, Some(machine)))).collect()
}

/// The ordinal already pinned for a host, matched by its SSH endpoint or else by its private address.
fn pinned_ordinal(
    hosts: &[(u32, &ExistingMachine)],
    listed: &[ExistingMachine],
    machine: &ExistingMachine,
) -> Option<u32> {
    let is_listed = |known: &ExistingMachine| listed.iter().any(|other| other.endpoint() == known.endpoint());
    let by_endpoint = hosts.iter().find(|(_, known)| known.endpoint() == machine.endpoint());
    let has_same_address = |known: &ExistingMachine| {
        known.private_address.is_some() && known.private_address == machine.private_address
    };
    let by_address = || hosts.iter().find(|(_, known)| has_same_address(known) && !is_listed(known));
    by_endpoint.or_else(by_address).map(|(number, _)| *number)
}

fn ordinal_in(group: &GroupName, node: &NodeName) -> Option<u32> {
    let (prefix, number) = node.as_str().rsplit_once('-')?;
    number.parse().ok().filter(|_| prefix == group.as_str())
}

/// The highest ordinal among the group's existing hosts. Hosts keep their ordinals when others are removed.
pub(crate) fn highest_ordinal(pinned: &PinnedSites, group: &GroupName) -> u32 {
    let hosts = pinned.values().flat_map(|site| site.hosts.keys());
    hosts.filter_map(|node| ordinal_in(group, node)).max().unwrap_or(0)
}

/// The nodes that a blueprint declares.
pub fn declared_nodes(blueprint: &Blueprint, pinned: &PinnedSites) -> Vec<NodeName> {
    let groups = blueprint.groups.iter();
    let numbers = groups.flat_map(|(name, group)| {
        node_ordinals(pinned, name, group).into_iter().map(move |(number, _)| NodeName::of(name, number))
    });
    numbers.collect()
}

/// The existing hosts that the blueprint declares in a site, by resource path.
pub fn existing_machines(
    blueprint: &Blueprint,
    pinned: &PinnedSites,
    site: &SiteName,
) -> BTreeMap<ResourcePath, ExistingMachine> {
    site_machines(blueprint, pinned, site).filter_map(|(path, _, host)| Some((path, host?.clone()))).collect()
}

/// The machines that the blueprint declares in a site, each with its group and its existing host if it has one.
pub(crate) fn site_machines<'a>(
    blueprint: &'a Blueprint,
    pinned: &'a PinnedSites,
    site: &'a SiteName,
) -> impl Iterator<Item = (ResourcePath, &'a Group, Option<&'a ExistingMachine>)> {
    let groups = blueprint.groups.iter().filter(move |(_, group)| group.site == *site);
    groups.flat_map(move |(name, group)| {
        let path = move |number| ResourcePath::machine(site, &NodeName::of(name, number));
        node_ordinals(pinned, name, group).into_iter().map(move |(number, host)| (path(number), group, host))
    })
}

/// The existing hosts of a site that are no longer declared and may still need to be released.
pub fn undeclared_hosts(
    blueprint: &Blueprint,
    pinned: &PinnedSites,
    site: &SiteName,
) -> BTreeMap<ResourcePath, ExistingMachine> {
    let declared = existing_machines(blueprint, pinned, site);
    let hosts = pinned.get(site).into_iter().flat_map(|pinned| &pinned.hosts);
    let hosts = hosts.map(|(node, machine)| (ResourcePath::machine(site, node), machine.clone()));
    hosts.filter(|(path, _)| !declared.contains_key(path)).collect()
}
