//! A provider wrapper that enforces two safety checks: a site must have the identity (such as the cloud
//! account) that the lock file pins, and only deletions that the user was shown may run.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use castrum_model::names::{ResourceKind, ResourcePath, SiteName};
use castrum_provider::{
    Capabilities, Console, EnsureRequest, EnsureResponse, Failure, IDENTITY_SEPARATOR, ImageLookup,
    MachineSpec, Observation, PowerControl, Provider, RemoveOutcome, ResourceSpec, SimulatedSite,
    UnobservedSite,
};

use super::sites::Sites;

impl Sites {
    /// Makes `site` appear unobserved whenever it reports another identity than `pinned`, so that nothing is planned there.
    pub fn require_identity(&mut self, site: &SiteName, pinned: &str) {
        if let Some(provider) = self.0.get_mut(site) {
            let guard = Guard::Identity { site: site.clone(), pinned: pinned.to_owned() };
            *provider = Arc::new(Guarded { inner: Arc::clone(provider), guard });
        }
    }

    /// Wraps every provider so that deleting a resource that is not in `listed` fails. A leftover may always be deleted,
    /// because the run itself can cause one, for example through a failed launch.
    #[must_use]
    pub fn removing_only(mut self, listed: &BTreeSet<ResourcePath>) -> Self {
        for provider in self.0.values_mut() {
            *provider =
                Arc::new(Guarded { inner: Arc::clone(provider), guard: Guard::Removals(listed.clone()) });
        }
        self
    }
}

/// Describes how the observed identity differs from `pinned`. `None` if it has every pinned part, or if the site did
/// not answer.
pub fn identity_mismatch(pinned: &str, observation: &Observation) -> Option<String> {
    let found = match observation.identity.as_deref() {
        Some(found) => found,
        None if observation.unobserved.iter().any(|unobserved| unobserved.kind.is_none()) => return None,
        None => "no identity",
    };
    let is_kept = |part: &str| found.split(IDENTITY_SEPARATOR).any(|other| other == part);
    (!pinned.split(IDENTITY_SEPARATOR).all(is_kept))
        .then(|| format!("the lock file pins `{pinned}`, but the provider reports `{found}`"))
}

enum Guard {
    Identity { site: SiteName, pinned: String },
    Removals(BTreeSet<ResourcePath>),
}

struct Guarded {
    inner: Arc<dyn Provider>,
    guard: Guard,
}

#[async_trait]
impl Provider for Guarded {
    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    async fn observe(&self) -> Observation {
        let observation = self.inner.observe().await;
        if let Guard::Identity { site, pinned } = &self.guard
            && let Some(reason) = identity_mismatch(pinned, &observation)
        {
            let unobserved = vec![UnobservedSite { site: site.clone(), kind: None, reason }];
            return Observation { unobserved, taken_at: observation.taken_at, ..Observation::default() };
        }
        observation
    }

    async fn ensure(&self, request: &EnsureRequest) -> Result<EnsureResponse, Failure> {
        self.inner.ensure(request).await
    }

    async fn remove(&self, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
        let is_unlisted = matches!(&self.guard, Guard::Removals(listed) if !listed.contains(path));
        if is_unlisted && path.kind != ResourceKind::Leftover {
            let text =
                format!("`{path}` was not deleted because the approved plan did not include its deletion");
            return Err(Failure::denied(text).with_hint("run the command again to review the removal"));
        }
        self.inner.remove(path).await
    }

    fn power(&self) -> Option<&dyn PowerControl> {
        self.inner.power()
    }

    fn console(&self) -> Option<&dyn Console> {
        self.inner.console()
    }

    fn images(&self) -> Option<&dyn ImageLookup> {
        self.inner.images()
    }

    fn simulation(&self) -> Option<SimulatedSite> {
        self.inner.simulation()
    }

    async fn preflight(&self, machines: &[MachineSpec]) -> Vec<Failure> {
        self.inner.preflight(machines).await
    }

    async fn billing(&self, resources: &[ResourceSpec]) -> Result<Vec<Vec<String>>, Failure> {
        self.inner.billing(resources).await
    }
}

#[cfg(test)]
mod tests {
    use castrum_model::names::ClusterId;
    use castrum_provider::NetworkSpec;
    use castrum_provider_sim::{Settings, Sim, World};

    use super::*;

    /// Runs `test` on a simulated site `here` in the account `prod` with the networks `a` and `b`.
    fn with_site(test: impl AsyncFnOnce(Sites, [ResourcePath; 2])) {
        castrum_provider_sim::runtime().unwrap().block_on(async {
            let paths =
                ["here/network/a", "here/network/b"].map(|path| path.parse::<ResourcePath>().unwrap());
            let settings = Settings { account: Some("prod".to_owned()), ..Settings::instant() };
            let world = World::new(ClusterId::from_bytes([7; 6]));
            let sim = Sim::with(&world, paths[0].site.clone(), settings).unwrap();
            for path in paths.clone() {
                let spec = ResourceSpec::Network(NetworkSpec { nodes: 1, ..NetworkSpec::default() });
                sim.ensure(&EnsureRequest { path, spec, user_data: None }).await.unwrap();
            }
            test(Sites([(paths[0].site.clone(), Arc::new(sim) as Arc<dyn Provider>)].into()), paths).await;
        });
    }

    #[test]
    fn removal_of_a_resource_outside_the_allowed_set_is_refused() {
        with_site(async |sites, [listed, other]| {
            let sites = sites.removing_only(&[listed.clone()].into());
            let provider = sites.provider_for(&listed).unwrap();
            assert_eq!(provider.remove(&listed).await.unwrap(), RemoveOutcome::Removed);
            assert!(!provider.remove(&other).await.unwrap_err().class.is_retryable());
            let leftover = ResourcePath { kind: ResourceKind::Leftover, ..other.clone() };
            assert_eq!(provider.remove(&leftover).await.unwrap(), RemoveOutcome::Absent);
            assert_eq!(sites.observe().await.resources.into_keys().collect::<Vec<_>>(), [other]);
        });
    }

    #[test]
    fn identity_may_gain_parts_but_not_lose_any() {
        let observed =
            |identity: &str| Observation { identity: Some(identity.to_owned()), ..Observation::default() };
        assert_eq!(identity_mismatch("b", &observed("a + b")), None);
        assert!(identity_mismatch("a + b", &observed("b")).is_some());
        assert!(identity_mismatch("a + b", &observed("a + c")).is_some());
    }

    #[test]
    fn site_with_another_identity_is_unobserved() {
        with_site(async |mut sites, [path, _]| {
            sites.require_identity(&path.site, "prod");
            assert_eq!(sites.observe().await.resources.len(), 2);
            sites.require_identity(&path.site, "staging");
            let observation = sites.observe().await;
            assert!(
                observation.resources.is_empty() && observation.unobserved[0].reason.contains("`staging`")
            );
        });
    }
}
