//! The sites of a blueprint, each with its provider.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use castrum_model::names::{ResourcePath, SiteName};
use castrum_model::resource::Capabilities;
use castrum_planner::observed::Observed;
use castrum_provider::{Clock, Fleet, Observation, Provider, UnobservedSite};
use castrum_state::clock::SystemClock;
use futures_util::future::join_all;

/// The providers by site.
#[derive(Clone, Default)]
pub struct Sites(pub BTreeMap<SiteName, Arc<dyn Provider>>);

impl Sites {
    pub fn capabilities(&self) -> BTreeMap<SiteName, Capabilities> {
        self.0.iter().map(|(name, provider)| (name.clone(), provider.capabilities())).collect()
    }

    pub fn provider_for(&self, path: &ResourcePath) -> Option<&Arc<dyn Provider>> {
        self.0.get(&path.site)
    }

    /// The simulator's clock, or the system clock.
    pub fn clock(&self) -> Arc<dyn Clock> {
        let simulation = self.0.values().find_map(|provider| provider.simulation());
        simulation.map_or_else(|| Arc::new(SystemClock) as Arc<dyn Clock>, |simulation| simulation.clock)
    }

    /// The simulator's nodes, if a site is simulated.
    pub fn simulated_fleet(&self) -> Option<Arc<dyn Fleet>> {
        self.0.values().find_map(|provider| provider.simulation()).map(|simulation| simulation.fleet)
    }

    /// The sites whose listings may still omit resources that existed before the run started.
    pub fn possibly_stale(&self, observed: &Observed) -> BTreeSet<SiteName> {
        let elapsed_ms = observed.taken_at.since(observed.listening_since.unwrap_or(observed.taken_at));
        let stale = self.0.iter().filter(|(_, provider)| provider.capabilities().stale_ms > elapsed_ms);
        stale.map(|(site, _)| site.clone()).collect()
    }

    /// Observes one site, including its identity. An unknown site has no resources.
    pub async fn observe_site(&self, site: &SiteName) -> Observation {
        let Some(provider) = self.0.get(site) else { return Observation::default() };
        tokio::time::timeout(OBSERVE_TIMEOUT, provider.observe()).await.unwrap_or_else(|_| {
            let reason = format!("the provider did not respond within {} seconds", OBSERVE_TIMEOUT.as_secs());
            let unobserved = vec![UnobservedSite { site: site.clone(), kind: None, reason }];
            Observation { unobserved, ..Observation::default() }
        })
    }

    pub async fn observe(&self) -> Observation {
        let observations = join_all(self.0.keys().map(|site| self.observe_site(site))).await;
        combine(self.0.keys().zip(observations))
    }
}

/// The listing of a resource's own site wins, because an SSH host can write any path into its owner file.
fn combine<'a>(observations: impl IntoIterator<Item = (&'a SiteName, Observation)>) -> Observation {
    let mut combined = Observation::default();
    for (site, mut observation) in observations {
        observation.resources.retain(|path, _| path.site == *site || !combined.resources.contains_key(path));
        combined.resources.extend(observation.resources);
        combined.unobserved.extend(observation.unobserved);
        combined.taken_at = observation.taken_at;
    }
    combined
}

/// A site whose provider takes longer to list its resources counts as unobserved, so that a hung provider does not block the others.
const OBSERVE_TIMEOUT: Duration = Duration::from_mins(2);

#[cfg(test)]
mod tests {
    use castrum_provider::resource_status;

    use super::*;

    #[test]
    fn site_cannot_displace_a_machine_of_another_site() {
        let path: ResourcePath = "cloud/machine/masters-1".parse().unwrap();
        let sites = ["attic", "cloud", "rack"].map(|site| site.parse::<SiteName>().unwrap());
        let observations = sites.iter().map(|site| {
            let resource = resource_status(path.clone(), site.to_string(), None, None);
            (site, Observation { resources: [(path.clone(), resource)].into(), ..Observation::default() })
        });
        assert_eq!(combine(observations).resources[&path].id, "cloud");
    }
}
