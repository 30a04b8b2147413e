//! The rounds of a run, and the state that it keeps between them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_config::render::RenderError;
use castrum_model::availability::DecommissionStep;
use castrum_model::names::{NodeName, ResourceKind, ResourcePath, Role, Timestamp};
use castrum_model::resource::ListedHost;
use castrum_model::status::NodeStatus;
use castrum_model::wire::ManifestVersion;
use castrum_planner::desired::{Desired, DesiredNode};
use castrum_planner::event::EventKind;
use castrum_planner::history::WaitTracker;
use castrum_planner::observed::{FailedAttempt, Observed};
use castrum_planner::plan::{Action, Plan, PlanFailure, Progress, Step, StepId};
use castrum_planner::planner::Planner;
use castrum_planner::record::ClusterState;
use castrum_provider::{
    Change, Failure, FailureClass, FleetEvent, NodeEndpoint, ObservedResource, PowerState,
};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::time::Instant;

use super::contention::Contention;
use super::endpoint::{machine_endpoint, reach};
use super::engine::Engine;
use super::execute::{self, Effect, Job, StepError, StepResult};
use super::project::UserDataByNode;
use super::rate_limit::RateLimiter;
use super::retry;

/// How a run ended.
#[derive(Debug)]
pub struct Outcome {
    /// Whether the cluster converged, fully or in part. `None` if the run was interrupted.
    pub progress: Option<Progress>,
    pub plan: Plan,
    pub observed: Observed,
}

/// An error that aborts a run.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error("cannot render the stack")]
    Render(#[from] RenderError),
}

/// Updates that arrive within this window are planned together.
const DEBOUNCE_MS: u64 = 20;
/// The window of a large cluster, per node. Both the cost of a round and the rate of updates grow with the
/// number of nodes, so a fixed window would make the cost of a run quadratic.
const DEBOUNCE_MS_PER_NODE: u64 = 2;
const MAX_DEBOUNCE_MS: u64 = 5_000;
/// A run gives up once it has made no progress for the longest configured timeout plus this margin.
const STALL_MS: u64 = 60_000;
/// If the wall clock gains more than this on the monotonic clock, the CLI's machine was suspended.
const SUSPEND_THRESHOLD_MS: u128 = 10_000;
/// How often a waiting run reports what it is waiting for.
const HEARTBEAT_MS: u64 = 10_000;
/// A report lists every wait, so reports of thousands of waits are less frequent, which keeps the journal small.
const HEARTBEAT_MS_PER_WAIT: u64 = 5;
const MAX_HEARTBEAT_MS: u64 = 60_000;

impl Engine {
    /// Waits for the next fleet updates and applies them. Gives up at `until`.
    pub(super) async fn receive_updates(&self, observed: &mut Observed, until: Timestamp) {
        let mut reporting: BTreeSet<NodeName> = observed.nodes.keys().cloned().collect();
        let updates = tokio::select! {
            biased;
            updates = self.fleet.next_events() => updates,
            () = self.clock.sleep_until(until) => return,
        };
        self.apply_updates(observed, updates, &mut reporting, None);
    }

    /// Reconciles until the cluster converges, cannot progress, or the run is cancelled.
    pub async fn converge(&self, mut desired: Desired) -> Result<Outcome, EngineError> {
        let mut observed = self.observe_for_run(&desired).await;
        observed.listening_since = Some(self.clock.now());
        let mut run = Run::new(self);
        let reporting = observed.nodes.iter().filter(|(_, node)| node.heartbeat.is_some());
        run.reporting.extend(reporting.map(|(name, _)| name.clone()));

        let mut planner = Planner::default();
        let mut confirmed = false;
        let mut last = self.clock.now();
        let mut awake = Instant::now();
        loop {
            let now = self.clock.now();
            // Detect a suspend of the CLI's machine, which must not count towards heartbeat timeouts.
            let slept = u128::from(now.since(last)) > awake.elapsed().as_millis() + SUSPEND_THRESHOLD_MS;
            if slept && let Some(since) = &mut observed.listening_since {
                *since = now;
            }
            last = now;
            awake = Instant::now();

            forget_former_keys(&mut desired, &std::mem::take(&mut observed.admitted));
            if run.endpoints_changed {
                self.revoke_departed_nodes(&mut desired, &observed).await;
            }
            let current = desired.adjusted_to(&observed);
            observed.await_agents(current.nodes.iter().map(|(name, node)| (name, &node.machine)), now);
            if std::mem::take(&mut run.endpoints_changed) {
                self.fleet.set_endpoints(endpoints(&current, &observed));
            }
            observed.publishing = run.publishing().collect();
            observed.cordoning = run.cordoning().collect();

            let mut plan = planner.plan(&current, &observed, now)?;
            run.waiting.track(&mut plan);
            run.report(&plan, Some(&desired));
            if !self.cancel.is_set() {
                run.start(&plan, &current, &desired.state, &observed).await;
                run.mark_retries(&mut observed);
            }

            if run.jobs.is_empty() {
                let ended = plan.progress() != Progress::Pending;
                if self.cancel.is_set() || (ended && confirmed) {
                    let progress = (!self.cancel.is_set()).then(|| plan.progress());
                    return Ok(Outcome { progress, plan, observed });
                }
                if ended {
                    run.refresh(&mut observed, &desired).await;
                    run.endpoints_changed = true;
                    confirmed = true;
                    continue;
                }
                if run.is_stuck(&plan, &desired) {
                    return Ok(Outcome { progress: Some(Progress::Partial), plan, observed });
                }
            }

            confirmed = false;
            run.wait(&plan, &mut observed, &mut desired).await;
            run.refresh_on_contention(&mut observed, &desired).await;
        }
    }

    /// Revokes the keys of undeclared nodes that have left. Sends them to the masters, together with those
    /// of replaced machines.
    async fn revoke_departed_nodes(&self, desired: &mut Desired, observed: &Observed) {
        let undeclared = desired.keys.nodes.keys().filter(|node| !desired.nodes.contains_key(*node));
        let mut departed: BTreeSet<NodeName> = undeclared.cloned().collect();
        for machine in desired.machines_with_access(observed) {
            departed.remove(machine.name.as_str());
        }

        if !departed.is_empty() && observed.unobserved.is_empty() {
            match self.project.revoke(&departed).await {
                Ok(()) => forget_former_keys(desired, &departed),
                Err(failure) => {
                    tracing::warn!(error = failure.message, "failed to revoke the keys of removed nodes");
                }
            }
        }
        self.fleet.send_revocations().await;
    }

    /// Tries `steps`, which must not create machines, once before a run. The run repeats those that fail, and reports their errors.
    pub async fn run_ahead(&self, steps: Vec<Step>, desired: &Desired) {
        let mut observed = Observed::default();
        let mut run = Run::new(self);
        let steps = run.claim_new_steps(&Plan { steps, ..Plan::default() });
        let no_user_data = UserDataByNode::new();
        let jobs = execute::jobs(&run, steps, desired, &observed, no_user_data, &desired.state);
        run.jobs.extend(jobs);
        while let Some(mut results) = run.jobs.next().await {
            results.retain(|step| step.result.is_ok());
            run.record_results(results, &mut observed);
        }
    }

    /// Applies fleet updates to `observed`. Returns whether a node reported for the first time or a component
    /// changed phase. With `desired`, ignores the phases of removed members, whose components are bound to fail.
    pub(super) fn apply_updates(
        &self,
        observed: &mut Observed,
        updates: Vec<FleetEvent>,
        reporting: &mut BTreeSet<NodeName>,
        desired: Option<&Desired>,
    ) -> bool {
        let now = self.clock.now();
        let mut progressed = false;
        let mut events = Vec::new();
        for update in updates {
            match update {
                FleetEvent::Status(status, age_ms) => {
                    let node = status.node.clone();
                    let is_removed = desired.is_some_and(|desired| is_removed_member(desired, &status));
                    let changes = if is_removed { Vec::new() } else { phase_changes(observed, &status) };
                    let is_recorded = observed.record_status(*status, age_ms, now);
                    if !is_recorded {
                        continue;
                    }

                    if reporting.insert(node.clone()) {
                        progressed = true;
                        events.push(EventKind::NodeReachable { node });
                    }
                    progressed |= !changes.is_empty();
                    events.extend(changes);
                }
                FleetEvent::Published(node, published) => observed.record_published(&node, published, now),
                FleetEvent::MasterManifest(manifest) => observed.record_master_manifest(&manifest),
                FleetEvent::Admitted(node) => {
                    observed.admitted.insert(node.clone());
                    events.push(EventKind::NodeJoined { node });
                }
                FleetEvent::Refused(node, reason) => events.push(EventKind::NodeRefused { node, reason }),
            }
        }

        self.events.emit_all(events);
        progressed
    }
}

/// An event for each component whose phase in `status` differs from the node's last recorded status.
fn phase_changes(observed: &Observed, status: &NodeStatus) -> Vec<EventKind> {
    let previous = observed.heartbeat(&status.node);
    let changed = status.components.iter().filter(|(name, current)| {
        let known = previous.and_then(|heartbeat| heartbeat.status.components.get(*name));
        known.is_none_or(|known| known.phase != current.phase)
    });

    let events = changed.map(|(name, current)| EventKind::ComponentPhase {
        node: status.node.clone(),
        component: name.clone(),
        phase: current.phase,
        note: current.note.clone(),
    });
    events.collect()
}

/// Removes from `desired` the certificates of `nodes`, whose machines were replaced or removed.
fn forget_former_keys(desired: &mut Desired, nodes: &BTreeSet<NodeName>) {
    if nodes.iter().any(|node| desired.keys.nodes.contains_key(node)) {
        *desired = desired.clone().with_keys(desired.keys.without_nodes(nodes));
    }
}

/// The endpoints of the nodes that have an address. Skips masters that are not known to be powered on,
/// because connecting would only time out.
pub fn endpoints(desired: &Desired, observed: &Observed) -> Vec<NodeEndpoint> {
    let on = |node: &DesiredNode| observed.resources.get(&node.machine).is_some_and(is_on);
    let nodes = desired.nodes.iter().filter(|(_, node)| node.role != Role::Master || on(node));
    let declared = nodes.filter_map(|(name, node)| reach(name, node, desired, observed));
    declared.chain(undeclared_members(desired, observed)).collect()
}

/// The endpoints of masters that are no longer declared but are still members. Their status is needed until
/// they are removed.
fn undeclared_members(desired: &Desired, observed: &Observed) -> Vec<NodeEndpoint> {
    let members: BTreeSet<&NodeName> =
        desired.state.members().values().flat_map(|list| list.members.keys()).collect();
    let endpoint = |name: &NodeName| {
        let is_machine =
            |path: &ResourcePath| path.kind == ResourceKind::Machine && path.name == name.as_str();
        let resource =
            observed.resources.values().find(|resource| is_on(resource) && is_machine(&resource.path))?;
        let existing = desired.undeclared_hosts.get(&resource.path).and_then(ListedHost::ssh).cloned();
        machine_endpoint(name, Role::Master, resource, existing)
    };
    members.into_iter().filter(|name| !desired.nodes.contains_key(*name)).filter_map(endpoint).collect()
}

fn is_on(resource: &ObservedResource) -> bool {
    resource.machine.as_ref().is_some_and(|machine| machine.power == PowerState::On)
}

/// The mutable state of one run.
pub(super) struct Run<'e> {
    pub(super) engine: &'e Engine,
    pub(super) jobs: FuturesUnordered<Job<'e>>,
    pub(super) rate_limiter: Arc<RateLimiter>,
    pub(super) running: BTreeSet<StepId>,
    /// The nodes that have reported a status.
    reporting: BTreeSet<NodeName>,
    reported_failures: Vec<PlanFailure>,
    waiting: WaitTracker,
    reported_at: Timestamp,
    /// When a step last finished or a component last changed phase.
    progressed_at: Timestamp,
    /// Whether a machine was created, changed or deleted since the fleet last received the endpoints.
    pub(super) endpoints_changed: bool,
    /// When this run last created, changed or deleted each resource.
    pub(super) touched: BTreeMap<ResourcePath, Timestamp>,
    pub(super) contention: Contention,
}

impl<'e> Run<'e> {
    pub(super) fn new(engine: &'e Engine) -> Self {
        let now = engine.clock.now();
        Self {
            engine,
            jobs: FuturesUnordered::new(),
            rate_limiter: Arc::default(),
            running: BTreeSet::new(),
            reporting: BTreeSet::new(),
            reported_failures: Vec::new(),
            waiting: WaitTracker::default(),
            reported_at: now,
            progressed_at: now,
            endpoints_changed: true,
            touched: BTreeMap::new(),
            contention: Contention::default(),
        }
    }

    /// Applies queued fleet updates, so that a node that reported during another wait does not count as
    /// unreachable.
    pub(super) fn catch_up(&mut self, observed: &mut Observed, desired: &Desired) {
        while let Some(updates) = self.engine.fleet.next_events().now_or_never() {
            self.apply_updates(updates, observed, desired);
        }
    }

    /// Whether waiting cannot help: the plan has no step, and either it has no time to check again or the run
    /// has made no progress for the longest configured timeout plus `STALL_MS`.
    pub(super) fn is_stuck(&self, plan: &Plan, desired: &Desired) -> bool {
        let drain_timeouts = desired.state.cordons().values().filter_map(|cordon| cordon.timeout_seconds);
        let longest = drain_timeouts
            .fold(desired.limits.longest_wait_seconds(), u32::max)
            .saturating_add(desired.os_update_seconds);
        let idle_ms = self.engine.clock.now().since(self.progressed_at);
        plan.steps.is_empty() && (plan.wake_at.is_none() || idle_ms > u64::from(longest) * 1000 + STALL_MS)
    }

    pub(super) fn report(&mut self, plan: &Plan, desired: Option<&Desired>) {
        for failure in &plan.failures {
            if !self.reported_failures.iter().any(|reported| reported.subject == failure.subject) {
                self.engine.events.emit(EventKind::MarkedFailed { failure: failure.clone() });
                self.reported_failures.push(failure.clone());
            }
        }
        let now = self.engine.clock.now();
        let interval =
            (plan.blocked.len() as u64 * HEARTBEAT_MS_PER_WAIT).clamp(HEARTBEAT_MS, MAX_HEARTBEAT_MS);
        if now.since(self.reported_at) >= interval && !plan.blocked.is_empty() {
            self.reported_at = now;
            let blocked =
                desired.map_or_else(|| plan.blocked.clone(), |desired| plan.waits_in_boot_order(desired));
            self.engine.events.emit(EventKind::Waiting { blocked });
        }
    }

    /// Starts the steps that are not running yet. `stored` is the state in the state file, whereas
    /// `desired.state` also has the machine replacements that the planner inferred.
    pub(super) async fn start(
        &mut self,
        plan: &Plan,
        desired: &Desired,
        stored: &ClusterState,
        observed: &Observed,
    ) {
        let new_steps = self.claim_new_steps(plan);
        if new_steps.is_empty() {
            return;
        }
        let jobs = match self.engine.project.user_data(desired, observed, &new_steps).await {
            Ok(user_data) => execute::jobs(self, new_steps, desired, observed, user_data, stored),
            Err(failure) => {
                new_steps.into_iter().map(|step| execute::failed(step.id, failure.clone())).collect()
            }
        };
        self.jobs.extend(jobs);
    }

    /// Marks as running, and returns, the steps that are neither running nor behind an unfinished publish.
    pub(super) fn claim_new_steps(&mut self, plan: &Plan) -> Vec<Step> {
        let mut new_steps = Vec::new();
        for step in &plan.steps {
            if !self.has_earlier_publish(step) && self.running.insert(step.id.clone()) {
                new_steps.push(step.clone());
            }
        }
        let started =
            |step: &Step| EventKind::StepStarted { id: step.id.clone(), reason: step.reason.clone() };
        self.engine.events.emit_all(new_steps.iter().map(started));
        new_steps
    }

    /// Marks the failed `ensure` calls that are running again, because one call can outlast the retry timeout.
    fn mark_retries(&self, observed: &mut Observed) {
        for (id, failure) in &mut observed.failures {
            failure.is_retrying = matches!(id, StepId::Ensure { .. }) && self.running.contains(id);
        }
    }

    /// The nodes for which a manifest is being published.
    fn publishing(&self) -> impl Iterator<Item = NodeName> {
        self.running.iter().filter(|id| matches!(id, StepId::Publish { .. })).filter_map(StepId::node)
    }

    /// The nodes whose decommissioning is in its first step.
    fn cordoning(&self) -> impl Iterator<Item = NodeName> {
        self.running.iter().filter_map(|id| match id {
            StepId::Decommission { node, stage: DecommissionStep::Cordon } => Some(node.clone()),
            _ => None,
        })
    }

    /// Whether `step` publishes a manifest for a node that already has a publish in progress. If the newer
    /// manifest arrived first, the older one would be rejected.
    fn has_earlier_publish(&self, step: &Step) -> bool {
        let Action::Publish { manifest, .. } = &step.action else { return false };
        let id = |generation| StepId::Publish { node: manifest.node.clone(), generation };
        self.running.range(id(0)..=id(u64::MAX)).next().is_some()
    }

    /// Waits for a finished step, a node update, a timer or a cancellation, then applies all that is ready.
    pub(super) async fn wait(&mut self, plan: &Plan, observed: &mut Observed, desired: &mut Desired) {
        let engine = self.engine;
        let mut effects = Vec::new();
        let sleep = engine.clock.sleep_until(self.wake(plan));
        // Poll in a fixed order, so that a simulated run is reproducible from its seed.
        tokio::select! {
            biased;
            () = engine.cancel.wait(), if !engine.cancel.is_set() => engine.events.emit(EventKind::Interrupted),
            Some(results) = self.jobs.next(), if !self.jobs.is_empty() => effects = self.record_results(results, observed),
            updates = engine.fleet.next_events() => self.apply_updates(updates, observed, desired),
            () = sleep => {}
        }

        let nodes = if engine.cancel.is_set() { 0 } else { desired.nodes.len() as u64 };
        let window_end =
            engine.clock.now().plus((nodes * DEBOUNCE_MS_PER_NODE).clamp(DEBOUNCE_MS, MAX_DEBOUNCE_MS));
        // Steps make progress only while they are polled, so a plain sleep would pause every upload.
        loop {
            tokio::select! {
                biased;
                () = engine.cancel.wait(), if !engine.cancel.is_set() => {
                    engine.events.emit(EventKind::Interrupted);
                    break;
                }
                Some(results) = self.jobs.next(), if !self.jobs.is_empty() => {
                    effects.extend(self.record_results(results, observed));
                }
                () = engine.clock.sleep_until(window_end) => break,
            }
        }

        self.collect_finished(&mut effects, observed);
        for effect in effects {
            apply(effect, observed, desired, engine.clock.now());
        }
        self.catch_up(observed, desired);
    }

    pub(super) fn apply_updates(
        &mut self,
        updates: Vec<FleetEvent>,
        observed: &mut Observed,
        desired: &Desired,
    ) {
        self.count_foreign_manifests(&updates, observed);
        if self.engine.apply_updates(observed, updates, &mut self.reporting, Some(desired)) {
            self.progressed_at = self.engine.clock.now();
        }
    }

    pub(super) fn wake(&self, plan: &Plan) -> Timestamp {
        let heartbeat = self.engine.clock.now().plus(HEARTBEAT_MS);
        plan.wake_at.map_or(heartbeat, |at| at.min(heartbeat))
    }

    /// Collects every finished step. Bypasses Tokio's cooperative budget, which would yield after about a
    /// hundred steps and force another round of planning.
    pub(super) fn collect_finished(&mut self, effects: &mut Vec<Effect>, observed: &mut Observed) {
        while let Some(Some(results)) = tokio::task::unconstrained(self.jobs.next()).now_or_never() {
            effects.extend(self.record_results(results, observed));
        }
    }

    /// Emits events for finished steps, schedules retries of failed ones, and returns the others' effects.
    pub(super) fn record_results(
        &mut self,
        results: Vec<StepResult>,
        observed: &mut Observed,
    ) -> Vec<Effect> {
        let now = self.engine.clock.now();
        self.progressed_at = now;
        let mut effects = Vec::new();
        for StepResult { step, result } in results {
            self.running.remove(&step);
            match result {
                Ok(effect) => {
                    observed.record_success(&step);
                    self.engine.events.emit(EventKind::StepDone { id: step, outcome: effect.describe() });
                    self.endpoints_changed |= effect.resource().is_some();
                    self.touched.extend(effect.resource().map(|path| (path.clone(), now)));
                    effects.push(effect);
                }
                Err(error) => self.record_failure(step, error, observed, now),
            }
        }
        effects
    }

    fn record_failure(&self, id: StepId, error: StepError, observed: &mut Observed, now: Timestamp) {
        let times = observed.failure_count(&id, error.failure.operation.as_deref());
        let retry_at = if error.timed_out { None } else { retry::retry_at(&error.failure, times, now) };
        let not_ready = error.failure.class == FailureClass::NotReady && retry_at.is_some();
        let Failure { message, hint, operation, .. } = error.failure;

        let attempt = FailedAttempt { message: message.clone(), call: operation, retry_at };
        observed.record_failure(&id, attempt, now);
        let causes = Vec::new();
        self.engine.events.emit(EventKind::StepFailed { id, message, causes, hint, retry_at, not_ready });
    }
}

/// Applies the effect of a step to the observed and desired state.
fn apply(effect: Effect, observed: &mut Observed, desired: &mut Desired, now: Timestamp) {
    match effect {
        Effect::Ensured(resource, change) => {
            if resource.machine.is_some()
                && let Ok(node) = resource.path.name.parse::<NodeName>()
            {
                if change == Change::Created {
                    observed.record_recreation(&node);
                    forget_former_keys(desired, &[node.clone()].into());
                }
                if change != Change::Unchanged && !observed.resources.get(&resource.path).is_some_and(is_on) {
                    observed.record_power_on(&node, now);
                }

                let was_ready = observed.resources.get(&resource.path).is_some_and(|known| known.ready);
                if resource.ready && !was_ready {
                    restart_boot_timeouts(&node, observed, desired, now);
                }
            }
            observed.record_resource(*resource);
        }
        Effect::Removed(path, _) => observed.record_deletion(&path),
        Effect::Enrolled(node) | Effect::Readmitted(node) => {
            observed.nodes.entry(node).or_default().enrolled_at = Some(now);
        }
        Effect::Uploaded(node, blobs) => {
            observed.record_upload(&node, blobs.into_iter().map(|blob| blob.digest));
        }
        Effect::Recorded(change, _) => desired.state.apply(change),
        Effect::Renewed(node, certificate) => {
            Arc::make_mut(&mut desired.keys).nodes.insert(node, certificate);
        }
        Effect::RotationAdvanced(keys) => *desired = desired.clone().with_keys(keys),
        Effect::Decommissioned(node, stage) => observed.record_decommission_stage(&node, stage),
        Effect::Published(publication) => {
            let manifest = &publication.manifest;
            let published =
                ManifestVersion { generation: manifest.generation, content: publication.content.clone() };
            observed.record_published(&manifest.node, published, now);
            observed.record_master_manifest(manifest);
            observed.record_enabled(manifest);
        }
    }
}

/// Restarts the boot timeout of `node`, whose machine has just become ready. The first master restarts the timeouts of all
/// nodes, because no node can report without a master.
fn restart_boot_timeouts(node: &NodeName, observed: &mut Observed, desired: &Desired, now: Timestamp) {
    let is_first_master = desired.nodes.get(node).is_some_and(|node| node.role == Role::Master)
        && desired.masters().all(|(_, master)| observed.machine(&master.machine).is_none());
    let nodes = if is_first_master {
        observed.nodes.range_mut::<NodeName, _>(..)
    } else {
        observed.nodes.range_mut::<NodeName, _>(node..=node)
    };

    for (_, entry) in nodes {
        entry.awaited_since = entry.awaited_since.and(Some(now));
    }
}

/// Whether the node is being removed or replaced, and still runs a clustered component whose member it no longer is.
fn is_removed_member(desired: &Desired, status: &NodeStatus) -> bool {
    let is_leaving = desired.nodes.get(&status.node).is_none_or(|node| desired.is_replaced(&node.machine));
    is_leaving
        && desired.state.members().iter().any(|(component, list)| {
            status.components.contains_key(component) && !list.members.contains_key(&status.node)
        })
}
