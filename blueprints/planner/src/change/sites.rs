//! Updates the pinned sites from the blueprint and the observed resources, at the start and at the end of a run.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::blueprint::Blueprint;
use castrum_model::names::SiteName;

use crate::lock::{LockedSite, Pins, existing_machines, former_machines};
use crate::observed::Observed;

impl Pins {
    /// Pins where the cluster is, before anything is made there. Of a site that cannot be seen, what was applied last stays.
    pub fn pin_sites(&mut self, blueprint: &Blueprint, observed: &Observed) {
        for (name, site) in &blueprint.sites {
            let machines = existing_machines(blueprint, &self.sites, name);
            let (provider, settings) = (site.provider.clone(), site.settings.clone());
            let mut next = LockedSite { provider, identity: None, settings, hosts: BTreeMap::new() };
            if let Some(known) = self.sites.remove(name) {
                let hidden = observed.blind.iter().any(|blind| blind.site == *name);
                next = if hidden {
                    known
                } else {
                    LockedSite { identity: known.identity, hosts: known.hosts, ..next }
                };
            }
            let lent = machines.into_iter().filter_map(|(path, lent)| Some((path.name.parse().ok()?, lent)));
            next.hosts.extend(lent);
            self.sites.insert(name.clone(), next);
        }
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
