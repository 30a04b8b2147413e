//! Past states of resources, from which the simulator serves eventually consistent reads.

use std::collections::BTreeMap;

use castrum_model::names::{ResourcePath, SiteName, Timestamp};
use castrum_model::resource::ObservedResource;

use crate::resources::{Resource, ResourceStore};

/// The history of each resource: its states and when each began. `None` means that the resource did not
/// exist.
#[derive(Debug, Clone, Default)]
pub(crate) struct ResourceHistory {
    resources: BTreeMap<ResourcePath, Vec<(Timestamp, Option<Resource>)>>,
}

impl ResourceHistory {
    /// Records the current state of `path` as its initial state, unless it already has a history.
    pub(crate) fn record_initial(&mut self, resources: &ResourceStore, path: &ResourcePath) {
        let entry = self.resources.entry(path.clone());
        entry.or_insert_with(|| vec![(Timestamp(0), resources.find(path).cloned())]);
    }

    /// Records the state of `path` from `now` on.
    pub(crate) fn record(&mut self, resources: &ResourceStore, path: &ResourcePath, now: Timestamp) {
        let states = self.resources.entry(path.clone()).or_default();
        states.push((now, resources.find(path).cloned()));
    }

    /// Observes a site with each resource as it was `age` milliseconds ago. Resources without a history
    /// appear in their current state.
    pub(crate) fn observe_site(
        &self,
        resources: &ResourceStore,
        site: &SiteName,
        now: Timestamp,
        age: impl Fn(&ResourcePath) -> u64,
    ) -> BTreeMap<ResourcePath, ObservedResource> {
        let mut observed = resources.observe_site(site, now);
        for (path, states) in self.resources.iter().filter(|(path, _)| path.site == *site) {
            let then = Timestamp(now.0.saturating_sub(age(path)));
            let state = states.iter().rfind(|(since, _)| *since <= then);
            match state.and_then(|(_, resource)| resource.as_ref()) {
                Some(resource) => drop(observed.insert(path.clone(), resource.observe(path, then))),
                None => drop(observed.remove(path)),
            }
        }
        observed
    }
}
