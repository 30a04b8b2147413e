//! Checks with each site's provider that a run can work, before the run creates anything.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ResourceKind, ResourcePath, SiteName};
use castrum_model::resource::{MachineSpec, ResourceSpec};
use castrum_planner::plan::Forecast;
use castrum_planner::record::{ImageKey, LockedImage};
use castrum_project::error::{Error, ErrorClass};
use castrum_project::platform::UNPINNED_IMAGE;
use castrum_provider::{Failure, Provider};
use castrum_reconcile::Sites;
use schemars::JsonSchema;
use serde::Serialize;

use super::bastions::bastion_failure;
use super::preview::Preview;
use crate::finding::PlanFinding;
use crate::notifier::Notifier;

/// The delays in milliseconds before a cloud is asked again after temporary errors.
const RETRY_DELAYS_MS: [u64; 3] = [500, 1_500, 4_000];

/// A failed preflight check of a site's provider.
#[derive(Debug, Clone, Serialize, JsonSchema)]
pub struct SiteFailure {
    pub site: String,
    pub message: String,
    pub hint: Option<String>,
}

impl SiteFailure {
    fn new(site: &SiteName, failure: Failure) -> Self {
        Self { site: site.to_string(), message: failure.message, hint: failure.hint }
    }
}

/// The images that were looked up and checked because they were not pinned yet.
pub(crate) type NewImages = BTreeMap<ImageKey, LockedImage>;

/// The sites and machines to check.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// Every site, with all new machines.
    All,
    /// Every site, with the machines that its provider creates. One broken listed host must not block the others.
    CreatedMachines,
    /// Only the clouds that get new machines or could not be observed.
    Clouds,
}

/// Whether the provider is a cloud. Only clouds have a catalog of images.
pub(crate) fn is_cloud(provider: &dyn Provider) -> bool {
    provider.images().is_some()
}

pub(crate) fn is_in_cloud(sites: &Sites, path: &ResourcePath) -> bool {
    sites.provider_for(path).is_some_and(|provider| is_cloud(provider.as_ref()))
}

/// Refuses to continue if a provider's preflight check fails.
pub(crate) async fn preflight(preview: &Preview, notifier: &dyn Notifier) -> Result<NewImages, Error> {
    let deletes_machine = preview.removals().iter().any(|path| path.kind == ResourceKind::Machine);
    let scope = if deletes_machine { Scope::All } else { Scope::CreatedMachines };
    let (failures, images) = preview.check_sites(scope, notifier).await;
    refuse_failures(&preview.blocking(failures))?;
    Ok(images)
}

/// Fails if every site is a cloud that rejects its credentials or settings. Retrying the observation would not help.
pub(crate) async fn refuse_inaccessible_clouds(sites: &Sites) -> Result<(), Error> {
    let mut all = Vec::new();
    for (site, provider) in &sites.0 {
        if !is_cloud(provider.as_ref()) || sites.observe_site(site).await.identity.is_some() {
            return Ok(());
        }
        let mut failures = provider.preflight(&[]).await;
        failures.retain(|failure| !failure.class.is_retryable());
        if failures.is_empty() {
            return Ok(());
        }
        all.extend(failures.into_iter().map(|failure| SiteFailure::new(site, failure)));
    }
    refuse_failures(&all)
}

pub(crate) fn refuse_failures(failures: &[SiteFailure]) -> Result<(), Error> {
    let describe = |failure: &SiteFailure| format!("site `{}`: {}", failure.site, failure.message);
    let error = match failures {
        [] => return Ok(()),
        [only] => Error::new(ErrorClass::Preflight, describe(only)),
        _ => Error {
            causes: failures.iter().map(describe).collect(),
            ..Error::new(ErrorClass::Preflight, format!("{} preflight checks failed", failures.len()))
        },
    };
    Err(error.with_hints(failures.iter().filter_map(|failure| failure.hint.clone())))
}

impl Preview {
    /// Runs the preflight checks of every provider, including those of each machine that a run would create.
    pub async fn site_preflight(&self, notifier: &dyn Notifier) -> Vec<SiteFailure> {
        self.check_sites(Scope::All, notifier).await.0
    }

    /// The failures that would block a run, in the clouds that get new machines or could not be observed.
    pub(crate) async fn cloud_preflight(&self, notifier: &dyn Notifier) -> Vec<SiteFailure> {
        self.blocking(self.check_sites(Scope::Clouds, notifier).await.0)
    }

    /// The updates of machines in `forecast` that their providers will refuse. A run fails only for these machines.
    pub(crate) fn refused_updates(&self, forecast: &Forecast) -> Vec<SiteFailure> {
        let updated = forecast.ensure_steps().filter(|step| !step.create).map(|step| &step.path);
        let failures = updated.collect::<BTreeSet<_>>().into_iter().filter_map(|path| {
            let message = self.desired.warnings.get(path)?.refusal.clone()?;
            Some(SiteFailure { site: path.site.to_string(), message, hint: None })
        });
        failures.collect()
    }

    /// A site that is down must not block the other sites of an existing cluster: the run reports it and leaves it unchanged.
    /// A deletion is blocked, because the site may be needed for the replacement.
    fn blocking(&self, mut failures: Vec<SiteFailure>) -> Vec<SiteFailure> {
        if !self.observed.resources.is_empty() && self.removals().is_empty() {
            failures.retain(|failure| !self.is_down(&failure.site));
        }
        failures
    }

    fn is_down(&self, site: &str) -> bool {
        let mut unobserved = self.observed.unobserved.iter();
        unobserved.any(|unobserved| unobserved.kind.is_none() && unobserved.site.as_str() == site)
    }

    /// Returns the errors, and passes the warnings to `notifier`.
    async fn check_sites(&self, scope: Scope, notifier: &dyn Notifier) -> (Vec<SiteFailure>, NewImages) {
        let mut all = Vec::new();
        let mut images = NewImages::new();
        for (site, provider) in &self.sites.0 {
            let provider = &**provider;
            let machines = self.new_machines(site, scope);
            let is_affected = !machines.is_empty() || self.is_down(site.as_str());
            if scope == Scope::Clouds && !(is_affected && is_cloud(provider)) {
                continue;
            }
            let failures = if let Some(failure) = bastion_failure(&self.bastions, site).await {
                vec![failure]
            } else {
                let (failures, found) = self.check_with_retries(site, provider, &machines).await;
                images.extend(found);
                failures
            };

            for failure in failures {
                if failure.is_warning {
                    notifier.show(&[PlanFinding::ProviderWarning {
                        message: failure.message,
                        hint: failure.hint,
                    }]);
                } else {
                    all.push(SiteFailure::new(site, failure));
                }
            }
        }
        (all, images)
    }

    async fn check_with_retries(
        &self,
        site: &SiteName,
        provider: &dyn Provider,
        machines: &[MachineSpec],
    ) -> (Vec<Failure>, NewImages) {
        let may_retry = is_cloud(provider) && !self.is_down(site.as_str());
        let mut delays = RETRY_DELAYS_MS.into_iter().filter(|_| may_retry);
        loop {
            let (failures, images) = check(site, provider, machines.to_vec()).await;
            let is_temporary =
                !failures.is_empty() && failures.iter().all(|failure| failure.class.is_retryable());
            let Some(delay) = delays.next().filter(|_| is_temporary) else { return (failures, images) };
            let delay = failures.iter().filter_map(|failure| failure.retry_after_ms).fold(delay, u64::max);
            self.clock.sleep_until(self.clock.now().plus(delay)).await;
        }
    }

    /// The machines in `scope` that a run will create in `site`.
    fn new_machines(&self, site: &SiteName, scope: Scope) -> Vec<MachineSpec> {
        let removals = self.removals();
        let is_new =
            |path: &ResourcePath| removals.contains(path) || !self.observed.resources.contains_key(path);
        let created = self.desired.resources.iter().filter(|(path, _)| path.site == *site && is_new(path));
        let machines = created.filter_map(|(path, spec)| {
            let ResourceSpec::Machine(machine) = spec else { return None };
            let is_listed = machine.existing.is_some() || machine.host.is_some();
            let may_exist = self.observed.observation_failure(path).is_some();
            (scope == Scope::All || !(is_listed || may_exist)).then(|| (**machine).clone())
        });
        machines.collect()
    }
}

/// Runs the provider's checks. First looks up the machines' images that are not pinned yet, and also returns these.
async fn check(
    site: &SiteName,
    provider: &dyn Provider,
    mut machines: Vec<MachineSpec>,
) -> (Vec<Failure>, NewImages) {
    let mut found: BTreeMap<ImageKey, Result<String, Failure>> = BTreeMap::new();
    for machine in &mut machines {
        let unpinned = machine.image.as_deref().and_then(|image| image.strip_prefix(UNPINNED_IMAGE));
        let (Some(release), Some(images)) = (unpinned.map(str::to_owned), provider.images()) else {
            continue;
        };

        let key = ImageKey { site: site.clone(), release, architecture: machine.architecture };
        let id = match found.remove(&key) {
            Some(id) => id,
            None => images.find(&key.release, key.architecture).await,
        };
        machine.image = id.as_ref().ok().cloned();
        found.insert(key, id);
    }

    let mut failures = provider.preflight(&machines).await;
    let mut images = NewImages::new();
    // A failed lookup usually has a cause that the provider has just reported, such as missing credentials.
    let is_explained = !failures.is_empty();
    for (key, id) in found {
        let release = key.release.clone();
        match id {
            Ok(id) => {
                images.insert(key, LockedImage { release, id });
            }
            Err(failure) => failures.extend((!is_explained).then_some(failure)),
        }
    }
    (failures, images)
}
