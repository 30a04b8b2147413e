//! One simulated site: the provider, and power control of its machines.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use castrum_model::names::{NodeName, ResourceKind, ResourcePath, Role, SiteName};
use castrum_model::resource::{MachineSpec, ObservedResource, ResourceSpec};
use castrum_provider::{
    Capabilities, Change, EnsureRequest, EnsureResponse, Failure, FailureClass, ImageLookup, Observation,
    PowerControl, PowerState, Provider, RemoveOutcome, SimulatedSite, UnobservedSite, idempotency_key,
};
use serde_json::Value;

use crate::audit::SimEventKind;
use crate::events::NodeEvent;
use crate::node::Node;
use crate::persistence::{WorldError, resume};
use crate::random::KeyedRng;
use crate::rate_limit::{Bucket, CallClass};
use crate::resources::CreateRequest;
use crate::settings::{Range, Settings, SettingsError};
use crate::state::{SiteState, WorldState};
use crate::world::World;

/// Why a simulated site cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum SimError {
    /// Its settings are not valid.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// The file that the `state` setting names cannot be used.
    #[error("failed to load the simulation state")]
    World(#[from] WorldError),
}

/// One simulated site.
#[derive(Debug)]
pub struct Sim {
    world: Arc<World>,
    site: SiteName,
    settings: Arc<Settings>,
    rng: KeyedRng,
}

impl Sim {
    /// Opens `site` in `world` with the settings from a blueprint.
    pub fn new(
        world: &Arc<World>,
        site: SiteName,
        settings: &BTreeMap<String, Value>,
    ) -> Result<Self, SimError> {
        Self::with(world, site, Settings::read(settings)?)
    }

    /// Opens `site` with parsed settings. If the site already exists, its settings are replaced.
    pub fn with(world: &Arc<World>, site: SiteName, settings: Settings) -> Result<Self, SimError> {
        if let Some(path) = &settings.state {
            world.persist_to(PathBuf::from(path))?;
        }
        let (rng, settings) = (KeyedRng::new(settings.seed), Arc::new(settings));
        world.with_state(|state| {
            let bucket = settings.bucket.map(|limit| Bucket::new(limit, state.time));
            let buckets =
                settings.buckets.iter().map(|(class, limit)| (*class, Bucket::new(*limit, state.time)));
            let rules =
                SiteState { settings: Arc::clone(&settings), rng, bucket, buckets: buckets.collect() };
            state.sites.insert(site.clone(), rules);
            state.resources.add_site(&site, settings.cidr);
            resume(state, &site);
        });
        Ok(Self { world: Arc::clone(world), site, settings, rng })
    }

    /// Simulates one API call: applies the rate limits and latency, and may fail before or after `effect`.
    async fn call<R>(
        &self,
        class: CallClass,
        path: Option<&ResourcePath>,
        effect: impl FnOnce(&mut WorldState, u64) -> Result<R, Failure>,
    ) -> Result<R, Failure> {
        let (verb, name) = (class.verb(), path.map_or("", |path| path.name.as_str()));
        let (nth, taken) = self.world.with_state(|state| {
            let (nth, now) = (state.count_call(format!("{}/{verb}/{name}", self.site)), state.time);
            (nth, state.sites.get_mut(&self.site).map_or(Ok(()), |rules| rules.take(class, now)))
        });
        if let Err(wait) = taken {
            let mut failure = Failure::new(FailureClass::Throttled, "simulated: rate limit exceeded");
            failure.retry_after_ms = Some(wait);
            return Err(failure);
        }
        self.inject_resource_faults(verb, if name.is_empty() { verb } else { name }).await?;
        let faults = &self.settings.faults;
        let latency = self.rng.within(self.settings.latency(class), (verb, name, nth));
        self.world.clock.sleep(latency / 2).await;
        if self.rng.with_probability(faults.before, ("before", verb, name, nth)) {
            return Err(Failure::new(FailureClass::Transient, "simulated: the request failed"));
        }
        let remembered = path.filter(|_| faults.stale > 0);
        let result = self.world.change(|state| {
            if let Some(path) = remembered {
                state.history.record_initial(&state.resources, path);
            }
            let result = effect(state, latency - latency / 2);
            if let Some(path) = remembered {
                state.history.record(&state.resources, path, state.time);
            }
            result
        });
        self.world.clock.sleep(latency - latency / 2).await;
        if self.rng.with_probability(faults.after, ("after", verb, name, nth)) {
            return Err(Failure::new(FailureClass::Transient, "simulated: the response was lost"));
        }
        result
    }

    /// Applies the faults that affect every call for the resource `name`.
    async fn inject_resource_faults(&self, verb: &str, name: &str) -> Result<(), Failure> {
        let faults = &self.settings.faults;
        if faults.hangs.contains(name) {
            std::future::pending::<()>().await;
        }
        let refusals = [
            (&faults.denied, FailureClass::Denied, "not allowed to"),
            (&faults.dead, FailureClass::Transient, "no response to"),
            (&faults.foreign, FailureClass::NotOwned, "another owner's resource; refusing to"),
        ];
        for (names, class, prefix) in refusals {
            if names.contains(name) {
                let failure = Failure::new(class, format!("simulated: {prefix} {verb} `{name}`"));
                return Err(failure.with_hint("remove the name from the site's `faults`"));
            }
        }
        Ok(())
    }

    fn supports(&self, kind: ResourceKind) -> bool {
        match kind {
            ResourceKind::Image => self.settings.image,
            ResourceKind::Network | ResourceKind::Machine => true,
            _ => self.settings.cloud,
        }
    }

    fn check_image(&self, machine: &MachineSpec) -> Result<(), Failure> {
        match machine.image.as_ref().filter(|image| self.settings.faults.missing_images.contains(*image)) {
            Some(image) => Err(Failure::new(
                FailureClass::Invalid,
                format!("simulated: the image `{image}` does not exist"),
            )
            .with_hint("run `castrum upgrade --images` to pin the newest image")),
            None => Ok(()),
        }
    }

    fn unobserved(&self, reason: &str) -> UnobservedSite {
        UnobservedSite { site: self.site.clone(), kind: None, reason: reason.to_owned() }
    }

    /// The resources that the site's `nth` observation returns.
    fn observe_resources(
        &self,
        state: &mut WorldState,
        nth: u32,
    ) -> BTreeMap<ResourcePath, ObservedResource> {
        let (faults, now) = (&self.settings.faults, state.time);
        let ages = Range::between(0, faults.stale);
        let age = |path: &ResourcePath| match faults.stale {
            0 => 0,
            _ => self.rng.within(ages, ("stale", &path.name, nth)),
        };
        if faults.stale == 0 {
            // The history is left over from settings that allowed stale reads.
            state.history = crate::history::ResourceHistory::default();
        }
        let mut observed = state.history.observe_site(&state.resources, &self.site, now, age);
        for path in state.lingering.iter().filter(|path| path.site == self.site) {
            observed.entry(path.clone()).or_insert_with(|| lingering_resource(path));
        }
        observed
    }

    /// Creates or updates the resource. A new resource is ready after `delay_ms`.
    fn create_or_update(
        &self,
        state: &mut WorldState,
        request: &EnsureRequest,
        delay_ms: u64,
    ) -> Result<Change, Failure> {
        let (path, now) = (&request.path, state.time);
        let spec = request.spec.digest();
        let dependencies = dependencies_of(request);
        if let Some(missing) = dependencies.iter().find(|dependency| !is_ready(state, dependency)) {
            let text = format!("simulated: the dependency `{missing}` is missing or not ready");
            return Err(Failure::new(FailureClass::NotReady, text));
        }
        if let Some(resource) = state.resources.find(path) {
            let off = resource.machine.as_ref().is_some_and(|machine| machine.power == PowerState::Off);
            if off {
                state.set_power(path, PowerState::On);
            }
            let changed = state.resources.change(path, &spec, &dependencies) || off;
            return Ok(if changed { Change::Changed } else { Change::Unchanged });
        }
        if path.kind == ResourceKind::Machine && request.user_data.is_none() {
            // The caller observed a machine that has since been deleted. A new one without user data could
            // never join.
            let text = format!("simulated: `{path}` cannot be created without user data");
            return Err(Failure::new(FailureClass::Invalid, text).with_hint("plan again"));
        }
        if let ResourceSpec::Machine(machine) = &request.spec {
            self.check_image(machine)?;
        }
        let full = self
            .settings
            .machines
            .is_some_and(|quota| state.resources.machines_in(&self.site) as u64 >= quota);
        if path.kind == ResourceKind::Machine && full {
            return Err(Failure::new(FailureClass::Exhausted, "simulated: the machine quota is exhausted"));
        }
        let key = idempotency_key(&state.cluster, path);
        let create = CreateRequest { path, key, spec, dependencies, ready_at: now.plus(delay_ms), now };
        if state.resources.create(create)
            && let ResourceSpec::Machine(machine) = &request.spec
        {
            let id = state.resources.find(path).map(|resource| resource.id.clone()).unwrap_or_default();
            let user_data = request.user_data.as_ref().map(castrum_provider::UserData::expose);
            let node = Node::new(machine.node.clone(), path.clone(), machine.role, id, user_data);
            add_node(state, &machine.node, node, delay_ms);
        }
        Ok(Change::Created)
    }
}

fn dependencies_of(request: &EnsureRequest) -> Vec<ResourcePath> {
    let site = &request.path.site;
    let path =
        |(kind, name): (ResourceKind, &str)| ResourcePath { site: site.clone(), kind, name: name.to_owned() };
    request.spec.dependencies().into_iter().map(path).collect()
}

fn is_ready(state: &WorldState, path: &ResourcePath) -> bool {
    state.resources.find(path).is_some_and(|resource| resource.ready_at <= state.time)
}

/// The observation of a deleted resource that stays visible.
fn lingering_resource(path: &ResourcePath) -> ObservedResource {
    let (note, path) = (Some("being deleted".to_owned()), path.clone());
    ObservedResource {
        id: format!("{}-gone", path.kind),
        path,
        spec: None,
        ready: false,
        note,
        machine: None,
    }
}

/// Adds the node of a new machine. Schedules its boot, and a hang if the site's faults call for one.
fn add_node(state: &mut WorldState, name: &NodeName, mut node: Node, delay_ms: u64) {
    let site = node.machine.site.clone();
    // Start with a new boot count, so that events for an earlier machine with this name are dropped.
    node.run.boot_count = state.resources.created;
    let boot_count = node.run.boot_count;
    state.nodes.insert(name.clone(), node);
    state.log_event(name, || SimEventKind::Created);
    let rules = &state.sites[&site];
    if let Some(after) = rules.settings.faults.freezes.get(name) {
        state.queue.add(state.time.plus(*after), name, boot_count, NodeEvent::Hang);
    }
    state.boot(name, delay_ms);
}

#[async_trait]
impl Provider for Sim {
    fn capabilities(&self) -> Capabilities {
        let kinds = ResourceKind::ALL.into_iter().filter(|kind| self.supports(*kind)).collect();
        let stale_ms = self.settings.faults.stale;
        let instance_type =
            |role| Some((role, [("instanceType".to_owned(), self.settings.instance_type.clone()?)].into()));
        Capabilities {
            provider: "sim".to_owned(),
            kinds,
            user_data: true,
            power: true,
            stale_ms,
            image_names: self.settings.newest_image.is_some(),
            immutable: self.settings.fixed.clone(),
            identity: self.settings.account.is_some(),
            machine_settings: Role::ALL.into_iter().filter_map(instance_type).collect(),
        }
    }

    async fn observe(&self) -> Observation {
        self.world.warm_up().await;
        let taken_at = self.world.now();
        let unobserved = |reason: &str| Observation {
            unobserved: vec![self.unobserved(reason)],
            taken_at,
            ..Default::default()
        };
        let response = self.call(CallClass::Observe, None, |state, _| {
            let nth = state.count_call(format!("{}/unobserved", self.site));
            Ok((self.observe_resources(state, nth), nth))
        });
        match response.await {
            Err(failure) => unobserved(&failure.message),
            Ok((_, nth))
                if self.rng.with_probability(self.settings.faults.unobserved, ("unobserved", nth)) =>
            {
                unobserved("simulated: the provider does not respond")
            }
            Ok((observed, _)) => Observation {
                resources: observed,
                unobserved: Vec::new(),
                identity: self.settings.account.clone(),
                taken_at,
            },
        }
    }

    async fn ensure(&self, request: &EnsureRequest) -> Result<EnsureResponse, Failure> {
        let kind = request.path.kind;
        if !self.supports(kind) {
            let text = format!("this simulated site does not support {kind} resources");
            return Err(Failure::new(FailureClass::Unsupported, text));
        }
        let class = match kind {
            ResourceKind::Image => CallClass::Image,
            ResourceKind::Machine => CallClass::Machine,
            _ => CallClass::Network,
        };
        let call = self.call(class, Some(&request.path), |state, delay_ms| {
            self.create_or_update(state, request, delay_ms)
        });
        let change = call.await?;
        let ready_at = self
            .world
            .with_state(|state| state.resources.find(&request.path).map(|resource| resource.ready_at));
        self.world.clock.sleep(ready_at.unwrap_or_default().since(self.world.now())).await;
        let observed = self.world.with_state(|state| {
            let now = state.time;
            state.resources.find(&request.path).map(|resource| resource.observe(&request.path, now))
        });
        let gone =
            || Failure::new(FailureClass::NotReady, "the resource was deleted while it was being created");
        Ok(EnsureResponse { change, resource: observed.ok_or_else(gone)? })
    }

    async fn remove(&self, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
        self.call(CallClass::Remove, Some(path), |state, _| {
            if self.settings.faults.held.contains(&path.name) {
                return Err(Failure::new(FailureClass::NotReady, "simulated: the resource is still in use"));
            }
            if path.kind == ResourceKind::Network && state.resources.machines_in(&self.site) > 0 {
                return Err(Failure::new(
                    FailureClass::NotReady,
                    "simulated: machines are still in the network",
                ));
            }
            if state.resources.is_used(path) {
                return Err(Failure::new(FailureClass::NotReady, "simulated: the resource is still in use"));
            }
            let existed = state.resources.remove(path);
            if self.settings.faults.lingers.contains(&path.name) {
                state.lingering.insert(path.clone());
            }
            if let (ResourceKind::Machine, Ok(name)) = (path.kind, path.name.parse::<NodeName>()) {
                state.lose_machine(&name, true);
            }
            Ok(if existed { RemoveOutcome::Removed } else { RemoveOutcome::Absent })
        })
        .await
    }

    fn power(&self) -> Option<&dyn PowerControl> {
        Some(self)
    }

    fn images(&self) -> Option<&dyn ImageLookup> {
        self.settings.newest_image.is_some().then_some(self)
    }

    async fn preflight(&self, machines: &[MachineSpec]) -> Vec<Failure> {
        machines.iter().find_map(|machine| self.check_image(machine).err()).into_iter().collect()
    }

    fn simulation(&self) -> Option<SimulatedSite> {
        Some(SimulatedSite { fleet: self.world.fleet(), clock: self.world.clock() })
    }
}

#[async_trait]
impl ImageLookup for Sim {
    async fn find(&self, release: &str) -> Result<String, Failure> {
        let missing = || Failure::new(FailureClass::Invalid, format!("there is no image of `{release}`"));
        self.settings.newest_image.clone().ok_or_else(missing)
    }
}

#[async_trait]
impl PowerControl for Sim {
    async fn state(&self, machine: &ResourcePath) -> Result<PowerState, Failure> {
        self.call(CallClass::Power, Some(machine), |state, _| power_of(state, machine)).await
    }

    async fn set(&self, machine: &ResourcePath, desired: PowerState) -> Result<(), Failure> {
        self.call(CallClass::Power, Some(machine), |state, _| {
            power_of(state, machine)?;
            state.set_power(machine, desired);
            Ok(())
        })
        .await
    }

    async fn kill(&self, machine: &ResourcePath) -> Result<(), Failure> {
        self.set(machine, PowerState::Off).await
    }
}

fn power_of(state: &WorldState, path: &ResourcePath) -> Result<PowerState, Failure> {
    let machine = state.resources.find(path).and_then(|resource| resource.machine.as_ref());
    let missing = || Failure::new(FailureClass::Invalid, format!("there is no machine `{path}`"));
    machine.map(|machine| machine.power).ok_or_else(missing)
}
