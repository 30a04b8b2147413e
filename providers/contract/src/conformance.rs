//! A conformance suite that checks a provider, written in any language, against the requirements of the
//! contract.
//!
//! The checks create and delete real resources in two throwaway clusters, and clean up even after a failure.
//! To test interruption, the suite kills the provider's process mid-call, or drops the call if the provider
//! runs in-process.

mod check;
mod fixtures;
mod lifecycle;
mod ownership;
mod power;
mod suite;
mod tested;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use castrum_model::names::{ClusterId, NodeName, SiteName};
use castrum_model::resource::ExistingMachine;
use serde::Serialize;

pub use check::Check;
pub use suite::Suite;
use tested::TestedProvider;

use crate::{Failure, FailureClass, ProcessProvider, Provider};

/// Opens instances of the provider under test, all for the same site.
#[async_trait]
pub trait ProviderFactory: Send + Sync {
    /// Opens the site's provider for `cluster`. Instances must not share in-memory state.
    async fn open(&self, cluster: &ClusterId) -> Result<ProviderInstance, Failure>;

    /// Opens a provider whose backend is unreachable. Returns `None` if that cannot be simulated.
    async fn open_unreachable(&self, _cluster: &ClusterId) -> Option<Result<ProviderInstance, Failure>> {
        None
    }
}

/// An instance of the provider under test.
#[derive(Clone)]
pub struct ProviderInstance {
    pub provider: Arc<dyn Provider>,
    /// The same provider as `provider`, if it runs in a child process.
    pub process: Option<Arc<ProcessProvider>>,
}

impl ProviderInstance {
    /// Wraps a provider that runs in this process.
    pub fn in_process(provider: impl Provider + 'static) -> Self {
        Self { provider: Arc::new(provider), process: None }
    }

    /// Wraps a provider that runs in a child process.
    pub fn process(provider: ProcessProvider) -> Self {
        let process = Arc::new(provider);
        Self { provider: Arc::clone(&process) as Arc<dyn Provider>, process: Some(process) }
    }
}

/// The site, clusters and nodes that the checks may use.
#[derive(Debug, Clone)]
pub struct SuiteConfig {
    pub site: SiteName,
    /// Two throwaway clusters.
    pub clusters: [ClusterId; 2],
    /// At least two nodes, each with an existing host if the provider does not create machines.
    pub nodes: Vec<(NodeName, Option<ExistingMachine>)>,
    /// The site's zones, if any. The checks use the first.
    pub zones: Vec<String>,
    /// The id of the machine image, if the provider boots machines from its own images.
    pub image: Option<String>,
    /// The timeout for one check. Retryable calls are repeated for a quarter of this time.
    pub timeout: Duration,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CheckReport {
    pub check: Check,
    #[serde(flatten)]
    pub verdict: Verdict,
    pub duration_ms: u64,
}

/// Whether a check passed, failed or was skipped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "verdict", content = "reason", rename_all = "kebab-case")]
pub enum Verdict {
    Ok,
    /// The provider violates the requirement, for the given reason.
    Failed(String),
    /// The check does not apply to this provider or site, for the given reason.
    Skipped(String),
}

/// The result of a check or of one of its steps. An error ends the check early, as failed or skipped.
type CheckResult<T = ()> = Result<T, Verdict>;

fn failed(reason: impl Into<String>) -> Verdict {
    Verdict::Failed(reason.into())
}

fn skipped(reason: impl Into<String>) -> Verdict {
    Verdict::Skipped(reason.into())
}

/// Fails the check with `reason` unless `condition` holds.
fn require(condition: bool, reason: impl Into<String>) -> CheckResult {
    if condition { Ok(()) } else { Err(failed(reason)) }
}

fn failed_with<T>(result: &Result<T, Failure>, class: FailureClass) -> bool {
    result.as_ref().is_err_and(|failure| failure.class == class)
}
