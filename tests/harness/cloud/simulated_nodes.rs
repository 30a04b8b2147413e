//! Pairs emulated machines with simulated nodes, because an emulator's instances do not boot.
//!
//! ```text
//!   engine ──▶ HybridProvider ──▶ castrum-provider-CLOUD ──▶ emulator   all resources
//!                    └──────────▶ simulated world                       one node per existing machine
//! ```
//!
//! The simulated world holds only nodes. A node lives as long as its instance, so a new instance with the
//! same name is a new node.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use castrum_model::names::{ResourceKind, ResourcePath};
use castrum_provider::{
    Attachments, Capabilities, EnsureRequest, EnsureResponse, Failure, ImageLookup, Observation,
    ObservedResource, PowerControl, PowerState, ProcessProvider, Provider, RemoveOutcome, ResourceSpec,
};
use castrum_provider_sim::{Settings, Sim, World};

use crate::cluster::site;

/// A provider whose machines are in the emulator and whose nodes are simulated.
pub struct HybridProvider {
    cloud: Arc<ProcessProvider>,
    world: Arc<World>,
    sim: Sim,
    /// The `ensure` request that created each machine, kept even if its response was lost.
    requests: Mutex<BTreeMap<ResourcePath, EnsureRequest>>,
    /// The incarnation of each simulated node's machine.
    paired: Mutex<BTreeMap<ResourcePath, String>>,
}

/// The request and the incarnation of each machine.
#[derive(Clone)]
pub struct MachinePairs {
    requests: BTreeMap<ResourcePath, EnsureRequest>,
    pub(super) incarnations: BTreeMap<ResourcePath, String>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl HybridProvider {
    /// Simulates nodes in `world` for the machines that `cloud` creates.
    pub fn new(cloud: Arc<ProcessProvider>, world: &Arc<World>) -> Self {
        let sim =
            Sim::with(world, site(), Settings::instant()).expect("the simulator has no state file to load");
        let world = Arc::clone(world);
        Self { cloud, world, sim, requests: Mutex::default(), paired: Mutex::default() }
    }

    /// Returns a provider with the same nodes and another provider process.
    #[must_use]
    pub fn with_cloud(&self, cloud: Arc<ProcessProvider>) -> Self {
        Self::from_pairs(cloud, &self.world, self.pairs())
    }

    /// Creates a provider whose machines are already paired with simulated nodes, as saved in `pairs`.
    pub fn from_pairs(cloud: Arc<ProcessProvider>, world: &Arc<World>, pairs: MachinePairs) -> Self {
        let requests = Mutex::new(pairs.requests);
        let paired = Mutex::new(pairs.incarnations);
        Self { requests, paired, ..Self::new(cloud, world) }
    }

    /// The current pairs of machines and nodes.
    pub fn pairs(&self) -> MachinePairs {
        MachinePairs { requests: lock(&self.requests).clone(), incarnations: lock(&self.paired).clone() }
    }

    /// Creates the simulated node of a machine, again if the instance changed, and copies the power state.
    async fn pair(&self, observed_resource: &mut ObservedResource) {
        let Some(incarnation) = observed_resource.machine.as_ref().map(|machine| machine.incarnation.clone())
        else {
            return self.unpair(&observed_resource.path).await;
        };
        if lock(&self.paired).get(&observed_resource.path) != Some(&incarnation) {
            self.unpair(&observed_resource.path).await;
            let request = lock(&self.requests).get(&observed_resource.path).cloned();
            let Some(request) = request.map(without_attachments) else { return };
            self.sim.ensure(&request).await.expect("the simulator accepts every machine");
            lock(&self.paired).insert(observed_resource.path.clone(), incarnation);
        }
        let node = self
            .sim
            .observe()
            .await
            .resources
            .remove(&observed_resource.path)
            .and_then(|observed_resource| observed_resource.machine);
        if let (Some(machine), Some(node)) = (&mut observed_resource.machine, node) {
            // Report the simulated creation time, because the engine uses the simulated clock.
            machine.created_at = node.created_at;
            let power = self.sim.power().expect("the provider supports power control");
            if machine.power == PowerState::Off && node.power != PowerState::Off {
                power.set(&observed_resource.path, PowerState::Off).await.expect("the simulated node exists");
            }
            if machine.power == PowerState::On && node.power == PowerState::Off {
                power.set(&observed_resource.path, PowerState::On).await.expect("the simulated node exists");
            }
        }
    }

    /// Removes the node of a deleted machine.
    async fn unpair(&self, path: &ResourcePath) {
        lock(&self.paired).remove(path);
        self.sim.remove(path).await.expect("the simulator removes the machine");
    }
}

/// Drops the machine's attachments, which exist only in the emulator.
fn without_attachments(mut request: EnsureRequest) -> EnsureRequest {
    if let ResourceSpec::Machine(spec) = &mut request.spec {
        spec.attached = Attachments::default();
    }
    request
}

#[async_trait]
impl Provider for HybridProvider {
    fn capabilities(&self) -> Capabilities {
        self.cloud.capabilities()
    }

    async fn observe(&self) -> Observation {
        let taken_at = self.world.now();
        let mut observation = self.cloud.observe().await;
        observation.taken_at = taken_at;
        for observed_resource in observation
            .resources
            .values_mut()
            .filter(|observed_resource| observed_resource.path.kind == ResourceKind::Machine)
        {
            self.pair(observed_resource).await;
        }
        let paired: Vec<ResourcePath> = lock(&self.paired).keys().cloned().collect();
        if observation.unobserved.is_empty() {
            for path in paired.iter().filter(|path| !observation.resources.contains_key(path)) {
                self.unpair(path).await;
            }
        }
        observation
    }

    async fn ensure(&self, request: &EnsureRequest) -> Result<EnsureResponse, Failure> {
        if request.path.kind != ResourceKind::Machine {
            return self.cloud.ensure(request).await;
        }
        if request.user_data.is_some() || !lock(&self.requests).contains_key(&request.path) {
            lock(&self.requests).insert(request.path.clone(), request.clone());
        }
        let mut ensured = self.cloud.ensure(request).await?;
        self.pair(&mut ensured.resource).await;
        Ok(ensured)
    }

    async fn remove(&self, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
        let removed = self.cloud.remove(path).await?;
        if path.kind == ResourceKind::Machine {
            self.unpair(path).await;
        }
        Ok(removed)
    }

    fn power(&self) -> Option<&dyn PowerControl> {
        self.cloud.power()
    }

    fn images(&self) -> Option<&dyn ImageLookup> {
        self.cloud.images()
    }

    async fn preflight(&self, machines: &[castrum_provider::MachineSpec]) -> Vec<Failure> {
        self.cloud.preflight(machines).await
    }
}
