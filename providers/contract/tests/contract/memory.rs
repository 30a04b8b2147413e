//! An in-memory provider with injectable flaws, usable directly or over the protocol.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use castrum_model::names::{ClusterId, ResourceKind, ResourcePath, SiteName, Timestamp};
use castrum_provider::conformance::{ProviderFactory, ProviderInstance, SuiteConfig};
use castrum_provider::{
    BootDevice, BootLog, BootStage, CallTimeouts, Capabilities, Change, Console, EnsureRequest,
    EnsureResponse, Failure, FailureClass, Hello, Launcher, LogContext, Observation, ObservedMachine,
    ObservedResource, PowerControl, PowerState, ProcessHandle, ProcessPipes, ProcessProvider, Progress,
    Provider, ProviderMetadata, RemoveOutcome, StageTime, UnobservedSite, serve,
};
use tokio::task::AbortHandle;

/// A deliberate violation of the contract.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flaw {
    /// The provider is correct.
    None,
    /// A preflight failure has no hint.
    NoHint,
    /// Power control is declared but fails as unsupported.
    PowerRefused,
    /// Unsupported resource kinds are created.
    CreatesUnsupportedKinds,
    /// `ensure` always returns `Changed`.
    AlwaysChanged,
    /// Concurrent `ensure` calls create two resources.
    CreatesDuplicates,
    /// An interrupted create is never completed.
    StuckAfterPartialCreate,
    /// An interrupted removal is never completed.
    StuckAfterPartialRemove,
    /// An update replaces the machine.
    Replaces,
    /// Every `ensure` reads the user data again.
    RereadsUserData,
    /// Removing an absent resource fails.
    RemoveFails,
    /// Removing one machine removes all.
    RemovesAll,
    /// The provider lists and changes resources of every cluster.
    IgnoresOwnership,
    /// An instance lists only the resources that it created.
    PrivateList,
    /// An unreachable backend is reported as empty.
    EmptyWhenUnreachable,
    /// `remove` returns `Absent` while the backend is unreachable.
    AbsentWhenUnreachable,
    /// Every failure is classified as transient.
    AllTransient,
    /// A network is deleted while it still has machines.
    RemovesNetworkInUse,
    /// `ensure` does not start a stopped machine.
    StaysOff,
    /// Setting the power state succeeds but has no effect.
    IgnoresPowerSet,
    /// Responses contain user data.
    LeaksUserData,
    /// Progress reports contain user data.
    ReportsUserData,
    /// The console is declared but not implemented.
    MissingConsole,
    /// The console is implemented but not declared.
    UndeclaredConsole,
    /// The boot stages are in reverse order.
    ReversedStages,
    /// Boot device selection is declared but fails as unsupported.
    MissingBootDevice,
    /// Boot device selection is implemented but not declared.
    UndeclaredBootDevice,
}

type Key = (ClusterId, ResourcePath);

/// The backend's state, shared by all provider instances.
#[derive(Default)]
pub struct BackendState {
    resources: BTreeMap<Key, StoredResource>,
    created_count: u64,
}

#[derive(Clone)]
struct StoredResource {
    observed: ObservedResource,
    user_data: Option<String>,
}

pub type SharedBackend = Arc<Mutex<BackendState>>;

/// One site of one cluster.
pub struct MemoryProvider {
    pub backend: SharedBackend,
    pub cluster: ClusterId,
    pub site: SiteName,
    pub flaw: Flaw,
    pub unreachable: bool,
    pub latency: Duration,
    pub created: Mutex<Vec<ResourcePath>>,
}

impl MemoryProvider {
    pub fn new(backend: &SharedBackend, hello: &Hello) -> Self {
        Self {
            backend: Arc::clone(backend),
            cluster: hello.cluster.clone(),
            site: hello.site.clone(),
            flaw: Flaw::None,
            unreachable: false,
            latency: Duration::ZERO,
            created: Mutex::default(),
        }
    }

    fn key(&self, path: &ResourcePath) -> Key {
        match self.flaw {
            // This flaw puts all clusters in one namespace.
            Flaw::IgnoresOwnership => (ClusterId::from_bytes([0; 6]), path.clone()),
            _ => (self.cluster.clone(), path.clone()),
        }
    }

    fn fail(&self, class: FailureClass, text: &str) -> Failure {
        let class = if self.flaw == Flaw::AllTransient { FailureClass::Transient } else { class };
        Failure::new(class, text)
    }

    fn check_reachable(&self) -> Result<(), Failure> {
        if self.unreachable {
            Err(self.fail(FailureClass::Transient, "the backend is unreachable"))
        } else {
            Ok(())
        }
    }

    fn begin(&self, request: &EnsureRequest) -> Result<Change, Failure> {
        let kinds = self.capabilities().kinds;
        if !kinds.contains(&request.path.kind) && self.flaw != Flaw::CreatesUnsupportedKinds {
            return Err(self.fail(FailureClass::Unsupported, "unsupported resource kind"));
        }
        let mut state = self.backend.lock().expect("a lock");
        let user_data = request.user_data.as_ref().map(|text| text.expose().to_owned());
        let key = self.key(&request.path);
        let number = state.created_count + 1;
        let known = state.resources.get(&key).filter(|stored| {
            let differs = stored.observed.spec != Some(request.spec.digest());
            !(differs && self.flaw == Flaw::Replaces)
        });
        let Some(mut stored) = known.cloned() else {
            state.created_count = number;
            let stored = StoredResource { observed: self.new_resource(request, number), user_data };
            let replaced = state.resources.insert(key, stored).is_some();
            return Ok(if replaced { Change::Changed } else { Change::Created });
        };
        let mut change = if stored.observed.ready { Change::Unchanged } else { Change::Created };
        if self.flaw == Flaw::AlwaysChanged || stored.observed.spec != Some(request.spec.digest()) {
            change = Change::Changed;
        }
        if self.flaw == Flaw::RereadsUserData && stored.user_data != user_data {
            (change, stored.user_data) = (Change::Changed, user_data);
        }
        stored.observed.spec = Some(request.spec.digest());
        if let Some(machine) = &mut stored.observed.machine
            && machine.power == PowerState::Off
            && self.flaw != Flaw::StaysOff
        {
            (change, machine.power) = (Change::Changed, PowerState::On);
        }
        state.resources.insert(key, stored);
        Ok(change)
    }

    fn new_resource(&self, request: &EnsureRequest, number: u64) -> ObservedResource {
        let machine = (request.path.kind == ResourceKind::Machine).then(|| ObservedMachine {
            address: Some([192, 0, 2, 1].into()),
            public_address: None,
            power: PowerState::On,
            created_at: Timestamp(1_000),
            incarnation: format!("life-{number}"),
            instance: None,
        });
        let spec = Some(request.spec.digest());
        let id = format!("thing-{number}");
        self.created.lock().expect("a lock").push(request.path.clone());
        ObservedResource {
            path: request.path.clone(),
            id,
            spec,
            ready: false,
            note: None,
            machine,
            address: None,
        }
    }

    fn finish(&self, request: &EnsureRequest) -> Result<ObservedResource, Failure> {
        let mut state = self.backend.lock().expect("a lock");
        let number = state.created_count + 1;
        let gone = || self.fail(FailureClass::NotReady, "the resource was removed during its creation");
        let stored = state.resources.get_mut(&self.key(&request.path)).ok_or_else(gone)?;
        stored.observed.ready = true;
        if self.flaw == Flaw::LeaksUserData {
            stored.observed.note = request.user_data.as_ref().map(|text| text.expose().to_owned());
        }
        let mut seen = stored.observed.clone();
        if self.flaw == Flaw::CreatesDuplicates && number.is_multiple_of(2) {
            seen.id = format!("twin-{number}-{}", self.created.lock().expect("a lock").len());
        }
        Ok(seen)
    }

    fn is_incomplete(&self, path: &ResourcePath) -> bool {
        let state = self.backend.lock().expect("a lock");
        state.resources.get(&self.key(path)).is_some_and(|stored| !stored.observed.ready)
    }

    fn machine<T>(
        &self,
        path: &ResourcePath,
        action: impl FnOnce(&mut ObservedMachine) -> T,
    ) -> Result<T, Failure> {
        if self.flaw == Flaw::PowerRefused {
            return Err(Failure::new(FailureClass::Unsupported, "no power"));
        }
        self.check_reachable()?;
        let mut state = self.backend.lock().expect("a lock");
        let none = || self.fail(FailureClass::Invalid, "there is no such machine");
        let stored = state.resources.get_mut(&self.key(path)).ok_or_else(none)?;
        stored.observed.machine.as_mut().map(action).ok_or_else(none)
    }
}

#[async_trait]
impl Provider for MemoryProvider {
    fn capabilities(&self) -> Capabilities {
        let kinds = vec![ResourceKind::Network, ResourceKind::Machine];
        Capabilities {
            provider: "memory".to_owned(),
            kinds,
            user_data: true,
            power: true,
            console: self.flaw != Flaw::UndeclaredConsole,
            boot_device: self.flaw != Flaw::UndeclaredBootDevice,
            ..Capabilities::default()
        }
    }

    async fn observe(&self) -> Observation {
        let taken_at = Timestamp(0);
        if let (Err(failure), false) = (self.check_reachable(), self.flaw == Flaw::EmptyWhenUnreachable) {
            let unobserved = UnobservedSite { site: self.site.clone(), kind: None, reason: failure.message };
            return Observation { unobserved: vec![unobserved], taken_at, ..Observation::default() };
        }
        let state = self.backend.lock().expect("a lock");
        let created = self.created.lock().expect("a lock").clone();
        let cluster = self.key(&"here/machine/x".parse().expect("a path")).0;
        let ours = state.resources.iter().filter(|((owner, path), _)| {
            *owner == cluster
                && !self.unreachable
                && (self.flaw != Flaw::PrivateList || created.contains(path))
        });
        let seen = ours.map(|((_, path), stored)| (path.clone(), stored.observed.clone())).collect();
        Observation { resources: seen, unobserved: Vec::new(), identity: None, taken_at }
    }

    async fn ensure(&self, request: &EnsureRequest) -> Result<EnsureResponse, Failure> {
        self.check_reachable()?;
        if self.flaw == Flaw::StuckAfterPartialCreate && self.is_incomplete(&request.path) {
            return Err(self.fail(FailureClass::Invalid, "a partly created resource exists"));
        }
        let change = self.begin(request)?;
        tokio::time::sleep(self.latency).await;
        match &request.user_data {
            Some(text) if self.flaw == Flaw::ReportsUserData => Progress::current().report(text.expose()),
            Some(_) => Progress::current().reached(BootStage::Power, "powered on"),
            None => {}
        }
        Ok(EnsureResponse { change, resource: self.finish(request)? })
    }

    async fn remove(&self, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
        if self.unreachable && self.flaw == Flaw::AbsentWhenUnreachable {
            return Ok(RemoveOutcome::Absent);
        }
        self.check_reachable()?;
        let key = self.key(path);
        let known = {
            let mut state = self.backend.lock().expect("a lock");
            let machines = state
                .resources
                .keys()
                .any(|(owner, other)| *owner == key.0 && other.kind == ResourceKind::Machine);
            if path.kind == ResourceKind::Network && machines && self.flaw != Flaw::RemovesNetworkInUse {
                return Err(self.fail(FailureClass::NotReady, "the network still has machines"));
            }
            let known = state.resources.get_mut(&key);
            if known.as_ref().is_some_and(|stored| !stored.observed.ready)
                && self.flaw == Flaw::StuckAfterPartialRemove
            {
                return Err(self.fail(FailureClass::Invalid, "a partly removed resource exists"));
            }
            known.map(|stored| stored.observed.ready = false).is_some()
        };
        if !known {
            return match self.flaw {
                Flaw::RemoveFails => Err(self.fail(FailureClass::Invalid, "the resource does not exist")),
                _ => Ok(RemoveOutcome::Absent),
            };
        }
        tokio::time::sleep(self.latency).await;
        let mut state = self.backend.lock().expect("a lock");
        state.resources.remove(&key);
        if self.flaw == Flaw::RemovesAll {
            state.resources.retain(|(_, other), _| other.kind != ResourceKind::Machine);
        }
        Ok(RemoveOutcome::Removed)
    }

    fn power(&self) -> Option<&dyn PowerControl> {
        Some(self)
    }

    fn console(&self) -> Option<&dyn Console> {
        (self.flaw != Flaw::MissingConsole).then_some(self)
    }

    async fn preflight(&self, _machines: &[castrum_provider::MachineSpec]) -> Vec<Failure> {
        match self.flaw {
            Flaw::NoHint => vec![self.fail(FailureClass::Denied, "not allowed")],
            _ => Vec::new(),
        }
    }
}

#[async_trait]
impl PowerControl for MemoryProvider {
    async fn state(&self, machine: &ResourcePath) -> Result<PowerState, Failure> {
        self.machine(machine, |machine| machine.power)
    }

    async fn set(&self, machine: &ResourcePath, desired: PowerState) -> Result<(), Failure> {
        let ignored = self.flaw == Flaw::IgnoresPowerSet;
        self.machine(machine, |machine| {
            if !ignored {
                machine.power = desired;
            }
        })
    }

    async fn kill(&self, machine: &ResourcePath) -> Result<(), Failure> {
        self.set(machine, PowerState::Off).await
    }

    async fn set_boot_device(&self, machine: &ResourcePath, _: BootDevice) -> Result<(), Failure> {
        if self.flaw == Flaw::MissingBootDevice {
            return Err(Failure::new(FailureClass::Unsupported, "no boot device"));
        }
        self.machine(machine, |_| ())
    }
}

#[async_trait]
impl Console for MemoryProvider {
    async fn read(&self, machine: &ResourcePath) -> Result<BootLog, Failure> {
        let at = Some(self.machine(machine, |machine| machine.created_at)?);
        let mut stages = vec![
            StageTime { stage: BootStage::Power, at },
            StageTime { stage: BootStage::CloudInit, at: None },
        ];
        if self.flaw == Flaw::ReversedStages {
            stages.reverse();
        }
        Ok(BootLog { stages, console: vec!["Booting from Hard Disk...".to_owned()] })
    }
}

pub const PROVIDER_INFO: ProviderMetadata =
    ProviderMetadata { name: "memory", version: "7", validate: |_| castrum_provider::Validation::default() };

/// Serves the in-memory provider over an in-memory pipe, with a new server task for each launch.
pub struct MemoryLauncher {
    pub backend: SharedBackend,
    pub flaw: Flaw,
    pub unreachable: bool,
    pub latency: Duration,
}

struct ServerTask(AbortHandle);

#[async_trait]
impl ProcessHandle for ServerTask {
    fn kill(&mut self) {
        self.0.abort();
    }

    async fn wait_for_exit(&mut self) -> String {
        "ended".to_owned()
    }
}

#[async_trait]
impl Launcher for MemoryLauncher {
    fn name(&self) -> &'static str {
        "memory"
    }

    async fn launch(&self, _: &LogContext) -> Result<ProcessPipes, Failure> {
        let backend = Arc::clone(&self.backend);
        let flaw = self.flaw;
        let unreachable = self.unreachable;
        let latency = self.latency;
        let (ours, theirs) = tokio::io::duplex(64 * 1024);
        let (reader, writer) = tokio::io::split(theirs);
        let make = async move |hello: Hello| {
            Ok(MemoryProvider { flaw, unreachable, latency, ..MemoryProvider::new(&backend, &hello) })
        };
        let serving = tokio::spawn(async move { drop(serve(PROVIDER_INFO, make, reader, writer).await) });
        let (reader, writer) = tokio::io::split(ours);
        let peer = Box::new(ServerTask(serving.abort_handle()));
        Ok(ProcessPipes { reader: Box::new(reader), writer: Box::new(writer), handle: peer })
    }
}

/// Opens the in-memory provider for the conformance suite, in-process or over the protocol.
pub struct MemoryFactory {
    pub backend: SharedBackend,
    pub flaw: Flaw,
    pub served: bool,
}

impl MemoryFactory {
    pub fn new(flaw: Flaw, served: bool) -> Self {
        Self { backend: SharedBackend::default(), flaw, served }
    }

    async fn open_instance(
        &self,
        cluster: &ClusterId,
        unreachable: bool,
    ) -> Result<ProviderInstance, Failure> {
        let hello = hello(cluster.clone());
        let backend = Arc::clone(&self.backend);
        let flaw = self.flaw;
        let latency = Duration::from_millis(20);
        if self.served {
            let served = MemoryLauncher { backend, flaw, unreachable, latency };
            let provider = ProcessProvider::start(served, hello, CallTimeouts::default()).await?;
            return Ok(ProviderInstance::process(provider));
        }
        Ok(ProviderInstance::in_process(MemoryProvider {
            flaw,
            unreachable,
            latency,
            ..MemoryProvider::new(&backend, &hello)
        }))
    }
}

#[async_trait]
impl ProviderFactory for MemoryFactory {
    async fn open(&self, cluster: &ClusterId) -> Result<ProviderInstance, Failure> {
        self.open_instance(cluster, false).await
    }

    async fn open_unreachable(&self, cluster: &ClusterId) -> Option<Result<ProviderInstance, Failure>> {
        Some(self.open_instance(cluster, true).await)
    }
}

pub fn hello(cluster: ClusterId) -> Hello {
    Hello::new(cluster, "here".parse().expect("a name"), BTreeMap::new())
}

pub fn suite_config() -> SuiteConfig {
    let clusters = [ClusterId::from_bytes([7; 6]), ClusterId::from_bytes([8; 6])];
    SuiteConfig::new("here".parse().expect("a name"), clusters, Duration::from_secs(20))
}
