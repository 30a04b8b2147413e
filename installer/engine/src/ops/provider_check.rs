//! Lists the installed providers, and runs the conformance suite against one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use castrum_model::names::{ClusterId, NodeName, ResourceKind, ResourcePath, SiteName};
use castrum_model::os::RELEASE;
use castrum_model::resource::{Capabilities, ExistingMachine};
use castrum_planner::lock::existing_machines;
use castrum_provider::conformance::{CheckReport, ProviderFactory, ProviderInstance, Suite, SuiteConfig};
use castrum_provider::{
    CallTimeouts, Executable, Failure, FailureClass, Hello, ProcessProvider, ValidationRequest,
};
use castrum_provider_sim::World;
use futures_util::future::join_all;
use ring::rand::{SecureRandom as _, SystemRandom};
use serde_json::Value;

use super::context::Context;
use super::error::{Error, ErrorClass};
use super::frontend::{Confirmation, Frontend, Report};
use super::operation::unless_forced;
use super::providers::{self, BUILT_IN, OpenError, ProviderParams};

/// How long one check may take.
const CHECK_TIMEOUT: Duration = Duration::from_mins(30);
/// How long a provider executable may take to complete the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A provider that can be named in a blueprint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProviderInfo {
    /// Its name.
    pub name: String,
    /// The path of its executable. `None` for a built-in provider.
    pub path: Option<PathBuf>,
    /// Its version, if it reports one.
    pub version: Option<String>,
    /// Its capabilities, or the error from starting it without site settings.
    pub capabilities: Result<Capabilities, Failure>,
}

/// Lists the built-in providers and the provider executables.
pub async fn list_providers() -> Result<Vec<ProviderInfo>, Error> {
    let dummy_cluster = ClusterId::from_bytes([0; 6]);
    let site: SiteName = "list".parse().map_err(|error| Error::from_error(ErrorClass::Other, &error))?;
    let mut listed = Vec::new();
    for name in BUILT_IN {
        let world = World::new(dummy_cluster.clone());
        let capabilities =
            match providers::open(name, provider_params(&dummy_cluster, &site, &BTreeMap::new(), &world))
                .await
            {
                Ok(opened) => Ok(opened.provider.capabilities()),
                Err(error) => Err(refused(error)),
            };
        let version = Some(env!("CARGO_PKG_VERSION").to_owned());
        listed.push(ProviderInfo { name: name.to_owned(), path: None, version, capabilities });
    }
    let found = Executable::all(&providers::search_dirs());
    let candidate = found.into_values().filter(|found| {
        // A blueprint can only refer to providers whose name is a valid label.
        !providers::is_built_in(found.name()) && found.name().parse::<SiteName>().is_ok()
    });
    listed.extend(join_all(candidate.map(|found| query_executable(found, &dummy_cluster, &site))).await);
    Ok(listed)
}

/// Starts a provider executable with a dummy site to read its version and capabilities.
async fn query_executable(found: Executable, cluster: &ClusterId, site: &SiteName) -> ProviderInfo {
    let (name, path) = (found.name().to_owned(), Some(found.path().to_owned()));
    let deadlines = CallTimeouts { handshake: HANDSHAKE_TIMEOUT, ..CallTimeouts::default() };
    let hello = Hello::new(cluster.clone(), site.clone(), BTreeMap::new());
    let (version, capabilities) = match ProcessProvider::start(found, hello, deadlines).await {
        Ok(provider) => {
            let info: (_, Result<Capabilities, _>) = (
                Some(provider.version().to_owned()),
                Ok(castrum_provider::Provider::capabilities(&provider)),
            );
            provider.shutdown().await;
            info
        }
        Err(failure) => (None, Err(failure)),
    };
    ProviderInfo { name, path, version, capabilities }
}

fn provider_params<'a>(
    cluster: &'a ClusterId,
    site: &'a SiteName,
    settings: &'a BTreeMap<String, Value>,
    world: &'a Arc<World>,
) -> ProviderParams<'a> {
    let (machines, former, listening) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
    ProviderParams {
        cluster,
        site,
        settings,
        machines,
        former,
        known: BTreeSet::new(),
        listening,
        conflicts: BTreeMap::new(),
        container_ranges: Vec::new(),
        world,
    }
}

fn refused(error: OpenError) -> Failure {
    match error {
        OpenError::Failed(failure) => failure,
        other => {
            let err = other.into_error("");
            let failure = Failure::new(FailureClass::Invalid, err.lines().join(": "));
            Failure { hint: err.hints.into_iter().next(), ..failure }
        }
    }
}

/// The provider under test, with the settings of a site.
struct ProviderUnderTest {
    name: String,
    site: SiteName,
    settings: BTreeMap<String, Value>,
    /// Setting overrides that make the provider's API unreachable.
    unreachable: BTreeMap<String, Value>,
    machines: BTreeMap<ResourcePath, ExistingMachine>,
    /// The simulated world of each cluster, for the `sim` provider.
    worlds: Mutex<BTreeMap<ClusterId, Arc<World>>>,
}

impl ProviderUnderTest {
    fn new(options: ProviderCheckOptions<'_>) -> Result<Self, Error> {
        let usage = |error: &dyn std::error::Error| Error::from_error(ErrorClass::Usage, error);

        // Provider names follow the same rules as site names.
        let _: SiteName = options.name.parse().map_err(|error| usage(&error))?;
        let (site, settings, machines) = if let Some((file, site)) = options.site {
            site_from_blueprint(file, site, options.name)?
        } else {
            let site = "check".parse().map_err(|error| usage(&error))?;
            (site, options.settings, BTreeMap::new())
        };
        let (name, unreachable) = (options.name.to_owned(), options.unreachable);
        Ok(Self { name, site, settings, unreachable, machines, worlds: Mutex::default() })
    }

    async fn opened(
        &self,
        cluster: &ClusterId,
        settings: &BTreeMap<String, Value>,
    ) -> Result<ProviderInstance, OpenError> {
        let world = {
            let mut worlds = self.worlds.lock().unwrap_or_else(PoisonError::into_inner);
            Arc::clone(worlds.entry(cluster.clone()).or_insert_with(|| World::new(cluster.clone())))
        };
        let params = provider_params(cluster, &self.site, settings, &world);
        providers::open(&self.name, ProviderParams { machines: self.machines.clone(), ..params }).await
    }

    /// The nodes to test with: the declared existing hosts, or else two generated names.
    fn nodes(&self) -> Vec<(NodeName, Option<ExistingMachine>)> {
        if self.machines.is_empty() {
            let names = ["check-1", "check-2"].into_iter().filter_map(|name| name.parse().ok());
            return names.map(|name| (name, None)).collect();
        }
        let candidate = self.machines.iter().filter_map(|(path, machine)| {
            let node = path.name.parse().ok()?;
            Some((node, Some(machine.clone())))
        });
        candidate.collect()
    }

    fn zones(&self) -> Vec<String> {
        let zones = self.settings.get("zones").and_then(Value::as_array);
        zones.into_iter().flatten().filter_map(|zone| zone.as_str().map(str::to_owned)).collect()
    }

    /// Completes the test environment with the provider's image, and checks that zones are set if the
    /// provider needs them.
    async fn complete_environment(
        &self,
        environment: SuiteConfig,
        opened: &ProviderInstance,
    ) -> Result<SuiteConfig, Error> {
        let makes_subnets = opened.provider.capabilities().kinds.contains(&ResourceKind::Subnet);
        if makes_subnets && environment.zones.is_empty() {
            let text = format!("provider `{}` needs a zone to create subnets in, but none is set", self.name);
            return Err(
                Error::new(ErrorClass::Usage, text).hint("set one with `--setting 'zones=[\"ZONE\"]'`")
            );
        }
        let Some(images) = opened.provider.images() else { return Ok(environment) };
        let found = images.find(RELEASE).await;
        Ok(SuiteConfig { image: Some(found.map_err(Error::from)?), ..environment })
    }
}

type SiteDeclaration = (SiteName, BTreeMap<String, Value>, BTreeMap<ResourcePath, ExistingMachine>);

fn site_from_blueprint(file: &Path, site: &str, provider: &str) -> Result<SiteDeclaration, Error> {
    let context = Context::load(file)?;
    let blueprint = &context.blueprint;
    let Some((name, declared)) = blueprint.sites.iter().find(|(name, _)| name.as_str() == site) else {
        let known: Vec<_> = blueprint.sites.keys().map(SiteName::as_str).collect();
        return Err(Error::new(ErrorClass::Usage, format!("the blueprint declares no site `{site}`"))
            .hint(format!("its sites are {}", known.join(", "))));
    };
    if declared.provider != provider {
        let text = format!("the provider of the site `{site}` is `{}`", declared.provider);
        return Err(Error::new(ErrorClass::Usage, text)
            .hint(format!("check the provider `{}` instead", declared.provider)));
    }
    let pinned = context.lock()?.map(|lock| lock.pins.sites).unwrap_or_default();
    Ok((name.clone(), declared.settings.clone(), existing_machines(blueprint, &pinned, name)))
}

#[async_trait]
impl ProviderFactory for ProviderUnderTest {
    async fn open(&self, cluster: &ClusterId) -> Result<ProviderInstance, Failure> {
        self.opened(cluster, &self.settings).await.map_err(refused)
    }

    async fn open_unreachable(&self, cluster: &ClusterId) -> Option<Result<ProviderInstance, Failure>> {
        if self.unreachable.is_empty() {
            return None;
        }
        let mut settings = self.settings.clone();
        settings.extend(self.unreachable.clone());
        Some(self.opened(cluster, &settings).await.map_err(refused))
    }
}

/// Options of [`check_provider`].
pub struct ProviderCheckOptions<'a> {
    /// The provider.
    pub name: &'a str,
    /// The site settings. Ignored if `site` is given.
    pub settings: BTreeMap<String, Value>,
    /// A blueprint and the name of a site in it, which supplies the settings and existing machines.
    pub site: Option<(&'a Path, &'a str)>,
    /// Overrides of the settings that make the provider's API unreachable.
    pub unreachable: BTreeMap<String, Value>,
}

/// The result of [`check_provider`].
pub struct ProviderCheckResult {
    /// The result of each check. `None` if the user cancelled the suite.
    pub outcomes: Option<Vec<CheckReport>>,
    /// Whether the suite's resources were deleted again.
    pub cleanup: Result<(), Error>,
}

/// Runs the conformance suite, which creates, changes and deletes machines in two temporary clusters.
pub async fn check_provider(
    frontend: &dyn Frontend,
    options: ProviderCheckOptions<'_>,
) -> Result<ProviderCheckResult, Error> {
    let is_validated = options.site.is_some();
    let candidate = ProviderUnderTest::new(options)?;
    if !is_validated {
        let request = ValidationRequest { settings: candidate.settings.clone(), zones: candidate.zones() };
        super::validation::check_arguments(&candidate.name, &candidate.site, &request)?;
    }
    let environment = SuiteConfig {
        site: candidate.site.clone(),
        clusters: [cluster_id()?, cluster_id()?],
        nodes: candidate.nodes(),
        zones: candidate.zones(),
        image: None,
        timeout: CHECK_TIMEOUT,
    };
    // Fail on a missing provider before asking for confirmation.
    let opened = candidate.opened(&environment.clusters[0], &candidate.settings).await;
    let environment =
        candidate.complete_environment(environment, &opened.map_err(|error| error.into_error(""))?).await?;
    frontend.confirm(Confirmation::CheckProvider(&candidate.name))?;
    let suite = Suite::new(&candidate, &environment);
    let mut report = |outcome: &CheckReport| frontend.report(Report::ProviderCheck(outcome));
    let cancel = frontend.cancellation();
    let outcomes = tokio::select! {
        outcomes = suite.run(&mut report) => Some(outcomes),
        () = cancel.wait() => None,
    };
    let cleanup = unless_forced(&cancel, suite.cleanup()).await?.map_err(cleanup_error);
    Ok(ProviderCheckResult { outcomes, cleanup })
}

fn cleanup_error(text: String) -> Error {
    Error::new(ErrorClass::Partial, text)
        .hint("delete the remaining resources manually; they have the label `castrum-cluster`")
}

fn cluster_id() -> Result<ClusterId, Error> {
    let mut bytes = [0; 6];
    let drawn = SystemRandom::new().fill(&mut bytes);
    drawn.map_err(|_| Error::new(ErrorClass::Other, "failed to generate a random cluster ID"))?;
    Ok(ClusterId::from_bytes(bytes))
}
