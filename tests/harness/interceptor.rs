//! Intercepts all side effects of the CLI. Every call and write is counted, and the CLI can be killed at any
//! of them: before the call, after its effect, or after its response.
//!
//! ```text
//!   engine ──▶ Interceptor ──▶ provider, fleet   a sent call takes effect even if the CLI is killed
//!                   ├────────▶ project           keyring and lock file
//!                   └────────▶ listeners         the journal
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;

use async_trait::async_trait;
use castrum_model::availability::{DecommissionProgress, DecommissionStep};
use castrum_model::keys::{NodeCertificate, PublicKeys, RotationStage};
use castrum_model::manifest::Blob;
use castrum_model::names::{NodeName, ResourcePath, Role, Timestamp};
use castrum_planner::desired::Desired;
use castrum_planner::event::{Event, EventKind};
use castrum_planner::observed::Observed;
use castrum_planner::plan::Step;
use castrum_planner::record::{ClusterState, StateChange};
use castrum_provider::{
    Capabilities, Clock, Enrollment, EnsureRequest, EnsureResponse, Failure, FailureClass, Fleet, FleetEvent,
    NodeEndpoint, Observation, PowerControl, PowerState, Provider, Publication, RemoveOutcome,
};
use castrum_reconcile::cancel::{Cancel, Canceller};
use castrum_reconcile::{Engine, ProjectPort, Sites, UserDataByNode};
use castrum_state::events::{Events, Listener};

use crate::cluster::site;
use crate::harness::Harness;

/// When the CLI is killed, relative to one of its operations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KillPoint {
    /// Before the call is sent or the write begins.
    Before,
    /// After the effect, before the response.
    AfterEffect,
    /// After the response, before it is recorded.
    AfterResponse,
}

/// One call, write or journal entry of the CLI.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InterceptedOperation {
    /// A short description.
    pub description: String,
    /// Whether this is a journal entry, which does not affect the simulated world.
    pub journal: bool,
    /// Identifies the state of the simulated world. A kill at two journal entries with the same marker leaves
    /// the same state.
    pub marker: ProgressMarker,
}

/// Identifies how far a run has progressed: the time, the number of calls sent, and the number of calls
/// completed.
pub type ProgressMarker = (Timestamp, usize, usize);

/// Counts operations and injects faults. Clones share their state.
#[derive(Clone)]
pub struct Interceptor {
    clock: Arc<dyn Clock>,
    log: Arc<Mutex<OperationLog>>,
}

#[derive(Debug, Default)]
struct OperationLog {
    operations: Vec<InterceptedOperation>,
    kill_at: Option<(usize, KillPoint)>,
    killed: bool,
    sent: usize,
    completed: usize,
    /// The percentage of responses to drop, and the state of the random number generator.
    response_loss: Option<(u64, u64)>,
}

impl Interceptor {
    /// Creates an interceptor that drops `percent` of the responses after the call took effect. Observations
    /// are never dropped.
    pub fn dropping_responses(harness: &Harness, percent: u64, seed: u64) -> Self {
        let interceptor = Self::new(harness, None);
        interceptor.log().response_loss = Some((percent, seed));
        interceptor
    }

    /// Creates an interceptor that kills the CLI at `kill_at`: the index of an operation and a point within
    /// it.
    pub fn new(harness: &Harness, kill_at: Option<(usize, KillPoint)>) -> Self {
        Self {
            clock: harness.world.clock(),
            log: Arc::new(Mutex::new(OperationLog { kill_at, ..OperationLog::default() })),
        }
    }

    /// Creates a fresh engine whose side effects all pass through this interceptor.
    pub fn engine(&self, harness: &Harness) -> (Engine, Canceller) {
        let (canceller, cancel) = Cancel::new();
        let provider =
            Intercepted { interceptor: self.clone(), inner: Arc::clone(&harness.sim) as Arc<dyn Provider> };
        let sites = Sites(BTreeMap::from([(site(), Arc::new(provider) as Arc<dyn Provider>)]));
        let listeners: Vec<Box<dyn Listener>> = vec![Box::new(self.clone())];
        let engine = Engine {
            sites,
            fleet: Arc::new(Intercepted { interceptor: self.clone(), inner: harness.world.fleet() }),
            events: Events::new("interceptor", Arc::clone(&self.clock), listeners),
            clock: Arc::clone(&self.clock),
            project: Arc::new(Intercepted {
                interceptor: self.clone(),
                inner: Arc::clone(&harness.project) as Arc<dyn ProjectPort>,
            }),
            cancel,
            evacuations: None,
            deletions: None,
        };
        (engine, canceller)
    }

    /// All intercepted operations.
    pub fn operations(&self) -> Vec<InterceptedOperation> {
        self.log().operations.clone()
    }

    /// Polls `run` until it finishes or the CLI is killed. Returns `None` if the CLI was killed.
    pub async fn run_until_killed<T>(&self, run: impl Future<Output = T>) -> Option<T> {
        let mut run = pin!(run);
        std::future::poll_fn(|cx| match run.as_mut().poll(cx) {
            _ if self.log().killed => Poll::Ready(None),
            Poll::Ready(result) => Poll::Ready(Some(result)),
            Poll::Pending => Poll::Pending,
        })
        .await
    }

    fn log(&self) -> MutexGuard<'_, OperationLog> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records an operation and returns its index, or `None` if the CLI is killed here or was killed earlier.
    fn begin(&self, description: String, journal: bool) -> Option<usize> {
        let now = self.clock.now();
        let mut log = self.log();
        if log.killed {
            return None;
        }
        let nth = log.operations.len();
        let marker = (now, log.sent, log.completed);
        log.operations.push(InterceptedOperation { description, journal, marker });
        if log.kill_at == Some((nth, KillPoint::Before)) {
            log.killed = true;
            return None;
        }
        log.sent += usize::from(!journal);
        Some(nth)
    }

    /// Records that an operation took effect. Returns `false` if the CLI is killed before it sees the
    /// response.
    fn complete(&self, nth: usize) -> bool {
        let mut log = self.log();
        log.completed += 1;
        log.killed |= log.kill_at == Some((nth, KillPoint::AfterEffect));
        if log.killed {
            return false;
        }
        log.killed = log.kill_at == Some((nth, KillPoint::AfterResponse));
        true
    }

    /// Makes a remote call. Once sent, the call takes effect even if the CLI is killed.
    async fn send<T: Send + 'static>(
        &self,
        description: String,
        call: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let Some(nth) = self.begin(description, false) else { return pending().await };
        let response = tokio::spawn(call).await.expect("a call does not panic");
        if self.complete(nth) { response } else { pending().await }
    }

    /// Makes a remote call whose response may be dropped.
    async fn send_lossy<T: Send + 'static>(
        &self,
        description: String,
        call: impl Future<Output = Result<T, Failure>> + Send + 'static,
    ) -> Result<T, Failure> {
        let response = self.send(description, call).await;
        if self.drops_response() {
            return Err(Failure::new(FailureClass::Transient, "the interceptor dropped the response"));
        }
        response
    }

    fn drops_response(&self) -> bool {
        let mut log = self.log();
        let Some((percent, state)) = &mut log.response_loss else { return false };
        // Knuth's linear congruential generator. Its upper bits are random enough for a test.
        *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (*state >> 33) % 100 < *percent
    }

    /// Makes a local write.
    async fn write<T>(&self, description: String, write: impl Future<Output = T>) -> T {
        let Some(nth) = self.begin(description, false) else { return pending().await };
        let written = write.await;
        if self.complete(nth) { written } else { pending().await }
    }
}

impl Listener for Interceptor {
    fn on_event(&mut self, event: &Event) {
        let Some(nth) = self.begin(describe_event(&event.kind), true) else { return };
        let mut log = self.log();
        log.killed |=
            log.kill_at.is_some_and(|(kill_at, point)| kill_at == nth && point != KillPoint::Before);
    }
}

fn describe_event(event_kind: &EventKind) -> String {
    let text = serde_json::to_value(event_kind).unwrap_or_default();
    let kind =
        text.as_object().and_then(|map| map.values().find_map(|value| value.as_str().map(str::to_owned)));
    format!("journal {}", kind.unwrap_or_default())
}

/// Wraps a provider, fleet or project so that its calls pass through the interceptor.
struct Intercepted<T: ?Sized> {
    interceptor: Interceptor,
    inner: Arc<T>,
}

#[async_trait]
impl Provider for Intercepted<dyn Provider> {
    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    async fn observe(&self) -> Observation {
        let inner = Arc::clone(&self.inner);
        self.interceptor.send("observe".to_owned(), async move { inner.observe().await }).await
    }

    async fn ensure(&self, request: &EnsureRequest) -> Result<EnsureResponse, Failure> {
        let inner = Arc::clone(&self.inner);
        let request = request.clone();
        self.interceptor
            .send_lossy(format!("ensure {}", request.path), async move { inner.ensure(&request).await })
            .await
    }

    async fn remove(&self, path: &ResourcePath) -> Result<RemoveOutcome, Failure> {
        let inner = Arc::clone(&self.inner);
        let path = path.clone();
        self.interceptor.send_lossy(format!("remove {path}"), async move { inner.remove(&path).await }).await
    }

    fn power(&self) -> Option<&dyn PowerControl> {
        self.inner.power().is_some().then_some(self)
    }
}

#[async_trait]
impl PowerControl for Intercepted<dyn Provider> {
    async fn state(&self, machine: &ResourcePath) -> Result<PowerState, Failure> {
        let inner = Arc::clone(&self.inner);
        let machine = machine.clone();
        let call =
            async move { inner.power().expect("the provider supports power control").state(&machine).await };
        self.interceptor.send_lossy("power state".to_owned(), call).await
    }

    async fn set(&self, machine: &ResourcePath, request: PowerState) -> Result<(), Failure> {
        let inner = Arc::clone(&self.inner);
        let machine = machine.clone();
        let call = async move {
            inner.power().expect("the provider supports power control").set(&machine, request).await
        };
        self.interceptor.send_lossy("power set".to_owned(), call).await
    }

    async fn kill(&self, machine: &ResourcePath) -> Result<(), Failure> {
        let inner = Arc::clone(&self.inner);
        let machine = machine.clone();
        let call =
            async move { inner.power().expect("the provider supports power control").kill(&machine).await };
        self.interceptor.send_lossy("power kill".to_owned(), call).await
    }
}

#[async_trait]
impl Fleet for Intercepted<dyn Fleet> {
    fn set_endpoints(&self, nodes: Vec<NodeEndpoint>) {
        self.inner.set_endpoints(nodes);
    }

    async fn wait_for_first_contact(&self) {
        self.inner.wait_for_first_contact().await;
    }

    async fn enroll(&self, enrollment: &Enrollment) -> Result<(), Failure> {
        let inner = Arc::clone(&self.inner);
        let enrollment = enrollment.clone();
        let description = format!("enroll {}", enrollment.endpoint.peer.name);
        self.interceptor.send_lossy(description, async move { inner.enroll(&enrollment).await }).await
    }

    async fn upload(
        &self,
        node: &NodeName,
        blobs: &[Blob],
        sent: &(dyn Fn(u64) + Send + Sync),
    ) -> Result<(), Failure> {
        let inner = Arc::clone(&self.inner);
        let to = node.clone();
        let blobs = blobs.to_vec();
        let (sender, mut receiver) = tokio::sync::mpsc::unbounded_channel();
        let call =
            async move { inner.upload(&to, &blobs, &move |bytes| sender.send(bytes).unwrap_or(())).await };
        let mut call = pin!(self.interceptor.send_lossy(format!("upload to {node}"), call));
        loop {
            // Poll in a fixed order so that runs are reproducible.
            tokio::select! {
                biased;
                Some(bytes) = receiver.recv() => sent(bytes),
                response = &mut call => return response,
            }
        }
    }

    async fn publish(&self, manifests: &[Publication]) -> Result<BTreeMap<NodeName, String>, Failure> {
        let inner = Arc::clone(&self.inner);
        let manifests = manifests.to_vec();
        let nodes: BTreeSet<&str> = manifests.iter().map(|one| one.manifest.node.as_str()).collect();
        let description = format!("publish to {} nodes", nodes.len());
        self.interceptor.send_lossy(description, async move { inner.publish(&manifests).await }).await
    }

    async fn decommission(
        &self,
        node: &NodeName,
        stage: DecommissionStep,
    ) -> Result<DecommissionProgress, Failure> {
        let inner = Arc::clone(&self.inner);
        let target = node.clone();
        self.interceptor
            .send_lossy(
                format!("decommission {node}"),
                async move { inner.decommission(&target, stage).await },
            )
            .await
    }

    async fn next_events(&self) -> Vec<FleetEvent> {
        let events = self.inner.next_events().await;
        let killed = self.interceptor.log().killed;
        if killed { pending().await } else { events }
    }
}

#[async_trait]
impl ProjectPort for Intercepted<dyn ProjectPort> {
    async fn user_data(
        &self,
        desired: &Desired,
        observed: &Observed,
        steps: &[Step],
    ) -> Result<UserDataByNode, Failure> {
        self.interceptor.write("keyring".to_owned(), self.inner.user_data(desired, observed, steps)).await
    }

    async fn change_state(&self, change: StateChange) -> Result<ClusterState, Failure> {
        let subject = match &change {
            StateChange::SetMembers { component, .. } | StateChange::EndRestore { component, .. } => {
                component.to_string()
            }
            StateChange::BeginReplacement(node) | StateChange::ClearLifecycle(node) => node.to_string(),
            other => format!("{other:?}"),
        };
        self.interceptor.write(format!("lock file {subject}"), self.inner.change_state(change)).await
    }

    async fn renew(&self, node: &NodeName, role: Role, address: IpAddr) -> Result<NodeCertificate, Failure> {
        self.interceptor.write("keyring".to_owned(), self.inner.renew(node, role, address)).await
    }

    async fn advance_rotation(&self, from: RotationStage, nodes: &[NodeName]) -> Result<PublicKeys, Failure> {
        self.interceptor.write("keyring".to_owned(), self.inner.advance_rotation(from, nodes)).await
    }
}
