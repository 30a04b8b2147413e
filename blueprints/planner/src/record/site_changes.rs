//! Pins the sites of a blueprint, and finds those that it no longer declares.

use std::collections::BTreeSet;

use castrum_config::blueprint::Blueprint;
use castrum_model::names::{NodeName, SiteName};
use castrum_model::resource::ListedHost;

use super::sites::LockedSite;
use super::{ClusterRecord, Pins, StateChange, undeclared_hosts};

impl Pins {
    /// The listed host of `node`, as it was last applied.
    pub fn host(&self, node: &NodeName) -> Option<&ListedHost> {
        self.sites.values().find_map(|site| site.hosts.get(node))
    }

    /// The pinned sites that the blueprint no longer declares.
    pub fn former_sites(&self, blueprint: &Blueprint) -> impl Iterator<Item = (&SiteName, &LockedSite)> {
        self.sites.iter().filter(|(name, _)| !blueprint.sites.contains_key(*name))
    }
}

impl ClusterRecord {
    /// The names of the pinned sites and listed hosts that are no longer declared, or are declared
    /// differently.
    pub fn former(&self, blueprint: &Blueprint) -> BTreeSet<String> {
        let is_former = |(name, site): &(&SiteName, &LockedSite)| {
            blueprint.sites.get(*name).is_none_or(|declared| !site.matches(declared))
        };
        let sites = self.pins.sites.iter().filter(is_former).map(|(name, _)| name.to_string());
        let machines =
            self.pins.sites.keys().flat_map(|site| undeclared_hosts(blueprint, &self.pins.sites, site));
        let unpinned = self.state.applied_machines().values().map(|config| &config.site);
        let unpinned = unpinned.filter(|site| !blueprint.sites.contains_key(*site)).map(ToString::to_string);
        sites.chain(machines.map(|(path, _)| path.name)).chain(unpinned).collect()
    }

    /// Forgets one entry of [`ClusterRecord::former`], even if resources remain there.
    pub fn forget_former(&mut self, blueprint: &Blueprint, name: &str) {
        let sites = &self.pins.sites;
        let hosts = sites.keys().flat_map(|site| undeclared_hosts(blueprint, sites, site).into_keys());
        for path in hosts.filter(|path| path.name == name).collect::<Vec<_>>() {
            if let Some(site) = self.pins.sites.get_mut(&path.site) {
                site.forget_host(name);
            }
        }
        self.pins.sites.remove(name);
        self.pins.images.retain(|key, _| key.site.as_str() != name);
        self.pins.previous_images.retain(|key, _| key.site.as_str() != name);
        let mut machines = self.state.applied_machines().clone();
        machines.retain(|_, config| config.site.as_str() != name);
        self.state.apply(StateChange::SetAppliedMachines(machines));
    }
}
