//! Runs the engine against a simulated world, for tests and benchmarks.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use castrum_config::user_data::{UserDataInputs, user_data};
use castrum_model::boot::BootConfig;
use castrum_model::keys::{NodeCertificate, PublicKeys, RotationStage};
use castrum_model::manifest::Peer;
use castrum_model::membership::MemberList;
use castrum_model::names::{ComponentName, Digest, NodeName, Role, Timestamp};
use castrum_model::trust::JoinToken;
use castrum_planner::desired::Desired;
use castrum_planner::event::{Event, EventKind};
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Action, Step};
use castrum_planner::record::{ClusterRecord, ClusterState, StateChange};
use castrum_provider::{Clock, Failure, FailureClass, Provider, UserData};
use castrum_provider_sim::{Settings, Sim, World};
use castrum_reconcile::cancel::{Cancel, Canceller};
use castrum_reconcile::{Engine, EngineError, Outcome, ProjectPort, Sites, UserDataByNode};
use castrum_state::events::{Events, Listener};

use crate::cluster::{Cluster, site};
use crate::keyring::Keyring;

/// A simulated world and the project state that persists across engine runs.
pub struct Harness {
    /// The declared cluster.
    pub cluster: Cluster,
    /// The simulated world.
    pub world: Arc<World>,
    /// The state file and keyring.
    pub project: Arc<MemoryProject>,
    /// The simulated provider.
    pub sim: Arc<Sim>,
}

/// Records the events of a run.
#[derive(Debug, Clone, Default)]
pub struct EventRecorder(Arc<Mutex<Vec<Event>>>);

impl EventRecorder {
    /// All recorded events.
    pub fn all(&self) -> Vec<Event> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The ids of the started steps, in order.
    pub fn started(&self) -> Vec<String> {
        let started = |event: Event| match event.kind {
            EventKind::StepStarted { id, .. } => Some(id.to_string()),
            _ => None,
        };
        self.all().into_iter().filter_map(started).collect()
    }

    /// How many steps failed.
    pub fn failures(&self) -> usize {
        self.all().iter().filter(|event| matches!(event.kind, EventKind::StepFailed { .. })).count()
    }
}

impl Listener for EventRecorder {
    fn on_event(&mut self, event: &Event) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(event.clone());
    }
}

impl Harness {
    /// Creates a harness on an empty simulated world with one site.
    pub fn new(cluster: Cluster, settings: Settings) -> Self {
        let world = World::new(cluster.record.pins.cluster_id.clone());
        Self::with_world(world, cluster, settings)
    }

    /// Creates a harness on an existing world. `settings` configure the simulated provider.
    pub fn with_world(world: Arc<World>, cluster: Cluster, settings: Settings) -> Self {
        let settings = Settings { cloud: cluster.is_cloud(), ..settings };
        let sim =
            Arc::new(Sim::with(&world, site(), settings).expect("the simulator has no state file to load"));
        let project = Arc::new(MemoryProject::new(cluster.record.clone()));
        project.clock.get_or_init(|| world.clock());
        Self { cluster, world, project, sim }
    }

    /// Changes the behaviour of the simulated provider from now on.
    pub fn set_settings(&mut self, settings: Settings) {
        let settings = Settings { cloud: self.cluster.is_cloud(), ..settings };
        self.sim = Arc::new(
            Sim::with(&self.world, site(), settings).expect("the simulator has no state file to load"),
        );
    }

    /// Resolves the desired state from the current blueprint and state file.
    pub fn desired(&self) -> Desired {
        let mut desired =
            self.cluster.desired_with(&self.project.cluster_record()).with_keys(self.project.keys());
        desired.eventually_consistent_sites =
            (self.sim.capabilities().stale_ms > 0).then(site).into_iter().collect();
        desired
    }

    /// Creates a fresh engine, as a new process would, with its event recorder and canceller.
    pub fn engine(&self) -> (Engine, EventRecorder, Canceller) {
        let recorder = EventRecorder::default();
        let (engine, canceller) = self.engine_with_listeners(vec![Box::new(recorder.clone())]);
        (engine, recorder, canceller)
    }

    /// Creates a fresh engine that sends its events to `listeners`.
    pub fn engine_with_listeners(&self, listeners: Vec<Box<dyn Listener>>) -> (Engine, Canceller) {
        let (canceller, cancel) = Cancel::new();
        let clock = self.world.clock();
        let provider: Arc<dyn Provider> = Arc::clone(&self.sim) as Arc<dyn Provider>;
        let engine = Engine {
            sites: Sites(BTreeMap::from([(site(), provider)])),
            fleet: self.world.fleet(),
            events: Events::new("test", Arc::clone(&clock), listeners),
            clock,
            project: Arc::clone(&self.project) as Arc<dyn ProjectPort>,
            cancel,
            evacuations: None,
            deletions: None,
        };
        (engine, canceller)
    }

    /// Runs `apply` on a fresh engine. Returns the outcome and the recorded events.
    pub async fn apply(&self) -> Result<(Outcome, EventRecorder), EngineError> {
        let (engine, recorder, _canceller) = self.engine();
        Ok((engine.converge(self.desired()).await?, recorder))
    }

    /// Runs an `apply` that retries the changes that nodes rolled back.
    pub async fn apply_with_retry(&self, observed: &Observed) -> Result<Outcome, EngineError> {
        let (engine, _, _canceller) = self.engine();
        engine.converge(self.desired().with_retries(observed)).await
    }

    /// Runs `apply` up to five times, until a run ends with all sites observed. A run ends early if several
    /// provider calls fail in a row.
    pub async fn apply_until_observed(&self) -> Result<Outcome, EngineError> {
        let mut outcome = self.apply().await?.0;
        for _ in 0..4 {
            if outcome.observed.unobserved.is_empty() {
                break;
            }
            outcome = self.apply().await?.0;
        }
        Ok(outcome)
    }

    /// Runs `apply` and abandons it, as a kill would, after `millis` virtual milliseconds if not finished.
    pub async fn apply_stopped_after(&self, millis: u64) {
        let (engine, _, _canceller) = self.engine();
        let clock = self.world.clock();
        let stopped = clock.sleep_until(clock.now().plus(millis));
        tokio::select! {
            outcome = engine.converge(self.desired()) => drop(outcome),
            () = stopped => {}
        }
    }

    /// Runs `destroy` on a fresh engine. Returns the outcome and the recorded events.
    pub async fn destroy(&self) -> (Outcome, EventRecorder) {
        let (engine, recorder, _canceller) = self.engine();
        (engine.destroy().await, recorder)
    }
}

/// An in-memory replacement for the project directory: the state file and the keyring.
pub struct MemoryProject {
    record: Mutex<ClusterRecord>,
    keyring: Keyring,
    member_lists: Mutex<Vec<(Timestamp, ComponentName, MemberList)>>,
    clock: OnceLock<Arc<dyn Clock>>,
    disk_full: AtomicBool,
}

impl MemoryProject {
    /// A project with this state file.
    pub fn new(record: ClusterRecord) -> Self {
        let keyring = Keyring::default();
        let clock = OnceLock::new();
        let disk_full = AtomicBool::new(false);
        Self { record: Mutex::new(record), keyring, member_lists: Mutex::default(), clock, disk_full }
    }

    /// Simulates a full CLI disk: while set, writes of keys and member lists fail.
    pub fn set_disk_full(&self, full: bool) {
        self.disk_full.store(full, Ordering::Relaxed);
    }

    /// Fails if the disk is full.
    fn check_writable(&self) -> Result<(), Failure> {
        let full = || Failure::new(FailureClass::Denied, "no space left on the CLI's disk");
        if self.disk_full.load(Ordering::Relaxed) { Err(full()) } else { Ok(()) }
    }

    /// Edits the state file.
    pub fn change(&self, change: impl FnOnce(&mut ClusterRecord)) {
        change(&mut self.record.lock().unwrap_or_else(PoisonError::into_inner));
    }

    /// Applies a change to the state.
    pub fn apply(&self, change: StateChange) {
        self.change(|record| record.state.apply(change));
    }

    /// Edits the public keys in the keyring.
    pub fn change_keys(&self, change: impl FnOnce(&mut PublicKeys)) {
        self.keyring.change(self.now(), change);
    }

    /// Creates the first fake keys. From then on, each node that joins `world` gets a certificate record.
    pub fn track_keys(&self, world: &Arc<World>) {
        self.keyring.track(world);
    }

    /// Every key rotation stage so far, with its start time.
    pub fn stages(&self) -> Vec<(Timestamp, PublicKeys)> {
        self.keyring.stages()
    }

    /// Every member list that was written, with its time.
    pub fn member_lists(&self) -> Vec<(Timestamp, ComponentName, MemberList)> {
        self.member_lists.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The current public keys.
    pub fn keys(&self) -> PublicKeys {
        self.keyring.keys()
    }

    fn now(&self) -> Timestamp {
        self.clock.get().map_or_default(|clock| clock.now())
    }

    /// The current state file.
    pub fn cluster_record(&self) -> ClusterRecord {
        self.record.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

#[async_trait]
impl ProjectPort for MemoryProject {
    async fn user_data(
        &self,
        desired: &Desired,
        observed: &Observed,
        steps: &[Step],
    ) -> Result<UserDataByNode, Failure> {
        let creates = |step: &Step| matches!(&step.action, Action::Ensure(ensure) if ensure.create);
        if steps.iter().any(creates) {
            self.check_writable()?;
        }
        let masters: Vec<Peer> = desired
            .nodes
            .iter()
            .filter(|(_, node)| node.role == Role::Master)
            .filter_map(|(name, node)| {
                let machine = observed.resources.get(&node.machine)?.machine.as_ref()?;
                Some(Peer::new(name.clone(), machine.address?))
            })
            .collect();
        let creates = steps.iter().filter_map(|step| match &step.action {
            Action::Ensure(ensure) if ensure.create => Some((step.action.node()?, ensure.joins)),
            _ => None,
        });
        Ok(creates
            .map(|(node, joins)| (node.clone(), node_user_data(desired, &masters, &node, joins)))
            .collect())
    }

    async fn change_state(&self, change: StateChange) -> Result<ClusterState, Failure> {
        if matches!(change, StateChange::SetMembers { .. }) {
            self.check_writable()?;
        }
        self.apply(change.clone());
        let state = self.cluster_record().state;
        if let StateChange::SetMembers { component, members } = change
            && state.members().get(&component) == Some(&members)
        {
            let mut written = self.member_lists.lock().unwrap_or_else(PoisonError::into_inner);
            written.push((self.now(), component, members));
        }
        Ok(state)
    }

    async fn renew(&self, node: &NodeName, _: Role, _: IpAddr) -> Result<NodeCertificate, Failure> {
        self.check_writable()?;
        Ok(self.keyring.renew(node, self.now()))
    }

    async fn advance_rotation(&self, from: RotationStage, nodes: &[NodeName]) -> Result<PublicKeys, Failure> {
        self.check_writable()?;
        self.keyring.advance(from, nodes, self.now())
    }
}

fn node_user_data(desired: &Desired, masters: &[Peer], node: &NodeName, joins: bool) -> UserData {
    let boot = joins.then(|| BootConfig {
        format_version: BootConfig::FORMAT,
        cluster: desired.cluster.clone(),
        node: node.clone(),
        role: desired.nodes[node].role,
        incarnation: 1,
        expires: 2_000_000_000,
        masters: masters.to_vec(),
        ca: "the certificate of the cluster".to_owned(),
        verify_key: "the key of manifests".to_owned(),
        agent: Some(desired.agent(node).digest.clone()),
        api_port: BootConfig::PORT,
        former_cas: Vec::new(),
        authorities: Vec::new(),
        verify_keys: Vec::new(),
    });
    let token = Digest::of(node.as_str().as_bytes());
    let token = JoinToken::parse(token.as_str()).expect("a digest is as long as a token");
    let keys = Vec::new();
    UserData::new(user_data(&UserDataInputs {
        node,
        authorized_keys: keys,
        token: &token,
        disks: Vec::new(),
        boot_config: boot.as_ref(),
        extra: None,
    }))
}

/// Runs a future in virtual time, and panics after six virtual hours.
pub fn on_sim(run: impl Future<Output = ()>) {
    let limited = async { tokio::time::timeout(Duration::from_hours(6), run).await };
    castrum_provider_sim::runtime()
        .expect("a runtime")
        .block_on(limited)
        .expect("the run finishes within six virtual hours");
}
