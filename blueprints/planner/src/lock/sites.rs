//! Where the cluster is: the sites in use, as they were applied last. What the blueprint declares no more is looked at until nothing
//! of the cluster is there.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::blueprint::{Blueprint, Site};
use castrum_model::names::{NodeName, SiteName};
use castrum_model::resource::ExistingMachine;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Lock;
use crate::desired::{existing_machines, former_machines};
use crate::observed::Observed;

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
    pub lent: BTreeMap<NodeName, ExistingMachine>,
}

impl LockedSite {
    /// Whether a blueprint declares the site as it was applied.
    pub fn is_as(&self, site: &Site) -> bool {
        self.provider == site.provider && self.settings == site.settings
    }
}

impl Lock {
    /// Pins where the cluster is, before anything is made there. Of a site that cannot be seen, what was applied last stays.
    pub fn pin_sites(&mut self, blueprint: &Blueprint, observed: &Observed) {
        for (name, site) in &blueprint.sites {
            let machines = existing_machines(blueprint, &self.sites, name);
            let (provider, settings) = (site.provider.clone(), site.settings.clone());
            let mut next = LockedSite { provider, identity: None, settings, lent: BTreeMap::new() };
            if let Some(known) = self.sites.remove(name) {
                let hidden = observed.blind.iter().any(|blind| blind.site == *name);
                next = if hidden {
                    known
                } else {
                    LockedSite { identity: known.identity, lent: known.lent, ..next }
                };
            }
            let lent = machines.into_iter().filter_map(|(path, lent)| Some((path.name.parse().ok()?, lent)));
            next.lent.extend(lent);
            self.sites.insert(name.clone(), next);
        }
    }

    /// The sites in use that the blueprint declares no more.
    pub fn former_sites(&self, blueprint: &Blueprint) -> impl Iterator<Item = (&SiteName, &LockedSite)> {
        self.sites.iter().filter(|(name, _)| !blueprint.sites.contains_key(*name))
    }

    /// Forgets the sites, and the machines that were lent, that are declared no more and hold nothing of the cluster by what is
    /// seen; but for the sites in `unsure`, which may not show all there is. Whether there were any.
    pub fn forget_left(
        &mut self,
        blueprint: &Blueprint,
        observed: &Observed,
        unsure: &BTreeSet<SiteName>,
    ) -> bool {
        let hidden =
            |name: &SiteName| unsure.contains(name) || observed.blind.iter().any(|blind| blind.site == *name);
        let left: Vec<SiteName> = self.sites.keys().filter(|name| !hidden(name)).cloned().collect();
        let mut forgot = false;
        for name in left {
            let former = former_machines(blueprint, &self.sites, &name);
            for path in former.keys().filter(|path| !observed.resources.contains_key(*path)) {
                let site = self.sites.get_mut(&name);
                forgot |= site.is_some_and(|site| site.lent.remove(path.name.as_str()).is_some());
            }
            let is_used = observed.resources.keys().any(|path| path.site == name);
            if !is_used && !blueprint.sites.contains_key(&name) {
                forgot |= self.sites.remove(&name).is_some();
            }
        }
        forgot
    }

    /// What is pinned and declared no more, or not as it was applied: sites, and nodes whose machines were lent.
    pub fn former(&self, blueprint: &Blueprint) -> BTreeSet<String> {
        let is_former = |(name, site): &(&SiteName, &LockedSite)| {
            blueprint.sites.get(*name).is_none_or(|declared| !site.is_as(declared))
        };
        let sites = self.sites.iter().filter(is_former).map(|(name, _)| name.to_string());
        let machines = self.sites.keys().flat_map(|site| former_machines(blueprint, &self.sites, site));
        let unpinned = self.machines.values().map(|made| &made.site);
        let unpinned = unpinned.filter(|site| !blueprint.sites.contains_key(*site)).map(ToString::to_string);
        sites.chain(machines.map(|(path, _)| path.name)).chain(unpinned).collect()
    }

    /// Forgets one of [`Lock::former`], whatever may be there.
    pub fn forget_former(&mut self, blueprint: &Blueprint, name: &str) {
        let sites: Vec<SiteName> = self.sites.keys().cloned().collect();
        for site in sites {
            let mut former = former_machines(blueprint, &self.sites, &site).into_keys();
            let is_former = former.any(|path| path.name == name);
            if let Some(pinned) = self.sites.get_mut(&site).filter(|_| is_former) {
                pinned.lent.remove(name);
            }
        }
        self.sites.remove(name);
        self.images.remove(name);
        self.previous_images.remove(name);
        self.machines.retain(|_, made| made.site.as_str() != name);
    }
}
