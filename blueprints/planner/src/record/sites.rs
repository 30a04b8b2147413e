//! Pins the sites in use, as they were last applied. A site that is removed from the blueprint is still
//! observed until it holds no resources of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use castrum_config::blueprint::{Blueprint, Site};
use castrum_model::names::{GroupName, NodeName, SiteName};
use castrum_model::resource::{ExistingMachine, ListedHost};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{ClusterRecord, MovedGroup, Pins, StateChange, undeclared_hosts};

/// A site in use.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LockedSite {
    pub provider: String,
    /// The identity that the provider reported before anything was created, such as an account and a region.
    pub identity: Option<String>,
    /// The provider settings of the site. They never contain credentials.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, Value>,
    /// The bastion, through which the nodes are still reached after the site has left the blueprint.
    pub bastion: Option<ExistingMachine>,
    /// The site's listed hosts by node name, until they are released.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hosts: BTreeMap<NodeName, ListedHost>,
    /// The node address that each SSH host was installed with, unless its entry has a `privateAddress`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub node_addresses: BTreeMap<NodeName, IpAddr>,
    /// The groups that have moved into the site, and those that are moving out of it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub moved_groups: BTreeMap<GroupName, MovedGroup>,
}

impl LockedSite {
    /// Whether a blueprint declares the site as it was applied.
    pub fn matches(&self, site: &Site) -> bool {
        self.provider == site.provider && self.settings == site.settings
    }

    /// The declaration with which a site is still opened after it has left the blueprint.
    pub fn to_site(&self) -> Site {
        Site {
            provider: self.provider.clone(),
            os: None,
            image: None,
            node_ranges: Vec::new(),
            bastion: self.bastion.clone(),
            settings: self.settings.clone(),
        }
    }

    /// Forgets the host of a node, and returns whether it was pinned.
    pub(crate) fn forget_host(&mut self, node: &str) -> bool {
        self.node_addresses.remove(node);
        self.hosts.remove(node).is_some()
    }
}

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
