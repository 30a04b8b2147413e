//! A conformance suite that checks a provider, written in any language, against the requirements of the
//! contract.
//!
//! The checks create and delete real resources in two throwaway clusters, and clean up even after a failure.
//! To test interruption, the suite kills the provider's process mid-call, or drops the call if the provider
//! runs in-process.

mod boot;
mod check;
mod fixtures;
mod lifecycle;
mod ownership;
mod power;
mod suite;
mod tested;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use castrum_model::names::{ClusterId, NodeName, SiteName};
use castrum_model::resource::ExistingMachine;
use castrum_model::settings::Settings;
use schemars::JsonSchema;
use serde::Serialize;

pub use check::Check;
pub use suite::Suite;
use tested::TestedProvider;

use crate::{Failure, FailureClass, ImageSource, InventoryHost, ProcessProvider, Provider};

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
    /// The host of each node, if the provider has an inventory. The checks overwrite the disks of these hosts.
    pub hosts: BTreeMap<NodeName, InventoryHost>,
    /// The provider-specific group settings of each node that has any.
    pub group_settings: BTreeMap<NodeName, Settings>,
    /// The site's zones. The checks use the first, or else the first zone in the provider's capabilities.
    pub zones: Vec<String>,
    /// The id of the machine image, if the provider boots machines from its own images.
    pub image: Option<String>,
    /// The file to boot from; `None`: the provider supplies the image.
    pub image_source: Option<ImageSource>,
    /// The timeout for one check. Retryable calls are repeated for a quarter of this time.
    pub timeout: Duration,
}

impl SuiteConfig {
    /// A configuration with the nodes `check-1` and `check-2`, for a provider that needs nothing else.
    pub fn new(site: SiteName, clusters: [ClusterId; 2], timeout: Duration) -> Self {
        let nodes = ["check-1", "check-2"].into_iter().filter_map(|name| Some((name.parse().ok()?, None)));
        Self {
            site,
            clusters,
            nodes: nodes.collect(),
            hosts: BTreeMap::new(),
            group_settings: BTreeMap::new(),
            zones: Vec::new(),
            image: None,
            image_source: None,
            timeout,
        }
    }
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct CheckReport {
    #[schemars(with = "String")]
    pub check: Check,
    #[serde(flatten)]
    pub verdict: Verdict,
    pub duration_ms: u64,
}

/// Whether a check passed, failed or was skipped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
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

fn require_ok<T>(action: &str, result: Result<T, Failure>) -> CheckResult<T> {
    result.map_err(|failure| failed(format!("{action} failed: {failure}")))
}

fn failed_with<T>(result: &Result<T, Failure>, class: FailureClass) -> bool {
    result.as_ref().is_err_and(|failure| failure.class == class)
}
