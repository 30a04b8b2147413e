//! One simulated site: the provider, and power control of its machines.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use castrum_model::names::{NodeName, ResourceKind, ResourcePath, Role, SiteName};
use castrum_model::network::parse_cidr;
use castrum_model::os::Architecture;
use castrum_model::resource::{MachineSpec, ObservedResource, ResourceSpec};
use castrum_provider::{
    BootDevice, BootLog, BootStage, Capabilities, Change, Console, EnsureRequest, EnsureResponse, Failure,
    FailureClass, ImageLookup, Observation, PowerControl, PowerState, Progress, Provider, RemoveOutcome,
    SimulatedSite, StageTime, UserData, idempotency_key, resource_status,
};
use serde_json::Value;

use crate::audit::SimEventKind;
use crate::events::NodeEvent;
use crate::node::Node;
use crate::persistence::{WorldError, resume};
use crate::rate_limit::CallClass;
use crate::resources::{ResourceHistory, dependencies_of};
use crate::settings::{Range, Settings};
use crate::state::{SiteState, WorldState};
use crate::world::World;

/// Why a simulated site cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum SimError {
    #[error(transparent)]
    Settings(#[from] Failure),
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
        let settings = Arc::new(settings);
        world.with_state(|state| {
            state.sites.insert(site.clone(), SiteState::new(Arc::clone(&settings), state.time));
            state.resources.add_site(&site, settings.cidr.as_deref().and_then(parse_cidr));
            resume(state, &site);
        });
        Ok(Self { world: Arc::clone(world), site, settings })
    }

    /// Simulates one API call: applies the rate limits and latency, and may fail before or after `effect`.
    async fn call<R>(
        &self,
        class: CallClass,
        path: Option<&ResourcePath>,
        effect: impl FnOnce(&mut WorldState, u64) -> Result<R, Failure>,
    ) -> Result<R, Failure> {
        let verb = class.verb();
        let name = path.map_or("", |path| path.name.as_str());

        let (nth, admission) = self.world.with_state(|state| {
            let nth = state.count_call(format!("{}/{verb}/{name}", self.site));
            let now = state.time;
            (nth, state.sites.get_mut(&self.site).map_or(Ok(()), |site| site.take_token(class, now)))
        });
        if let Err(wait) = admission {
            let failure = Failure::new(FailureClass::Throttled, "simulated: rate limit exceeded");
            return Err(Failure { retry_after_ms: Some(wait), ..failure });
        }
        self.inject_resource_faults(verb, if name.is_empty() { verb } else { name }).await?;

        let faults = &self.settings.faults;
        let latency = self.settings.rng().within(self.settings.latency(class), (verb, name, nth));
        let request_ms = latency / 2;
        let response_ms = latency - request_ms;

        self.world.clock.sleep(request_ms).await;
        if self.settings.rng().with_probability(faults.before, ("before", verb, name, nth)) {
            return Err(Failure::transient("simulated: the request failed"));
        }

        let remembered = if faults.stale > 0 { path } else { None };
        let result = self.world.change(|state| {
            if let Some(path) = remembered {
                state.history.record_initial(&state.resources, path);
            }
            let result = effect(state, response_ms);
            if let Some(path) = remembered {
                state.history.record(&state.resources, path, state.time);
            }
            result
        });

        self.world.clock.sleep(response_ms).await;
        if self.settings.rng().with_probability(faults.after, ("after", verb, name, nth)) {
            return Err(Failure::transient("simulated: the response was lost"));
        }
        result
    }

    /// Hangs forever or returns an error if the site's `faults` list the resource `name` for that.
    async fn inject_resource_faults(&self, verb: &str, name: &str) -> Result<(), Failure> {
        let faults = &self.settings.faults;
        if faults.hangs.contains(name) {
            std::future::pending::<()>().await;
        }
        let refusals = [
            (&faults.denied, FailureClass::Denied, "not allowed to"),
            (&faults.dead, FailureClass::Transient, "no response when trying to"),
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
            ResourceKind::Leftover => false,
            _ => self.settings.cloud,
        }
    }

    fn check_image(&self, machine: &MachineSpec) -> Result<(), Failure> {
        let missing = machine.image.as_ref().and_then(|image| self.settings.faults.missing_images.get(image));
        let Some(image) = missing else { return Ok(()) };
        Err(Failure::invalid(format!("simulated: the image `{image}` does not exist"))
            .with_hint("run `castrum upgrade --images` to pin the newest image"))
    }

    /// The resources that the site's `nth` observation returns.
    fn observe_resources(&self, state: &WorldState, nth: u32) -> BTreeMap<ResourcePath, ObservedResource> {
        let faults = &self.settings.faults;
        let now = state.time;
        let ages = Range::between(0, faults.stale);
        let age = |path: &ResourcePath| self.settings.rng().within(ages, ("stale", &path.name, nth));
        let mut observed = state.history.observe_site(&state.resources, &self.site, now, age);
        for path in state.lingering.iter().filter(|path| path.site == self.site) {
            observed.entry(path.clone()).or_insert_with(|| lingering_resource(path));
        }
        observed
    }

    /// Creates or updates the resource, and powers on a machine that is off. A new one takes `delay_ms`.
    fn create_or_update(
        &self,
        state: &mut WorldState,
        request: &EnsureRequest,
        delay_ms: u64,
    ) -> Result<Change, Failure> {
        let path = &request.path;
        let now = state.time;

        let is_ready =
            |path: &ResourcePath| state.resources.find(path).is_some_and(|found| found.ready_at <= now);
        if let Some(missing) = dependencies_of(request).into_iter().find(|dependency| !is_ready(dependency)) {
            let text = format!("simulated: the dependency `{missing}` is missing or not ready");
            return Err(Failure::not_ready(text));
        }

        if let Some(resource) = state.resources.find(path) {
            let off = resource.machine.as_ref().is_some_and(|machine| machine.power == PowerState::Off);
            if off {
                state.set_power(path, PowerState::On);
            }
            let is_updated = state.resources.update(request);
            return Ok(if is_updated || off { Change::Changed } else { Change::Unchanged });
        }

        if path.kind == ResourceKind::Machine && request.user_data.is_none() {
            // The caller observed a machine that has since been deleted. A new one without user data could
            // never join.
            let text = format!("simulated: `{path}` cannot be created without user data");
            return Err(Failure::invalid(text).with_hint("plan again"));
        }
        if let ResourceSpec::Machine(machine) = &request.spec {
            self.check_image(machine)?;
        }
        let is_full = |quota| state.resources.machines_in(&self.site) as u64 >= quota;
        if path.kind == ResourceKind::Machine && self.settings.machines.is_some_and(is_full) {
            return Err(Failure::exhausted("simulated: the machine quota is exhausted"));
        }

        let created = state.resources.create(request, idempotency_key(&state.cluster, path), now, delay_ms);
        if let (Some(id), ResourceSpec::Machine(machine)) = (created, &request.spec) {
            let name = &machine.node;
            let user_data = request.user_data.as_ref().map(UserData::expose);
            let mut node = Node::new(name.clone(), path.clone(), machine.role, id, user_data);
            // Start with a new boot count, so that events for an earlier machine with this name are dropped.
            node.run.boot_count = state.resources.created;
            if let Some(freeze) = self.settings.faults.freezes.get(name) {
                state.queue.add(now.plus(freeze.after), name, node.run.boot_count, NodeEvent::Hang);
            }
            state.nodes.insert(name.clone(), node);
            state.log_event(name, || SimEventKind::Created);
            state.boot(name, delay_ms);
        }
        Ok(Change::Created)
    }
}

/// The observation of a deleted resource that stays visible.
fn lingering_resource(path: &ResourcePath) -> ObservedResource {
    resource_status(path.clone(), format!("{}-gone", path.kind), None, Some("being deleted".to_owned()))
}

#[async_trait]
impl Provider for Sim {
    fn capabilities(&self) -> Capabilities {
        let kinds = ResourceKind::ALL.iter().copied().filter(|kind| self.supports(*kind)).collect();
        let stale_ms = self.settings.faults.stale;
        let instance_type =
            |role| Some((role, [("instanceType".to_owned(), self.settings.instance_type.clone()?)].into()));
        Capabilities {
            provider: "sim".to_owned(),
            architectures: Architecture::ALL.into(),
            kinds,
            user_data: true,
            power: true,
            console: self.settings.console,
            boot_device: self.settings.console,
            warnings: self.settings.warnings.clone(),
            stale_ms,
            image_names: self.settings.newest_image.is_some(),
            zones: self.settings.zones.clone(),
            immutable: self.settings.fixed.clone(),
            identity: self.settings.account.is_some(),
            machine_settings: Role::ALL.into_iter().filter_map(instance_type).collect(),
            ..Capabilities::default()
        }
    }

    async fn observe(&self) -> Observation {
        self.world.warm_up();
        let faults = &self.settings.faults;
        let taken_at = self.world.now();
        let failed = |reason| Observation::failed(&self.site, reason, taken_at);
        let response = self.call(CallClass::Observe, None, |state, _| {
            if faults.stale == 0 {
                // Drop any history that is left from earlier settings that allowed stale reads.
                state.history = ResourceHistory::default();
            }
            let nth = state.count_call(format!("{}/unobserved", self.site));
            Ok((self.observe_resources(state, nth), nth))
        });
        match response.await {
            Err(failure) => failed(failure.message),
            Ok((_, nth)) if self.settings.rng().with_probability(faults.unobserved, ("unobserved", nth)) => {
                failed("simulated: the provider does not respond".to_owned())
            }
            Ok((resources, _)) => {
                let identity = self.settings.account.clone();
                Observation { resources, unobserved: Vec::new(), identity, taken_at }
            }
        }
    }

    async fn ensure(&self, request: &EnsureRequest) -> Result<EnsureResponse, Failure> {
        let kind = request.path.kind;
        if !self.supports(kind) {
            let text = format!("this simulated site does not support {kind} resources");
            return Err(Failure::unsupported(text));
        }

        let class = match kind {
            ResourceKind::Image => CallClass::Image,
            ResourceKind::Machine => CallClass::Machine,
            _ => CallClass::Network,
        };
        let path = &request.path;
        let world = &self.world;
        let call = self.call(class, Some(path), |state, delay| self.create_or_update(state, request, delay));
        let change = call.await?;
        if self.settings.console && kind == ResourceKind::Machine && change == Change::Created {
            Progress::current().reached(BootStage::Power, "simulated: the machine was started");
        }

        let ready_at = world.with_state(|state| Some(state.resources.find(path)?.ready_at));
        world.clock.sleep(ready_at.unwrap_or_default().since(world.now())).await;
        let observed = world.with_state(|state| Some(state.resources.find(path)?.observe(path, state.time)));
        let gone = || Failure::not_ready("the resource was deleted while it was being created");
        Ok(EnsureResponse { change, resource: observed.ok_or_else(gone)? })
    }

    async fn remove(&self, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
        self.call(CallClass::Remove, Some(path), |state, _| {
            let pinned = self.settings.faults.held.contains(&path.name);
            if !pinned && path.kind == ResourceKind::Network && state.resources.machines_in(&self.site) > 0 {
                let text = "simulated: machines are still in the network";
                return Err(Failure::not_ready(text));
            }
            if pinned || state.resources.is_used(path) {
                return Err(Failure::not_ready("simulated: the resource is still in use"));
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

    fn console(&self) -> Option<&dyn Console> {
        self.settings.console.then_some(self)
    }

    fn images(&self) -> Option<&dyn ImageLookup> {
        self.settings.newest_image.is_some().then_some(self)
    }

    async fn preflight(&self, machines: &[MachineSpec]) -> Vec<Failure> {
        let fault = self.inject_resource_faults("run", "preflight").await.err();
        let missing_image = || machines.iter().find_map(|machine| self.check_image(machine).err());
        fault.or_else(missing_image).into_iter().collect()
    }

    fn simulation(&self) -> Option<SimulatedSite> {
        let fleet = self.world.fleet();
        // Warm up before the caller reads the clock, so that the time does not count towards its timeouts.
        self.world.warm_up();
        Some(SimulatedSite { fleet, clock: self.world.clock() })
    }
}

#[async_trait]
impl ImageLookup for Sim {
    async fn find(&self, release: &str, architecture: Architecture) -> Result<String, Failure> {
        let missing = || Failure::invalid(format!("there is no {architecture} image of `{release}`"));
        self.settings.newest_image.clone().ok_or_else(missing)
    }
}

#[async_trait]
impl PowerControl for Sim {
    async fn state(&self, machine: &ResourcePath) -> Result<PowerState, Failure> {
        self.call(CallClass::Power, Some(machine), |state, _| power_of(state, machine)).await
    }

    async fn set(&self, machine: &ResourcePath, desired: PowerState) -> Result<(), Failure> {
        if desired == PowerState::Off && self.settings.faults.unstoppable.contains(&machine.name) {
            return Err(Failure::unsupported(format!("{} cannot be stopped", machine.name)));
        }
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

    async fn set_boot_device(&self, machine: &ResourcePath, device: BootDevice) -> Result<(), Failure> {
        if !self.settings.console {
            let text = "this simulated site cannot select a boot device";
            return Err(Failure::unsupported(text));
        }
        self.call(CallClass::Power, Some(machine), |state, _| {
            power_of(state, machine)?;
            if let Some(node) = machine.node().and_then(|name| state.nodes.get_mut(&name)) {
                node.boot_device = Some(device);
            }
            Ok(())
        })
        .await
    }
}

#[async_trait]
impl Console for Sim {
    async fn read(&self, machine: &ResourcePath) -> Result<BootLog, Failure> {
        self.world.with_state(|state| {
            power_of(state, machine)?;
            let Some(node) = machine.node().and_then(|name| state.nodes.get(&name)) else {
                return Ok(BootLog::default());
            };
            let stages = vec![
                StageTime { stage: BootStage::Power, at: Some(node.powered_at) },
                StageTime { stage: BootStage::CloudInit, at: node.booted_at },
            ];
            let device = match node.boot_device {
                None | Some(BootDevice::Disk) => "the root disk",
                Some(BootDevice::Network) => "the network",
                Some(BootDevice::Cd) => "the CD",
            };
            let mut console = vec![format!("simulated: booting from {device}")];
            console.extend(node.booted_at.map(|_| format!("{} login:", machine.name)));
            Ok(BootLog { stages, console })
        })
    }
}

fn power_of(state: &WorldState, path: &ResourcePath) -> Result<PowerState, Failure> {
    let machine = state.resources.find(path).and_then(|resource| resource.machine.as_ref());
    let missing = || Failure::invalid(format!("there is no machine `{path}`"));
    machine.map(|machine| machine.power).ok_or_else(missing)
}
