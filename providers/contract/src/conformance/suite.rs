//! Runs the checks, and provides their shared helpers for calling the provider and cleaning up.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use castrum_model::names::{ClusterId, Digest, ResourceKind, ResourcePath};
use tokio::time::{Instant, sleep, timeout};

use super::{
    Check, CheckError, CheckOutcome, CheckReport, ProviderFactory, ProviderInstance, SuiteConfig, Verdict,
    failed, require,
};
use crate::client::redact::REDACTED;
use crate::{
    Change, EnsureRequest, EnsureResponse, Failure, ObservedResource, RemoveOutcome, ResourceSpec, UserData,
};

/// The minimum delay before a retry.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// One run of the conformance suite against one provider.
pub struct Suite<'a> {
    pub(super) factory: &'a dyn ProviderFactory,
    pub(super) config: &'a SuiteConfig,
    /// Resources that may exist and need cleanup, with the index of their cluster.
    created: Mutex<BTreeSet<(usize, ResourcePath)>>,
    /// Every response so far, searched later for leaked user data.
    responses: Mutex<Vec<String>>,
    /// Whether a provider process has leaked user data.
    leaked: Mutex<bool>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<'a> Suite<'a> {
    /// Creates the suite without calling the provider.
    pub fn new(factory: &'a dyn ProviderFactory, config: &'a SuiteConfig) -> Self {
        Self {
            factory,
            config,
            created: Mutex::default(),
            responses: Mutex::default(),
            leaked: Mutex::default(),
        }
    }

    /// Runs all checks in order and passes each result to `on_result`. The future may be dropped at any time.
    /// Always call [`Suite::cleanup`] afterwards.
    pub async fn run(&self, on_result: &mut (dyn FnMut(&CheckReport) + Send)) -> Vec<CheckReport> {
        let mut outcomes: Vec<CheckReport> = Vec::new();
        let mut stop: Option<String> = None;
        for check in Check::ALL.iter().copied() {
            let started = Instant::now();
            let verdict = match &stop {
                Some(reason) => Verdict::Skipped(reason.clone()),
                None => self.run_check(check).await,
            };
            if check == Check::Preflight && matches!(verdict, Verdict::Failed(_)) {
                stop = Some("the `preflight` check failed".to_owned());
            }
            let duration_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
            let outcome = CheckReport { check, verdict, duration_ms };
            on_result(&outcome);
            outcomes.push(outcome);
        }
        outcomes
    }

    async fn run_check(&self, check: Check) -> Verdict {
        let done = timeout(self.config.timeout, self.perform(check)).await;
        let late = || Err(failed(format!("the check timed out after {:?}", self.config.timeout)));
        let mut verdict = Verdict::from(done.unwrap_or_else(|_| late()));
        // Remove leftover machines so that the next check starts without any.
        if let Err(left) = self.remove_all(|path| path.kind == ResourceKind::Machine).await
            && verdict == Verdict::Ok
        {
            verdict = Verdict::Failed(left);
        }
        verdict
    }

    async fn perform(&self, check: Check) -> CheckOutcome {
        match check {
            Check::Preflight => self.preflight().await,
            Check::PowerCapability => self.power_capability().await,
            Check::Unsupported => self.unsupported().await,
            Check::CreateOnce => self.create_once().await,
            Check::ConcurrentCreate => self.concurrent_create().await,
            Check::InterruptedCreate => self.interrupted_create().await,
            Check::InterruptedRemove => self.interrupted_remove().await,
            Check::UpdateInPlace => self.update_in_place().await,
            Check::UserDataOnce => self.user_data_once().await,
            Check::RemoveAbsent => self.remove_absent().await,
            Check::RemoveCompletely => self.remove_completely().await,
            Check::NotOwned => self.not_owned().await,
            Check::Labels => self.labels().await,
            Check::Unobserved => self.unobserved().await,
            Check::NotAbsent => self.not_absent().await,
            Check::FailureClasses => self.failure_classes().await,
            Check::NotReady => self.not_ready().await,
            Check::EnsurePowersOn => self.ensure_powers_on().await,
            Check::PowerSet => self.power_set().await,
            Check::NoUserDataLeak => self.no_user_data_leak(),
        }
    }

    /// Removes every resource that the checks may have left. The error lists those that could not be removed.
    pub async fn cleanup(&self) -> Result<(), String> {
        self.remove_all(|_| true).await
    }

    pub(super) async fn remove_all(&self, filter: impl Fn(&ResourcePath) -> bool) -> Result<(), String> {
        let mut left: Vec<_> = lock(&self.created).iter().filter(|(_, path)| filter(path)).cloned().collect();
        // Remove machines before the resources that they depend on.
        left.sort_by_key(|(_, path)| std::cmp::Reverse(path.kind));
        let mut errors = Vec::new();
        for (cluster, path) in left {
            let removed = async {
                let instance = self.factory.open(&self.config.clusters[cluster]).await?;
                self.remove(&instance, cluster, &path).await
            };
            match timeout(self.config.timeout, removed).await {
                Ok(Ok(_)) => {}
                Ok(Err(failure)) => errors.push(format!("failed to clean up `{path}`: {failure}")),
                Err(_) => errors.push(format!("failed to clean up `{path}`: the removal timed out")),
            }
        }
        if errors.is_empty() { Ok(()) } else { Err(errors.join("; ")) }
    }

    pub(super) fn cluster(&self, number: usize) -> &ClusterId {
        &self.config.clusters[number]
    }

    pub(super) async fn open(&self) -> Result<ProviderInstance, CheckError> {
        self.open_for(0).await
    }

    pub(super) async fn open_for(&self, cluster: usize) -> Result<ProviderInstance, CheckError> {
        let instance = self.factory.open(self.cluster(cluster)).await;
        instance.map_err(|failure| failed(format!("failed to open the provider: {failure}")))
    }

    pub(super) fn path(&self, kind: ResourceKind, name: &str) -> ResourcePath {
        ResourcePath { site: self.config.site.clone(), kind, name: name.to_owned() }
    }

    pub(super) fn request(&self, name: &str, spec: ResourceSpec) -> EnsureRequest {
        EnsureRequest { path: self.path(spec.kind(), name), spec, user_data: None }
    }

    fn secret(&self, label: &str) -> Digest {
        Digest::of(format!("{} {label}", self.cluster(0)).as_bytes())
    }

    pub(super) fn user_data(&self, label: &str) -> UserData {
        let secret = self.secret(label);
        UserData::new(format!(
            "#cloud-config\nwrite_files: [{{path: /var/lib/castrum-check, content: {secret}}}]\n"
        ))
    }

    /// Creates the first machine and its dependencies.
    pub(super) async fn create_machine(
        &self,
        instance: &ProviderInstance,
    ) -> Result<(EnsureRequest, ObservedResource), CheckError> {
        let request = self.machine(instance, 0, false)?;
        let created = self.create(instance, &request).await?;
        Ok((request, created.resource))
    }

    /// Creates a resource in the first cluster, with its dependencies if it is a machine. An error fails the
    /// check.
    pub(super) async fn create(
        &self,
        instance: &ProviderInstance,
        request: &EnsureRequest,
    ) -> Result<EnsureResponse, CheckError> {
        if request.path.kind == ResourceKind::Machine {
            for dependency in self.dependencies(instance) {
                self.must_ensure(instance, 0, &dependency).await?;
            }
        }
        self.must_ensure(instance, 0, request).await
    }

    pub(super) async fn must_ensure(
        &self,
        instance: &ProviderInstance,
        cluster: usize,
        request: &EnsureRequest,
    ) -> Result<EnsureResponse, CheckError> {
        let ensured = self.ensure(instance, cluster, request).await;
        let ensured =
            ensured.map_err(|failure| failed(format!("failed to ensure `{}`: {failure}", request.path)))?;
        require(ensured.resource.path == request.path, || {
            format!("`ensure` of `{}` returned resource `{}`", request.path, ensured.resource.path)
        })?;
        Ok(ensured)
    }

    /// Ensures a resource, retrying as the engine would.
    pub(super) async fn ensure(
        &self,
        instance: &ProviderInstance,
        cluster: usize,
        request: &EnsureRequest,
    ) -> Result<EnsureResponse, Failure> {
        lock(&self.created).insert((cluster, request.path.clone()));
        self.retry(instance, || instance.provider.ensure(request)).await
    }

    pub(super) async fn must_remove(
        &self,
        instance: &ProviderInstance,
        path: &ResourcePath,
    ) -> Result<RemoveOutcome, CheckError> {
        let removed = self.remove(instance, 0, path).await;
        removed.map_err(|failure| failed(format!("failed to remove `{path}`: {failure}")))
    }

    pub(super) async fn remove(
        &self,
        instance: &ProviderInstance,
        cluster: usize,
        path: &ResourcePath,
    ) -> Result<RemoveOutcome, Failure> {
        let removed = self.retry(instance, || instance.provider.remove(path)).await?;
        lock(&self.created).remove(&(cluster, path.clone()));
        Ok(removed)
    }

    /// Repeats `call` while it fails with a retryable error, for up to a quarter of the check timeout.
    async fn retry<T: Debug, F: Future<Output = Result<T, Failure>>>(
        &self,
        instance: &ProviderInstance,
        call: impl Fn() -> F,
    ) -> Result<T, Failure> {
        let started = Instant::now();
        loop {
            let response = self.record(instance, call().await);
            match &response {
                Err(failure)
                    if failure.class.is_retryable() && started.elapsed() < self.config.timeout / 4 =>
                {
                    sleep(failure.retry_after_ms.map_or(RETRY_DELAY, Duration::from_millis).max(RETRY_DELAY))
                        .await;
                }
                _ => return response,
            }
        }
    }

    /// Records a response for the user data leak check.
    pub(super) fn record<T: Debug>(&self, instance: &ProviderInstance, response: T) -> T {
        lock(&self.responses).push(format!("{response:?}"));
        if instance.process.as_ref().is_some_and(|process| process.leaked_user_data()) {
            *lock(&self.leaked) = true;
        }
        response
    }

    /// Observes one resource, retrying while the observation is incomplete.
    pub(super) async fn observe(
        &self,
        instance: &ProviderInstance,
        path: &ResourcePath,
    ) -> Result<Option<ObservedResource>, CheckError> {
        let resources = self.observe_all(instance).await?;
        Ok(resources.into_iter().find(|observed| observed.path == *path))
    }

    pub(super) async fn observe_all(
        &self,
        instance: &ProviderInstance,
    ) -> Result<Vec<ObservedResource>, CheckError> {
        // Wait out the provider's eventual consistency window.
        sleep(Duration::from_millis(instance.provider.capabilities().stale_ms)).await;
        let started = Instant::now();
        loop {
            let observation = self.record(instance, instance.provider.observe().await);
            match observation.unobserved.first() {
                None => return Ok(observation.resources.into_values().collect()),
                Some(unobserved) if started.elapsed() > self.config.timeout / 4 => {
                    return Err(failed(format!("failed to observe the site: {}", unobserved.reason)));
                }
                Some(_) => sleep(RETRY_DELAY).await,
            }
        }
    }

    pub(super) async fn must_be_gone(
        &self,
        instance: &ProviderInstance,
        path: &ResourcePath,
    ) -> CheckOutcome {
        let observed = self.observe(instance, path).await?;
        require(observed.is_none(), || format!("`{path}` is still observed after its removal: {observed:?}"))
    }

    pub(super) async fn must_be_unchanged(
        &self,
        instance: &ProviderInstance,
        request: &EnsureRequest,
        id: &str,
    ) -> CheckOutcome {
        let found = self.must_ensure(instance, 0, request).await?;
        require(found.change == Change::Unchanged, || {
            format!(
                "`{}` already matched the request, but `ensure` returned {:?}",
                request.path, found.change
            )
        })?;
        require(found.resource.id == id, || {
            format!("`{}` now has id {}, but had id {id}", request.path, found.resource.id)
        })
    }

    async fn preflight(&self) -> CheckOutcome {
        let instance = self.open().await?;
        let found = self.record(&instance, instance.provider.preflight(&[]).await);
        let Some(first) = found.first() else { return Ok(()) };
        require(found.iter().all(|failure| failure.hint.is_some()), || {
            format!("a preflight failure has no hint: {first}")
        })?;
        let hint = first.hint.as_deref().unwrap_or_default();
        Err(failed(format!("the site is not ready: {first} (hint: {hint})")))
    }

    fn no_user_data_leak(&self) -> CheckOutcome {
        let secrets = [self.secret("first"), self.secret("second")];
        let has_secret = |text: &String| {
            text.contains(REDACTED) || secrets.iter().any(|secret| text.contains(secret.as_str()))
        };
        require(!*lock(&self.leaked), || "the provider's log or failures contain user data".to_owned())?;
        require(!lock(&self.responses).iter().any(has_secret), || {
            "the provider's responses contain user data".to_owned()
        })
    }
}
