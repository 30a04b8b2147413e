//! The firewalls that a cluster needs while groups move between sites: each must admit the old nodes and the new ones.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::blueprint::{Blueprint, CommonSettings, Group, Site};
use castrum_config::stack::Stack;
use castrum_model::names::{GroupName, ResourceKind, ResourcePath, SiteName};
use castrum_model::network::Ipv4Net;
use castrum_model::resource::{Capabilities, ResourceSpec};

use super::ResolveError;
use super::infrastructure::Infrastructure;
use crate::observed::Observed;
use crate::record::network::ipv4;
use crate::record::{LockedSite, Pins};

/// The moves between sites that have not ended.
#[derive(Debug, Default)]
pub struct SiteMoves {
    /// Each moving group, with the site that it leaves.
    pub departures: Vec<(SiteName, GroupName)>,
    firewalls: BTreeMap<ResourcePath, ResourceSpec>,
    /// The declared sites that will have no nodes.
    emptied: BTreeSet<SiteName>,
}

impl SiteMoves {
    pub(super) fn new(
        blueprint: &Blueprint,
        stack: &Stack,
        pins: &Pins,
        capabilities: &BTreeMap<SiteName, Capabilities>,
    ) -> Result<Self, ResolveError> {
        let departures: Vec<_> =
            pins.departing_groups(blueprint).map(|(site, group, _)| (site.clone(), group.clone())).collect();
        if departures.is_empty() {
            return Ok(Self::default());
        }

        let both = with_departing_groups(blueprint, pins);
        let mut firewalls = BTreeMap::new();
        for (site, provider) in capabilities.iter().filter(|(site, _)| both.sites.contains_key(*site)) {
            let infrastructure = Infrastructure { blueprint: &both, stack, site, capabilities: provider };
            infrastructure.check_node_ranges()?;
            let resources = infrastructure.resources().into_iter();
            firewalls.extend(resources.filter(|(path, _)| path.kind == ResourceKind::Firewall));
        }
        let emptied = blueprint.sites.keys().filter(|site| blueprint.populated_groups(site).next().is_none());
        Ok(Self { departures, firewalls, emptied: emptied.cloned().collect() })
    }

    /// Whether a moving group still has a machine in its old site, or may have one.
    pub(super) fn is_in_progress(&self, observed: &Observed) -> bool {
        self.departures.iter().any(|(site, group)| {
            observed.is_unobserved(site) || observed.machines_of_group(site, group).next().is_some()
        })
    }

    /// Changes the declared `resources` to those that the cluster needs during the moves.
    pub(super) fn adjust(&self, resources: &mut BTreeMap<ResourcePath, ResourceSpec>, observed: &Observed) {
        let has_machines = |site: &SiteName| observed.machine_paths().any(|path| path.site == *site);
        for (path, spec) in &self.firewalls {
            if resources.contains_key(path) || has_machines(&path.site) {
                resources.insert(path.clone(), spec.clone());
            }
        }

        // A network without nodes has no NAT. As an undeclared resource, it stays unchanged until its last machine is gone.
        resources.retain(|path, _| {
            path.kind != ResourceKind::Network
                || !self.emptied.contains(&path.site)
                || !has_machines(&path.site)
        });
    }
}

/// The blueprint, with a second copy of each moving group in the site that it leaves.
fn with_departing_groups(blueprint: &Blueprint, pins: &Pins) -> Blueprint {
    let mut both = blueprint.clone();
    // A blueprint with a single site has no derived ranges.
    for site in both.sites.values_mut().filter(|site| site.node_ranges.is_empty()) {
        site.node_ranges = site.common_settings().cidr.iter().map(ToString::to_string).collect();
    }
    let mut unused_names = (1..u32::MAX)
        .filter_map(|number| format!("departing{number}").parse::<GroupName>().ok())
        .filter(|name| !blueprint.groups.contains_key(name));

    for (site, name, role) in pins.departing_groups(blueprint) {
        let pinned = &pins.sites[site];
        let declared = both.sites.entry(site.clone()).or_insert_with(|| pinned.to_site());
        add_known_ranges(declared, pinned);

        let Some(model) = blueprint.groups.get(name).or_else(|| blueprint.groups.values().next()) else {
            continue;
        };
        let open_ports = if model.role == role { model.open_ports.clone() } else { Vec::new() };
        let group = Group { site: site.clone(), role, count: 1, open_ports, ..model.clone() };
        both.groups.extend(unused_names.next().map(|name| (name, group)));
    }
    both
}

/// Adds the site's `cidr` and the addresses of its SSH hosts, which the blueprint may no longer list.
fn add_known_ranges(site: &mut Site, pinned: &LockedSite) {
    let hosts = pinned.hosts.iter().filter_map(|(node, host)| {
        let host = host.ssh()?;
        let recorded = pinned.node_addresses.get(node).copied();
        let address = recorded.or(host.private_address).or_else(|| host.address.parse().ok())?;
        ipv4(address).map(Ipv4Net::from)
    });
    let listed = site.node_ranges.iter().filter_map(|range| range.parse().ok());
    let ranges: Vec<_> = hosts.chain(listed).chain(CommonSettings::read(&pinned.settings).cidr).collect();
    site.node_ranges = Ipv4Net::aggregate(&ranges).iter().map(ToString::to_string).collect();
}
