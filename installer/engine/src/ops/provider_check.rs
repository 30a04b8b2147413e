//! Lists the installed providers, and runs the conformance suite against one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use castrum_model::names::{ClusterId, NodeName, ResourceKind, ResourcePath, SiteName};
use castrum_model::os::RELEASE;
use castrum_model::resource::{Abilities, ExistingMachine};
use castrum_planner::lock::existing_machines;
use castrum_provider::conformance::{Candidate, Ground, Opened, Outcome, Suite};
use castrum_provider::{
    Deadlines, Executable, Failure, FailureClass, Hello, ProcessProvider, ValidationRequest,
};
use castrum_provider_sim::World;
use futures_util::future::join_all;
use ring::rand::{SecureRandom as _, SystemRandom};
use serde_json::Value;

use super::context::Context;
use super::error::{Error, ErrorClass};
use super::frontend::{Confirmation, Frontend, Report};
use super::operation::unless_forced;
use super::providers::{self, BUILT_IN, OpenError, Place};

/// How long one check may take.
const PATIENCE: Duration = Duration::from_mins(30);
/// How long an executable may take to say what it is.
const INTRODUCTION: Duration = Duration::from_secs(5);

/// A provider that can be named in a blueprint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProviderInfo {
    /// Its name.
    pub name: String,
    /// Its executable; `None`: it is built in.
    pub path: Option<PathBuf>,
    /// Its version, if it tells.
    pub version: Option<String>,
    /// What it can do, or why it does not say so without a site.
    pub abilities: Result<Abilities, Failure>,
}

/// Lists the built-in providers and the provider executables.
pub async fn list_providers() -> Result<Vec<ProviderInfo>, Error> {
    let nobody = ClusterId::from_bytes([0; 6]);
    let site: SiteName = "list".parse().map_err(|error| Error::of(ErrorClass::Other, &error))?;
    let mut listed = Vec::new();
    for name in BUILT_IN {
        let world = World::new(nobody.clone());
        let abilities = match providers::open(name, place(&nobody, &site, &BTreeMap::new(), &world)).await {
            Ok(opened) => Ok(opened.provider.abilities()),
            Err(error) => Err(refused(error)),
        };
        let version = Some(env!("CARGO_PKG_VERSION").to_owned());
        listed.push(ProviderInfo { name: name.to_owned(), path: None, version, abilities });
    }
    let found = Executable::all(&providers::folders());
    let named = found.into_values().filter(|found| {
        // A blueprint could not name any other.
        !providers::is_built_in(found.name()) && found.name().parse::<SiteName>().is_ok()
    });
    listed.extend(join_all(named.map(|found| introduce(found, &nobody, &site))).await);
    Ok(listed)
}

/// What an executable says of itself, for a site that it need not know.
async fn introduce(found: Executable, cluster: &ClusterId, site: &SiteName) -> ProviderInfo {
    let (name, path) = (found.name().to_owned(), Some(found.path().to_owned()));
    let deadlines = Deadlines { greeting: INTRODUCTION, ..Deadlines::default() };
    let hello = Hello::new(cluster.clone(), site.clone(), BTreeMap::new());
    let (version, abilities) = match ProcessProvider::start(found, hello, deadlines).await {
        Ok(provider) => {
            let told: (_, Result<Abilities, _>) =
                (Some(provider.version().to_owned()), Ok(castrum_provider::Provider::abilities(&provider)));
            provider.shutdown().await;
            told
        }
        Err(failure) => (None, Err(failure)),
    };
    ProviderInfo { name, path, version, abilities }
}

fn place<'a>(
    cluster: &'a ClusterId,
    site: &'a SiteName,
    settings: &'a BTreeMap<String, Value>,
    world: &'a Arc<World>,
) -> Place<'a> {
    let (machines, former, listening) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
    Place {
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

/// A provider to be checked: by name, with the settings of a site.
struct Named {
    name: String,
    site: SiteName,
    settings: BTreeMap<String, Value>,
    /// Settings over those, under which the place does not answer.
    unreachable: BTreeMap<String, Value>,
    machines: BTreeMap<ResourcePath, ExistingMachine>,
    /// A world for each cluster, where they are simulated.
    worlds: Mutex<BTreeMap<ClusterId, Arc<World>>>,
}

impl Named {
    fn of(options: ProviderCheckOptions<'_>) -> Result<Self, Error> {
        let usage = |error: &dyn std::error::Error| Error::of(ErrorClass::Usage, error);

        // A provider's name is a label, as a site's is.
        let _: SiteName = options.name.parse().map_err(|error| usage(&error))?;
        let (site, settings, machines) = if let Some((file, site)) = options.site {
            of_blueprint(file, site, options.name)?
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
    ) -> Result<Opened, OpenError> {
        let world = {
            let mut worlds = self.worlds.lock().unwrap_or_else(PoisonError::into_inner);
            Arc::clone(worlds.entry(cluster.clone()).or_insert_with(|| World::new(cluster.clone())))
        };
        let place = place(cluster, &self.site, settings, &world);
        providers::open(&self.name, Place { machines: self.machines.clone(), ..place }).await
    }

    /// The nodes to check with: those of machines that exist already, or any.
    fn nodes(&self) -> Vec<(NodeName, Option<ExistingMachine>)> {
        if self.machines.is_empty() {
            let names = ["check-1", "check-2"].into_iter().filter_map(|name| name.parse().ok());
            return names.map(|name| (name, None)).collect();
        }
        let named = self.machines.iter().filter_map(|(path, machine)| {
            let node = path.name.parse().ok()?;
            Some((node, Some(machine.clone())))
        });
        named.collect()
    }

    fn zones(&self) -> Vec<String> {
        let zones = self.settings.get("zones").and_then(Value::as_array);
        zones.into_iter().flatten().filter_map(|zone| zone.as_str().map(str::to_owned)).collect()
    }

    /// What only the provider tells of the place.
    async fn learn(&self, ground: Ground, opened: &Opened) -> Result<Ground, Error> {
        let makes_subnets = opened.provider.abilities().kinds.contains(&ResourceKind::Subnet);
        if makes_subnets && ground.zones.is_empty() {
            let text = format!("no zone is known to make subnets of `{}` in", self.name);
            return Err(Error::new(ErrorClass::Usage, text).hint("name one: `--setting 'zones=[\"ZONE\"]'`"));
        }
        let Some(images) = opened.provider.images() else { return Ok(ground) };
        let found = images.find(RELEASE).await;
        Ok(Ground { image: Some(found.map_err(Error::from)?), ..ground })
    }
}

type OfBlueprint = (SiteName, BTreeMap<String, Value>, BTreeMap<ResourcePath, ExistingMachine>);

fn of_blueprint(file: &Path, site: &str, provider: &str) -> Result<OfBlueprint, Error> {
    let context = Context::load(file)?;
    let blueprint = &context.blueprint;
    let Some((name, declared)) = blueprint.sites.iter().find(|(name, _)| name.as_str() == site) else {
        let known: Vec<_> = blueprint.sites.keys().map(SiteName::as_str).collect();
        return Err(Error::new(ErrorClass::Usage, format!("the blueprint declares no site `{site}`"))
            .hint(format!("its sites are {}", known.join(", "))));
    };
    if declared.provider != provider {
        let text = format!("the provider of the site `{site}` is `{}`", declared.provider);
        return Err(Error::new(ErrorClass::Usage, text).hint(format!("check `{}`", declared.provider)));
    }
    let pinned = context.lock()?.map(|lock| lock.pins.sites).unwrap_or_default();
    Ok((name.clone(), declared.settings.clone(), existing_machines(blueprint, &pinned, name)))
}

#[async_trait]
impl Candidate for Named {
    async fn open(&self, cluster: &ClusterId) -> Result<Opened, Failure> {
        self.opened(cluster, &self.settings).await.map_err(refused)
    }

    async fn open_unreachable(&self, cluster: &ClusterId) -> Option<Result<Opened, Failure>> {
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
    pub outcomes: Option<Vec<Outcome>>,
    /// Whether the suite's resources were deleted again.
    pub cleanup: Result<(), Error>,
}

/// Runs the conformance suite, which creates, changes and deletes machines in two temporary clusters.
pub async fn check_provider(
    frontend: &dyn Frontend,
    options: ProviderCheckOptions<'_>,
) -> Result<ProviderCheckResult, Error> {
    let is_validated = options.site.is_some();
    let named = Named::of(options)?;
    if !is_validated {
        let request = ValidationRequest { settings: named.settings.clone(), zones: named.zones() };
        super::validation::check_arguments(&named.name, &named.site, &request)?;
    }
    let ground = Ground {
        site: named.site.clone(),
        clusters: [cluster_id()?, cluster_id()?],
        nodes: named.nodes(),
        zones: named.zones(),
        image: None,
        patience: PATIENCE,
    };
    // Whether it is there at all comes before any question.
    let opened = named.opened(&ground.clusters[0], &named.settings).await;
    let ground = named.learn(ground, &opened.map_err(|error| error.into_error(""))?).await?;
    frontend.confirm(Confirmation::CheckProvider(&named.name))?;
    let suite = Suite::new(&named, &ground);
    let mut report = |outcome: &Outcome| frontend.report(Report::ProviderCheck(outcome));
    let cancel = frontend.cancellation();
    let outcomes = tokio::select! {
        outcomes = suite.run(&mut report) => Some(outcomes),
        () = cancel.wait() => None,
    };
    let cleanup = unless_forced(&cancel, suite.sweep()).await?.map_err(left_over);
    Ok(ProviderCheckResult { outcomes, cleanup })
}

fn left_over(text: String) -> Error {
    Error::new(ErrorClass::Partial, text).hint("remove it by hand; it carries the label `castrum-cluster`")
}

fn cluster_id() -> Result<ClusterId, Error> {
    let mut bytes = [0; 6];
    let drawn = SystemRandom::new().fill(&mut bytes);
    drawn.map_err(|_| Error::new(ErrorClass::Other, "there is no chance to draw a cluster's id from"))?;
    Ok(ClusterId::from_bytes(bytes))
}
