//! Where the cluster is: the sites in use, as they were applied last. What the blueprint declares no more is looked at until nothing
//! of the cluster is there.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::blueprint::{Blueprint, Site};
use castrum_model::names::{NodeName, SiteName};
use castrum_model::resource::ExistingMachine;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Lock, Pins, StateChange, former_machines};

/// A site in use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LockedSite {
    /// The provider's name.
    pub provider: String,
    /// The identity that the provider reported before anything was created, such as an account and a region.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<String>,
    /// What the provider was told about the site. Credentials are no settings.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, Value>,
    /// The machines that were lent to it, until they are released, by the node that each of them is.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hosts: BTreeMap<NodeName, ExistingMachine>,
}

impl LockedSite {
    /// Whether a blueprint declares the site as it was applied.
    pub fn is_as(&self, site: &Site) -> bool {
        self.provider == site.provider && self.settings == site.settings
    }
}

impl Pins {
    /// The sites in use that the blueprint declares no more.
    pub fn former_sites(&self, blueprint: &Blueprint) -> impl Iterator<Item = (&SiteName, &LockedSite)> {
        self.sites.iter().filter(|(name, _)| !blueprint.sites.contains_key(*name))
    }
}

impl Lock {
    /// What is pinned and declared no more, or not as it was applied: sites, and nodes whose machines were lent.
    pub fn former(&self, blueprint: &Blueprint) -> BTreeSet<String> {
        let is_former = |(name, site): &(&SiteName, &LockedSite)| {
            blueprint.sites.get(*name).is_none_or(|declared| !site.is_as(declared))
        };
        let sites = self.pins.sites.iter().filter(is_former).map(|(name, _)| name.to_string());
        let machines =
            self.pins.sites.keys().flat_map(|site| former_machines(blueprint, &self.pins.sites, site));
        let unpinned = self.state.applied_machines().values().map(|made| &made.site);
        let unpinned = unpinned.filter(|site| !blueprint.sites.contains_key(*site)).map(ToString::to_string);
        sites.chain(machines.map(|(path, _)| path.name)).chain(unpinned).collect()
    }

    /// Forgets one of [`Lock::former`], whatever may be there.
    pub fn forget_former(&mut self, blueprint: &Blueprint, name: &str) {
        let sites: Vec<SiteName> = self.pins.sites.keys().cloned().collect();
        for site in sites {
            let mut former = former_machines(blueprint, &self.pins.sites, &site).into_keys();
            let is_former = former.any(|path| path.name == name);
            if let Some(pinned) = self.pins.sites.get_mut(&site).filter(|_| is_former) {
                pinned.hosts.remove(name);
            }
        }
        self.pins.sites.remove(name);
        self.pins.images.remove(name);
        self.pins.previous_images.remove(name);
        let mut machines = self.state.applied_machines().clone();
        machines.retain(|_, made| made.site.as_str() != name);
        self.state.apply(StateChange::SetAppliedMachines(machines));
    }
}
