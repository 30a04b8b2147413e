//! Calls the provider under test as the engine would, with retries, and records each call for the suite.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use backon::Retryable as _;
use castrum_model::names::{ResourceKind, ResourcePath};
use tokio::time::{Instant, sleep};

use super::{CheckResult, ProviderInstance, Suite, failed, require};
use crate::poll::Poller;
use crate::{
    Change, EnsureRequest, EnsureResponse, Failure, ObservedResource, ProcessProvider, Provider,
    RemoveOutcome,
};

/// The minimum delay before a retry.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// An open provider instance of one cluster. Its `must_` methods fail the check if the provider call fails.
pub(super) struct TestedProvider<'a> {
    pub(super) suite: &'a Suite<'a>,
    /// The index into `SuiteConfig::clusters`.
    cluster: usize,
    pub(super) provider: Arc<dyn Provider>,
    pub(super) process: Option<Arc<ProcessProvider>>,
}

impl<'a> TestedProvider<'a> {
    pub(super) fn new(suite: &'a Suite<'a>, cluster: usize, instance: ProviderInstance) -> Self {
        Self { suite, cluster, provider: instance.provider, process: instance.process }
    }

    /// Creates the first machine and its dependencies.
    pub(super) async fn create_machine(&self) -> CheckResult<(EnsureRequest, ObservedResource)> {
        let request = self.machine(0, false)?;
        let created = self.create(&request).await?;
        Ok((request, created.resource))
    }

    /// Creates a resource, with its dependencies if it is a machine.
    pub(super) async fn create(&self, request: &EnsureRequest) -> CheckResult<EnsureResponse> {
        if request.path.kind == ResourceKind::Machine {
            self.create_dependencies().await?;
        }
        self.must_ensure(request).await
    }

    pub(super) async fn create_dependencies(&self) -> CheckResult {
        for dependency in self.dependencies() {
            self.must_ensure(&dependency).await?;
        }
        Ok(())
    }

    pub(super) async fn must_ensure(&self, request: &EnsureRequest) -> CheckResult<EnsureResponse> {
        let path = &request.path;
        let ensured = self.ensure(request).await;
        let ensured = ensured.map_err(|failure| failed(format!("failed to ensure `{path}`: {failure}")))?;
        let returned = &ensured.resource.path;
        require(returned == path, format!("`ensure` of `{path}` returned resource `{returned}`"))?;
        Ok(ensured)
    }

    pub(super) async fn ensure(&self, request: &EnsureRequest) -> Result<EnsureResponse, Failure> {
        self.suite.records().created.insert((self.cluster, request.path.clone()));
        self.retry(|| self.provider.ensure(request)).await
    }

    pub(super) async fn must_remove(&self, path: &ResourcePath) -> CheckResult<RemoveOutcome> {
        self.remove(path).await.map_err(|failure| failed(format!("failed to remove `{path}`: {failure}")))
    }

    pub(super) async fn remove(&self, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
        let removed = self.retry(|| self.provider.remove(path)).await?;
        self.suite.records().created.remove(&(self.cluster, path.clone()));
        Ok(removed)
    }

    /// Repeats `call` while it fails with a retryable error, for up to a quarter of the check timeout.
    async fn retry<T: Debug, F: Future<Output = Result<T, Failure>>>(
        &self,
        call: impl Fn() -> F,
    ) -> Result<T, Failure> {
        let started = Instant::now();
        let limit = self.suite.config.timeout / 4;
        let attempt = || async { self.record(call().await) };
        attempt
            .retry(std::iter::repeat(RETRY_DELAY))
            .when(|failure| failure.class.is_retryable() && started.elapsed() < limit)
            .adjust(|failure, delay| delay.max(failure.retry_after_ms.map(Duration::from_millis)))
            .await
    }

    /// Records a response for the user data leak check.
    pub(super) fn record<T: Debug>(&self, response: T) -> T {
        let mut records = self.suite.records();
        records.responses.push(format!("{response:?}"));
        records.leaked |= self.process.as_ref().is_some_and(|process| process.leaked_user_data());
        response
    }

    pub(super) async fn observe(&self, path: &ResourcePath) -> CheckResult<Option<ObservedResource>> {
        Ok(self.observe_all().await?.into_iter().find(|observed| observed.path == *path))
    }

    /// Lists all resources. Retries an incomplete observation for a quarter of the check timeout, then fails.
    pub(super) async fn observe_all(&self) -> CheckResult<Vec<ObservedResource>> {
        // Wait out the provider's eventual consistency window.
        sleep(Duration::from_millis(self.provider.capabilities().stale_ms)).await;

        let poller = Poller::new(RETRY_DELAY, self.suite.config.timeout / 4);
        loop {
            let observation = self.record(self.provider.observe().await);
            let Some(unobserved) = observation.unobserved.first() else {
                return Ok(observation.resources.into_values().collect());
            };
            if !poller.wait().await {
                return Err(failed(format!("failed to observe the site: {}", unobserved.reason)));
            }
        }
    }

    pub(super) async fn must_be_gone(&self, path: &ResourcePath) -> CheckResult {
        let observed = self.observe(path).await?;
        require(observed.is_none(), format!("`{path}` is still observed after its removal: {observed:?}"))
    }

    /// Ensures a resource that already matches `request`, which must change nothing and keep the `id`.
    pub(super) async fn must_be_unchanged(&self, request: &EnsureRequest, id: &str) -> CheckResult {
        let EnsureResponse { change, resource } = self.must_ensure(request).await?;
        let path = &request.path;
        let reason = format!("`{path}` already matched the request, but `ensure` returned {change:?}");
        require(change == Change::Unchanged, reason)?;
        require(resource.id == id, format!("`{path}` now has id {}, but had id {id}", resource.id))
    }
}
