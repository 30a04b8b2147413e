//! Assigns node names to the SSH hosts and inventory hosts that a blueprint lists under `machines`.
//!
//! A host keeps its node name for as long as it is listed, whatever its position in the list. A host that is removed from the
//! list stays in the lock file until it is released.

use std::collections::BTreeMap;

use castrum_config::blueprint::{Blueprint, Group};
use castrum_model::names::{GroupName, NodeName, ResourcePath, SiteName};
use castrum_model::resource::{ExistingMachine, InventoryHost, ListedHost};

use super::ClusterRecord;
use super::moves::{highest_ordinal_elsewhere, ordinal_offset};
use super::sites::PinnedSites;

/// The ordinals of a group's nodes (2 for `agents-2`), each with its listed host if it has one.
pub(crate) fn node_ordinals<'a>(
    pinned: &PinnedSites,
    name: &GroupName,
    group: &'a Group,
) -> Vec<(u32, Option<&'a ListedHost>)> {
    if group.machines.is_empty() {
        let offset = ordinal_offset(pinned, &group.site, name);
        return (1..=group.count).map(|number| (offset + number, None)).collect();
    }
    let hosts = pinned.values().flat_map(|site| &site.hosts);
    let hosts: Vec<_> =
        hosts.filter_map(|(node, machine)| Some((ordinal_in(name, node)?, machine))).collect();
    let first = highest_ordinal_elsewhere(pinned, &group.site, name) + 1;
    let mut free = (first..).filter(|number| hosts.iter().all(|(taken, _)| taken != number));
    let number =
        |machine: &ListedHost| pinned_ordinal(&hosts, &group.machines, machine).or_else(|| free.next());
    let numbers: Vec<Option<u32>> = group.machines.iter().map(number).collect();
    numbers.into_iter().zip(&group.machines).filter_map(|(n, machine)| Some((n?, Some(machine)))).collect()
}

/// The ordinal already pinned for a host, matched by its SSH endpoint or inventory name, or else as a renamed host.
fn pinned_ordinal(hosts: &[(u32, &ListedHost)], listed: &[ListedHost], host: &ListedHost) -> Option<u32> {
    let is_listed = |known: &ListedHost| listed.iter().any(|other| other.is_same_host(known));
    let same = hosts.iter().find(|(_, known)| known.is_same_host(host));
    let renamed = || hosts.iter().find(|(_, known)| is_renamed(known, host) && !is_listed(known));
    same.or_else(renamed).map(|(number, _)| *number)
}

/// Whether `host` is `known` under another address or name: the private address or the inventory settings are the same.
fn is_renamed(known: &ListedHost, host: &ListedHost) -> bool {
    match (known, host) {
        (ListedHost::Ssh(known), ListedHost::Ssh(host)) => {
            known.private_address.is_some() && known.private_address == host.private_address
        }
        (ListedHost::Inventory(known), ListedHost::Inventory(host)) => {
            !known.settings.is_empty() && known.settings == host.settings
        }
        _ => false,
    }
}

fn ordinal_in(group: &GroupName, node: &NodeName) -> Option<u32> {
    let (prefix, number) = node.as_str().rsplit_once('-')?;
    if prefix == group.as_str() { number.parse().ok() } else { None }
}

/// The highest ordinal among the group's pinned hosts, or 0. It can exceed the number of hosts.
pub(crate) fn highest_ordinal(pinned: &PinnedSites, group: &GroupName) -> u32 {
    let hosts = pinned.values().flat_map(|site| site.hosts.keys());
    hosts.filter_map(|node| ordinal_in(group, node)).max().unwrap_or(0)
}

/// The nodes that a blueprint declares.
pub fn declared_nodes(blueprint: &Blueprint, record: &ClusterRecord) -> Vec<NodeName> {
    let nodes_of = |(name, group)| {
        if let Some(nodes) = record.scaled_nodes(name, group) {
            return Vec::from_iter(nodes);
        }
        let ordinals = node_ordinals(&record.pins.sites, name, group).into_iter();
        ordinals.map(|(ordinal, _)| NodeName::of(name, ordinal)).collect()
    };
    blueprint.groups.iter().flat_map(nodes_of).collect()
}

/// The hosts that the blueprint declares in a site, by resource path.
pub fn declared_hosts(
    blueprint: &Blueprint,
    pinned: &PinnedSites,
    site: &SiteName,
) -> BTreeMap<ResourcePath, ListedHost> {
    site_machines(blueprint, pinned, site).filter_map(|(path, _, host)| Some((path, host?.clone()))).collect()
}

/// The SSH hosts that the blueprint declares in a site, by resource path.
pub fn existing_machines(
    blueprint: &Blueprint,
    pinned: &PinnedSites,
    site: &SiteName,
) -> BTreeMap<ResourcePath, ExistingMachine> {
    let machines = site_machines(blueprint, pinned, site);
    machines.filter_map(|(path, _, host)| Some((path, host?.ssh()?.clone()))).collect()
}

/// The inventory hosts of a site: the declared ones, and undeclared ones that may still need to be released. A host that
/// moves to another group appears under both node names.
pub fn inventory(
    blueprint: &Blueprint,
    pinned: &PinnedSites,
    site: &SiteName,
) -> BTreeMap<NodeName, InventoryHost> {
    let hosts =
        declared_hosts(blueprint, pinned, site).into_iter().chain(undeclared_hosts(blueprint, pinned, site));
    hosts.filter_map(|(path, host)| Some((path.node()?, host.inventory()?.clone()))).collect()
}

/// The machines that the blueprint declares in a site, each with its group and its listed host if it has one.
pub(crate) fn site_machines<'a>(
    blueprint: &'a Blueprint,
    pinned: &'a PinnedSites,
    site: &'a SiteName,
) -> impl Iterator<Item = (ResourcePath, &'a Group, Option<&'a ListedHost>)> {
    let groups = blueprint.groups.iter().filter(move |(_, group)| group.site == *site);
    groups.flat_map(move |(name, group)| {
        let path = move |number| ResourcePath::machine(site, &NodeName::of(name, number));
        node_ordinals(pinned, name, group).into_iter().map(move |(number, host)| (path(number), group, host))
    })
}

/// The hosts of a site that are no longer declared and may still need to be released.
pub fn undeclared_hosts(
    blueprint: &Blueprint,
    pinned: &PinnedSites,
    site: &SiteName,
) -> BTreeMap<ResourcePath, ListedHost> {
    let declared = declared_hosts(blueprint, pinned, site);
    let hosts = pinned.get(site).into_iter().flat_map(|pinned| &pinned.hosts);
    let hosts = hosts.map(|(node, machine)| (ResourcePath::machine(site, node), machine.clone()));
    hosts.filter(|(path, _)| !declared.contains_key(path)).collect()
}
