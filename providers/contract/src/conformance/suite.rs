//! Runs the checks and removes the resources that they leave.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use castrum_model::names::{Digest, ResourceKind, ResourcePath};
use tokio::time::{Instant, timeout};

use super::{
    Check, CheckReport, CheckResult, ProviderFactory, SuiteConfig, TestedProvider, Verdict, failed, require,
    skipped,
};
use crate::client::redact::REDACTED;
use crate::{EnsureRequest, Progress, ProgressUpdate, ResourceSpec, UserData};

/// One run of the conformance suite against one provider.
pub struct Suite<'a> {
    pub(super) factory: &'a dyn ProviderFactory,
    pub(super) config: &'a SuiteConfig,
    checks: &'a [Check],
    records: Arc<Mutex<Records>>,
}

/// What the suite remembers of its calls to the provider.
#[derive(Default)]
pub(super) struct Records {
    /// Resources that may exist and need cleanup, with the index of their cluster.
    pub(super) created: BTreeSet<(usize, ResourcePath)>,
    /// Every response and progress report so far, searched later for leaked user data.
    pub(super) responses: Vec<String>,
    /// Whether a provider process has leaked user data.
    pub(super) leaked: bool,
}

impl<'a> Suite<'a> {
    /// Creates the suite without calling the provider.
    pub fn new(factory: &'a dyn ProviderFactory, config: &'a SuiteConfig) -> Self {
        Self { factory, config, checks: Check::ALL, records: Arc::default() }
    }

    /// Restricts the suite to `checks`, which still run in the order of `Check::ALL`.
    #[must_use]
    pub fn only(self, checks: &'a [Check]) -> Self {
        Self { checks, ..self }
    }

    pub(super) fn records(&self) -> MutexGuard<'_, Records> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs the checks in order and passes each result to `on_result`. If `preflight` fails, the rest are
    /// skipped. The future may be dropped at any time. Always call [`Suite::cleanup`] afterwards.
    pub async fn run(&self, on_result: &mut (dyn FnMut(&CheckReport) + Send)) -> Vec<CheckReport> {
        let mut reports = Vec::new();
        let mut preflight_failed = false;
        for check in Check::ALL.iter().copied().filter(|check| self.checks.contains(check)) {
            let started = Instant::now();
            let verdict = if preflight_failed {
                skipped("the `preflight` check failed")
            } else {
                self.run_check(check).await
            };
            preflight_failed |= check == Check::Preflight && matches!(verdict, Verdict::Failed(_));
            let duration_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
            let report = CheckReport { check, verdict, duration_ms };
            on_result(&report);
            reports.push(report);
        }
        reports
    }

    async fn run_check(&self, check: Check) -> Verdict {
        let records = Arc::clone(&self.records);
        let record = move |update: ProgressUpdate| {
            records.lock().unwrap_or_else(PoisonError::into_inner).responses.push(update.message);
        };
        let done = timeout(self.config.timeout, Progress::scope(record, Box::pin(self.perform(check)))).await;
        let late = || Err(failed(format!("the check timed out after {:?}", self.config.timeout)));
        let result = done.unwrap_or_else(|_| late());
        // Remove leftover machines so that the next check starts without any.
        let cleanup = self.remove_all(|path| path.kind == ResourceKind::Machine).await;
        result.and(cleanup.map_err(failed)).err().unwrap_or(Verdict::Ok)
    }

    async fn perform(&self, check: Check) -> CheckResult {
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
            Check::ConsoleCapability => self.console_capability().await,
            Check::BootDeviceCapability => self.boot_device_capability().await,
            Check::NoUserDataLeak => self.no_user_data_leak(),
        }
    }

    /// Removes every resource that the checks may have left. The error lists those that could not be removed.
    pub async fn cleanup(&self) -> Result<(), String> {
        self.remove_all(|_| true).await
    }

    pub(super) async fn remove_all(&self, filter: impl Fn(&ResourcePath) -> bool) -> Result<(), String> {
        let mut left: Vec<_> =
            self.records().created.iter().filter(|(_, path)| filter(path)).cloned().collect();
        // Remove machines before the resources that they depend on.
        left.sort_by_key(|(_, path)| std::cmp::Reverse(path.kind));
        let mut errors = Vec::new();
        for (cluster, path) in left {
            let removed = async {
                let instance = self.factory.open(&self.config.clusters[cluster]).await?;
                TestedProvider::new(self, cluster, instance).remove(&path).await
            };
            match timeout(self.config.timeout, removed).await {
                Ok(Ok(_)) => {}
                Ok(Err(failure)) => errors.push(format!("failed to clean up `{path}`: {failure}")),
                Err(_) => errors.push(format!("failed to clean up `{path}`: the removal timed out")),
            }
        }
        if errors.is_empty() { Ok(()) } else { Err(errors.join("; ")) }
    }

    /// Opens a new provider instance for the first cluster.
    pub(super) async fn open(&self) -> CheckResult<TestedProvider<'_>> {
        self.open_for(0).await
    }

    pub(super) async fn open_for(&self, cluster: usize) -> CheckResult<TestedProvider<'_>> {
        let instance = self.factory.open(&self.config.clusters[cluster]).await;
        let instance =
            instance.map_err(|failure| failed(format!("failed to open the provider: {failure}")))?;
        Ok(TestedProvider::new(self, cluster, instance))
    }

    pub(super) fn path(&self, kind: ResourceKind, name: &str) -> ResourcePath {
        ResourcePath { site: self.config.site.clone(), kind, name: name.to_owned() }
    }

    pub(super) fn request(&self, name: &str, spec: ResourceSpec) -> EnsureRequest {
        EnsureRequest { path: self.path(spec.kind(), name), spec, user_data: None }
    }

    fn secret(&self, label: &str) -> Digest {
        Digest::of(format!("{} {label}", self.config.clusters[0]).as_bytes())
    }

    pub(super) fn user_data(&self, label: &str) -> UserData {
        let secret = self.secret(label);
        UserData::new(format!(
            "#cloud-config\nwrite_files: [{{path: /var/lib/castrum-check, content: {secret}}}]\n"
        ))
    }

    async fn preflight(&self) -> CheckResult {
        let instance = self.open().await?;
        let found = instance.record(instance.provider.preflight(&[]).await);
        let Some(first) = found.first() else { return Ok(()) };
        let reason = format!("a preflight failure has no hint: {first}");
        require(found.iter().all(|failure| failure.hint.is_some()), reason)?;
        let hint = first.hint.as_deref().unwrap_or_default();
        Err(failed(format!("the site is not ready: {first} (hint: {hint})")))
    }

    fn no_user_data_leak(&self) -> CheckResult {
        let secrets = [self.secret("first"), self.secret("second")];
        let has_secret = |text: &String| {
            text.contains(REDACTED) || secrets.iter().any(|secret| text.contains(secret.as_str()))
        };
        let records = self.records();
        require(!records.leaked, "the provider's log or failures contain user data")?;
        require(
            !records.responses.iter().any(has_secret),
            "the provider's responses or progress reports contain user data",
        )
    }
}
