//! Lists the installed providers, and runs the conformance suite against one.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use castrum_config::blueprint::CommonSettings;
use castrum_config::document::VariableInputs;
use castrum_model::names::{ClusterId, NodeName, ResourcePath, SiteName};
use castrum_model::os::{Architecture, RELEASE};
use castrum_model::resource::{Capabilities, ExistingMachine};
use castrum_model::settings::suggestion;
use castrum_planner::record::declared_hosts;
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass, WithClass as _};
use castrum_project::providers::{self, BUILT_IN, OpenError};
use castrum_project::validation::check_arguments;
use castrum_provider::conformance::{
    Check, CheckReport, ProviderFactory, ProviderInstance, Suite, SuiteConfig,
};
use castrum_provider::{
    CallTimeouts, Executable, Failure, Hello, ProcessProvider, Provider as _, ValidationRequest, search_dirs,
};
use castrum_provider_sim::World;
use castrum_provider_ssh::ExistingHosts;
use castrum_state::store::random_bytes;
use castrum_transport::Bastion;
use futures_util::future::join_all;
use itertools::Itertools;
use serde_json::Value;

use crate::access::context::ClusterAccess as _;
use crate::change::approve::approve;
use crate::change::frontend::{Confirmation, Frontend, Report};
use crate::change::operation::unless_forced;

/// The names of the nodes that the checks use if the site lists no hosts.
const NODES: [&str; 2] = ["check-1", "check-2"];
/// How long one check may take.
const CHECK_TIMEOUT: Duration = Duration::from_mins(30);
/// How long a provider executable may take to complete the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A provider that can be named in a blueprint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProviderInfo {
    pub name: String,
    /// The path of the executable. `None` for a built-in provider.
    pub path: Option<PathBuf>,
    /// `None` if the provider failed to start.
    pub version: Option<String>,
    /// The capabilities, or the error from starting the provider without site settings.
    pub capabilities: Result<Capabilities, Failure>,
}

/// Lists the built-in providers and the provider executables.
pub async fn list_providers() -> Result<Vec<ProviderInfo>, Error> {
    let dummy_cluster = ClusterId::from_bytes([0; 6]);
    let site: SiteName = "list".parse().with_class(ErrorClass::Other)?;
    let mut listed = Vec::new();
    for name in BUILT_IN {
        let world = World::new(dummy_cluster.clone());
        let hello = Hello::new(dummy_cluster.clone(), site.clone(), BTreeMap::new());
        let opened = providers::open(name, hello, ExistingHosts::default(), None, &world).await;
        let capabilities = opened.map(|opened| opened.provider.capabilities()).map_err(into_failure);
        let version = Some(env!("CARGO_PKG_VERSION").to_owned());
        listed.push(ProviderInfo { name: name.to_owned(), path: None, version, capabilities });
    }

    let found = Executable::all(&search_dirs());
    let usable = found.into_values().filter(|found| {
        // Skip executables that a blueprint cannot select: those with a built-in or an invalid name.
        !BUILT_IN.contains(&found.name()) && found.name().parse::<SiteName>().is_ok()
    });
    listed.extend(join_all(usable.map(|found| query_executable(found, &dummy_cluster, &site))).await);
    Ok(listed)
}

/// Starts a provider executable with a dummy site to read its version and capabilities.
async fn query_executable(found: Executable, cluster: &ClusterId, site: &SiteName) -> ProviderInfo {
    let name = found.name().to_owned();
    let path = Some(found.path().to_owned());
    let deadlines = CallTimeouts { handshake: HANDSHAKE_TIMEOUT, ..CallTimeouts::default() };
    let hello = Hello::new(cluster.clone(), site.clone(), BTreeMap::new());
    let (version, capabilities) = match ProcessProvider::start(found, hello, deadlines).await {
        Ok(provider) => {
            let info = (Some(provider.version().to_owned()), Ok(provider.capabilities()));
            provider.shutdown().await;
            info
        }
        Err(failure) => (None, Err(failure)),
    };
    ProviderInfo { name, path, version, capabilities }
}

fn into_failure(error: OpenError) -> Failure {
    match error {
        OpenError::Failed(failure) => failure,
        other => {
            let error = other.into_error("");
            let failure = Failure::invalid(error.lines().join(": "));
            Failure { hint: error.hints.into_iter().next(), ..failure }
        }
    }
}

/// The provider under test, with the settings of a site.
struct ProviderUnderTest {
    name: String,
    config: SuiteConfig,
    settings: BTreeMap<String, Value>,
    /// Setting overrides that make the provider's API unreachable.
    unreachable: BTreeMap<String, Value>,
    machines: BTreeMap<ResourcePath, ExistingMachine>,
    bastion: Option<Arc<Bastion>>,
    base_dir: Option<PathBuf>,
    /// The simulated world of each cluster, for the `sim` provider.
    worlds: Mutex<BTreeMap<ClusterId, Arc<World>>>,
}

impl ProviderUnderTest {
    fn new(options: ProviderCheckOptions<'_>) -> Result<Self, Error> {
        // Provider names follow the same rules as site names.
        options.name.parse::<SiteName>().with_class(ErrorClass::Usage)?;

        let config = SuiteConfig {
            site: "check".parse().with_class(ErrorClass::Usage)?,
            clusters: [ClusterId::from_bytes(random_bytes()?), ClusterId::from_bytes(random_bytes()?)],
            nodes: Vec::new(),
            zones: CommonSettings::read(&options.settings).zones,
            hosts: BTreeMap::new(),
            group_settings: BTreeMap::new(),
            image: None,
            image_source: None,
            timeout: CHECK_TIMEOUT,
        };
        let mut candidate = Self {
            name: options.name.to_owned(),
            config,
            settings: options.settings,
            unreachable: options.unreachable,
            machines: BTreeMap::new(),
            bastion: None,
            base_dir: None,
            worlds: Mutex::default(),
        };

        if let Some((file, site)) = options.site {
            candidate.use_declared_site(&Context::load(file, options.inputs)?, site)?;
        } else {
            let zones = candidate.config.zones.clone();
            let request = ValidationRequest {
                settings: candidate.settings.clone(),
                zones,
                ..ValidationRequest::default()
            };
            check_arguments(&candidate.name, &candidate.config.site, &request)?;
        }
        candidate.config.nodes = candidate.nodes();
        Ok(candidate)
    }

    /// Takes the site's name, settings, image and first two hosts from a blueprint.
    fn use_declared_site(&mut self, context: &Context, site: &str) -> Result<(), Error> {
        let blueprint = &context.blueprint;
        let Some((name, declared)) = blueprint.sites.iter().find(|(name, _)| name.as_str() == site) else {
            return Err(Error::usage(format!("the blueprint declares no site `{site}`"))
                .hint(format!("its sites are {}", blueprint.sites.keys().join(", "))));
        };
        let provider = &declared.provider;
        if *provider != self.name {
            return Err(Error::usage(format!("the provider of the site `{site}` is `{provider}`"))
                .hint(format!("check the provider `{provider}` instead")));
        }

        let pinned = context.record()?.map_or_default(|record| record.pins.sites);
        let groups = || blueprint.groups.values().filter(|group| group.site == *name);
        for (path, host) in declared_hosts(blueprint, &pinned, name).into_iter().take(NODES.len()) {
            let Some(node) = path.node() else { continue };
            let group = groups().find(|group| group.machines.contains(&host));
            self.config.group_settings.extend(group.map(|group| (node.clone(), group.settings.clone())));
            self.config.hosts.extend(host.inventory().map(|host| (node, host.clone())));
            self.machines.extend(host.ssh().map(|machine| (path, machine.clone())));
        }
        if let Some(group) = groups().find(|group| group.machines.is_empty() && !group.settings.is_empty()) {
            self.config.group_settings =
                self.nodes().into_iter().map(|(node, _)| (node, group.settings.clone())).collect();
        }

        self.bastion =
            context.bastions(&context.platform().record_with_placeholders(None)).get(name).cloned();
        self.config.zones = blueprint.zones(name);
        self.config.image_source.clone_from(&declared.image);
        self.base_dir = Some(context.base_dir.clone());
        (self.config.site, self.settings) = (name.clone(), declared.settings.clone());
        Ok(())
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
        let hosts = ExistingHosts { machines: self.machines.clone(), ..ExistingHosts::default() };
        let hello = Hello {
            hosts: self.config.hosts.clone(),
            base_dir: self.base_dir.clone(),
            ..Hello::new(cluster.clone(), self.config.site.clone(), settings.clone())
        };
        providers::open(&self.name, hello, hosts, self.bastion.clone(), &world).await
    }

    /// The nodes to test with: the declared hosts, or else two generated names.
    fn nodes(&self) -> Vec<(NodeName, Option<ExistingMachine>)> {
        if !self.config.hosts.is_empty() {
            return self.config.hosts.keys().map(|node| (node.clone(), None)).collect();
        }
        if self.machines.is_empty() {
            let names = NODES.into_iter().filter_map(|name| name.parse().ok());
            return names.map(|name| (name, None)).collect();
        }
        let hosts = self.machines.iter();
        hosts.filter_map(|(path, host)| Some((path.name.parse().ok()?, Some(host.clone())))).collect()
    }
}

#[async_trait]
impl ProviderFactory for ProviderUnderTest {
    async fn open(&self, cluster: &ClusterId) -> Result<ProviderInstance, Failure> {
        self.opened(cluster, &self.settings).await.map_err(into_failure)
    }

    async fn open_unreachable(&self, cluster: &ClusterId) -> Option<Result<ProviderInstance, Failure>> {
        if self.unreachable.is_empty() {
            return None;
        }
        let mut settings = self.settings.clone();
        settings.extend(self.unreachable.clone());
        Some(self.opened(cluster, &settings).await.map_err(into_failure))
    }
}

pub struct ProviderCheckOptions<'a> {
    pub name: &'a str,
    /// The site settings. Ignored if `site` is given.
    pub settings: BTreeMap<String, Value>,
    /// A blueprint and the name of a site in it, which supplies the settings, image and hosts.
    pub site: Option<(&'a Path, &'a str)>,
    /// The values of that blueprint's variables.
    pub inputs: &'a VariableInputs,
    /// Overrides of the settings that make the provider's API unreachable.
    pub unreachable: BTreeMap<String, Value>,
    /// The names of the checks to run. All checks run if it is empty.
    pub checks: &'a [String],
}

pub struct ProviderCheckResult {
    /// The result of each check. `None` if the user cancelled the suite.
    pub outcomes: Option<Vec<CheckReport>>,
    /// Whether the suite's resources were deleted again.
    pub cleanup: Result<(), Error>,
}

fn select_checks(names: &[String]) -> Result<Vec<Check>, Error> {
    if names.is_empty() {
        return Ok(Check::ALL.to_vec());
    }
    let find = |name: &String| {
        Check::ALL.iter().copied().find(|check| check.name() == name).ok_or_else(|| {
            let known: Vec<&str> = Check::ALL.iter().map(|check| check.name()).collect();
            Error::usage(format!("there is no check `{name}`")).hint(suggestion(name, &known))
        })
    };
    names.iter().map(find).collect()
}

/// Runs the conformance suite, which creates, changes and deletes machines in two temporary clusters.
pub async fn check_provider(
    frontend: &dyn Frontend,
    options: ProviderCheckOptions<'_>,
) -> Result<ProviderCheckResult, Error> {
    let checks = select_checks(options.checks)?;
    let mut candidate = ProviderUnderTest::new(options)?;

    // Fail on a missing provider before asking for confirmation.
    let opened = candidate.opened(&candidate.config.clusters[0], &candidate.settings).await;
    let opened = opened.map_err(|error| error.into_error(""))?;
    if candidate.config.image_source.is_some() && !opened.provider.capabilities().image_sources {
        let text = format!("provider `{}` cannot boot machines from the site's `image`", candidate.name);
        return Err(Error::new(ErrorClass::InvalidBlueprint, text).hint("remove `image` from the site"));
    }
    if let Some(images) = opened.provider.images() {
        candidate.config.image = Some(images.find(RELEASE, Architecture::Amd64).await?);
    }
    drop(opened);

    for host in candidate.config.hosts.values() {
        frontend.note(&format!("warning: the checks overwrite the root disk of host `{}`\n", host.name));
    }
    approve(frontend, Confirmation::CheckProvider(&candidate.name))?;

    let suite = Suite::new(&candidate, &candidate.config).only(&checks);
    let mut report = |outcome: &CheckReport| frontend.report(Report::ProviderCheck(outcome));
    let cancel = frontend.cancellation();
    let outcomes = tokio::select! {
        outcomes = suite.run(&mut report) => Some(outcomes),
        () = cancel.wait() => None,
    };

    let cleanup = unless_forced(&cancel, suite.cleanup()).await?.map_err(|text| {
        Error::new(ErrorClass::Partial, text)
            .hint("delete the remaining resources manually; they have the label `castrum-cluster`")
    });
    Ok(ProviderCheckResult { outcomes, cleanup })
}
