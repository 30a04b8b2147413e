//! Updates the pinned sites from the blueprint and the observed resources, at the start and at the end of a run.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::blueprint::Blueprint;
use castrum_model::names::SiteName;

use crate::lock::{LockedSite, Pins, declared_hosts, undeclared_hosts};
use crate::observed::Observed;

impl Pins {
    /// Pins the sites before anything is created in them. An unobserved site keeps its last applied settings.
    pub fn pin_sites(&mut self, blueprint: &Blueprint, observed: &Observed) {
        for (name, site) in &blueprint.sites {
            let machines = declared_hosts(blueprint, &self.sites, name);
            let (provider, settings) = (site.provider.clone(), site.settings.clone());
            let mut next =
                LockedSite { provider, identity: None, settings, bastion: None, hosts: BTreeMap::new() };
            if let Some(pinned) = self.sites.remove(name) {
                next = if observed.is_unobserved(name) {
                    pinned
                } else {
                    LockedSite { identity: pinned.identity, hosts: pinned.hosts, ..next }
                };
            }
            let hosts =
                machines.into_iter().filter_map(|(path, hosts)| Some((path.name.parse().ok()?, hosts)));
            next.hosts.extend(hosts);
            next.bastion.clone_from(&site.bastion);
            self.sites.insert(name.clone(), next);
        }
    }

    /// Forgets the undeclared sites and hosts that hold no resources of the cluster. Skips the sites in
    /// `unsure`, whose listing may be incomplete. Returns whether anything was forgotten.
    pub fn forget_unused(
        &mut self,
        blueprint: &Blueprint,
        observed: &Observed,
        unsure: &BTreeSet<SiteName>,
    ) -> bool {
        let is_unobserved = |name: &SiteName| unsure.contains(name) || observed.is_unobserved(name);
        let observed_sites: Vec<SiteName> =
            self.sites.keys().filter(|name| !is_unobserved(name)).cloned().collect();
        let mut forgot = false;
        for name in observed_sites {
            let former = undeclared_hosts(blueprint, &self.sites, &name);
            for path in former.keys().filter(|path| !observed.resources.contains_key(*path)) {
                let site = self.sites.get_mut(&name);
                forgot |= site.is_some_and(|site| site.hosts.remove(path.name.as_str()).is_some());
            }
            let is_used = observed.resources.keys().any(|path| path.site == name);
            if !is_used && !blueprint.sites.contains_key(&name) {
                forgot |= self.sites.remove(&name).is_some();
            }
        }
        forgot
    }
}
