//! Previews a run by calling the planner round after round and assuming that every step succeeds.
//!
//! The preview uses the same planner as `apply`, so a run differs only if the cluster behaves differently.

mod batch;
mod classes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use castrum_config::render::RenderError;
use castrum_model::availability::{Availability, AvailabilityStatus, DecommissionStep};
use castrum_model::keys::{NodeCertificate, RotationStage};
use castrum_model::manifest::{ComponentManifest, Manifest};
use castrum_model::names::{NodeName, ResourceKind, ResourcePath, Role, Timestamp};
use castrum_model::resource::{ObservedMachine, ObservedResource, PowerState, ResourceSpec};
use castrum_model::status::{CheckResult, ComponentStatus, NodeStatus, Phase, Verdict};
use castrum_model::wire::ManifestVersion;
use castrum_model::wireguard;

use self::batch::Batch;
use self::classes::NewAgents;
use crate::desired::{Desired, DesiredNode};
use crate::observed::{DecommissionStage, Observed};
use crate::plan::{Action, Blocked, Condition, Forecast, Plan, Step, StepReason};
use crate::planner::Planner;
use crate::rollout::manifests::{RenderCache, Sampling};

/// The rounds that a forecast may take for work that does not grow with the cluster, such as changing the masters.
const BASE_ROUNDS: usize = 400;
/// The further rounds for each node. Replacing a node of the `kubernetes` stack takes ten.
const ROUNDS_PER_NODE: usize = 30;
/// Limits the product of the nodes and the rounds that visit all of them. This many cost about a CPU-minute.
const MAX_NODE_VISITS: usize = 1_500_000;
/// The incarnation of a machine that a forecast has created.
const ASSUMED: &str = "assumed";

/// A forecast and the state that it ends in.
#[derive(Debug, Clone)]
pub struct ForecastOutcome {
    pub forecast: Forecast,
    /// The desired state, including the member lists that the forecast recorded.
    pub desired: Desired,
    /// The state that would be observed at the end.
    pub observed: Observed,
}

impl ForecastOutcome {
    /// What a later command would observe at `now`, if the forecast had come true and the nodes had stayed healthy.
    pub fn observe(&self, now: Timestamp) -> Observed {
        let mut observed =
            Observed { taken_at: now, resources: self.observed.resources.clone(), ..Observed::default() };
        // The planner recognizes an SSH host by its ID when the host moves to another group.
        for (path, resource) in &mut observed.resources {
            if let Some(ResourceSpec::Machine(spec)) = self.desired.resources.get(path)
                && let Some(host) = &spec.existing
            {
                resource.id = host.id();
            }
        }

        // A replacement waits only for machines that are newer than those that it replaces.
        for machine in observed.resources.values_mut().filter_map(|resource| resource.machine.as_mut()) {
            machine.created_at = Timestamp(now.0.saturating_sub(1));
        }

        for (name, node) in &self.observed.nodes {
            if let Some(heartbeat) = &node.heartbeat {
                let mut status = NodeStatus { at: now, ..(*heartbeat.status).clone() };
                repeat_passing_checks(&mut status);
                observed.record_status(status, 0, now);
            }
            if let Some(published) = &node.published {
                observed.record_published(name, published.clone(), now);
            }
            if let Some(manifest) = &node.manifest {
                observed.record_master_manifest(manifest);
            }
        }
        observed
    }
}

/// Forecasts rounds until no step is left, even after waiting, or until the forecast [is truncated](Forecast::is_truncated).
pub fn forecast(desired: &Desired, observed: &Observed, now: Timestamp) -> Result<Forecast, RenderError> {
    preview(&mut preview_planner(desired, observed), desired, observed, now)
}

/// Like [`forecast`], but visits every node in every round. Tests compare the two.
pub fn forecast_each_node(
    desired: &Desired,
    observed: &Observed,
    now: Timestamp,
) -> Result<Forecast, RenderError> {
    let mut planner = preview_planner(desired, observed);
    Ok(run(&mut planner, Shortcuts::default(), desired, observed, now)?.forecast)
}

/// Forecasts all rounds with each node's own manifest, and also returns the resulting state.
pub fn forecast_outcome(
    desired: &Desired,
    observed: &Observed,
    now: Timestamp,
) -> Result<ForecastOutcome, RenderError> {
    run(&mut Planner::default(), Shortcuts::default(), desired, observed, now)
}

/// Forecasts with one new agent per group if the run only adds to the cluster, and otherwise with all nodes.
pub(crate) fn preview(
    planner: &mut Planner,
    desired: &Desired,
    observed: &Observed,
    now: Timestamp,
) -> Result<Forecast, RenderError> {
    let replaced = Batch::candidates(desired);
    let new_agents = NewAgents::find(desired, observed);
    if replaced.is_empty() && !new_agents.is_empty() {
        let shortcuts = Shortcuts { new_agents, ..Shortcuts::default() };
        let forecast = run(planner, shortcuts, desired, observed, now)?.forecast;
        if forecast.classes.is_empty() || classes::only_adds(&forecast) {
            return Ok(forecast);
        }
    }
    Ok(run(planner, Shortcuts { replaced, ..Shortcuts::default() }, desired, observed, now)?.forecast)
}

/// A planner for a preview. New agents have only placeholder addresses anyway, so those of one
/// group share their rendered components, and only one of them appears in the configuration of other nodes.
pub(crate) fn preview_planner(desired: &Desired, observed: &Observed) -> Planner {
    let new_agents = desired
        .nodes
        .iter()
        .filter(|(_, node)| node.role != Role::Master && observed.machine(&node.machine).is_none())
        .filter(|(name, _)| observed.heartbeat(name).is_none());
    let sampled = new_agents.map(|(name, _)| name.clone()).collect();
    let unlisted = NewAgents::find(desired, observed).represented();
    sampling_planner(desired, sampled, unlisted)
}

fn sampling_planner(desired: &Desired, sampled: BTreeSet<NodeName>, unlisted: BTreeSet<NodeName>) -> Planner {
    let has_rotation = desired.keys.stage != RotationStage::Steady;
    Planner { rendered: RenderCache::sampling(Sampling { sampled, unlisted, has_rotation }) }
}

/// The nodes that a forecast does not visit in every round.
#[derive(Default)]
struct Shortcuts {
    /// Each class is folded into one node once its nodes have joined.
    new_agents: NewAgents,
    /// These agents are followed [batch by batch](Batch).
    replaced: BTreeSet<NodeName>,
}

fn run(
    planner: &mut Planner,
    Shortcuts { mut new_agents, replaced }: Shortcuts,
    desired: &Desired,
    observed: &Observed,
    now: Timestamp,
) -> Result<ForecastOutcome, RenderError> {
    let nodes = desired.nodes.len().max(observed.nodes.len());
    let mut cluster = SimulatedCluster::new(desired, observed, now);
    // The steps of the masters are discarded during a batch, so their files need not list the agents.
    let mut batch_planner = sampling_planner(desired, BTreeSet::new(), replaced.clone());

    let mut rounds = Vec::new();
    let mut classes = BTreeMap::new();
    let mut visits = 0;
    let progress = loop {
        let plan = planner.plan(&cluster.desired, &cluster.observed, now)?;
        let progress = plan.progress();
        visits += nodes;

        let outcome = cluster.assume_success(&plan);
        if outcome == Round::Idle || is_too_long(rounds.len(), visits, nodes) {
            record(&mut rounds, plan);
            break progress;
        }

        // Only the first and the last round keep their waits.
        let batch = Batch::of(&plan, &replaced, &cluster.desired);
        if !plan.steps.is_empty() {
            let blocked = if rounds.is_empty() { plan.blocked } else { Vec::new() };
            record(&mut rounds, Plan { blocked, ..plan });
        }

        // The first round lists the waits of every node.
        if !rounds.is_empty() {
            classes.extend(new_agents.fold(&mut cluster.desired, &mut cluster.observed));
        }
        cluster.let_time_pass();

        if let Some(batch) = batch {
            rounds.extend(cluster.follow(&batch, &mut batch_planner, planner)?);
        }
    };

    let forecast = Forecast { rounds, classes, progress };
    Ok(ForecastOutcome { forecast, desired: cluster.desired, observed: cluster.observed })
}

/// Appends a round, in as little memory as possible.
fn record(rounds: &mut Vec<Plan>, mut plan: Plan) {
    if !rounds.is_empty() {
        plan.steps.iter_mut().for_each(drop_live_config);
    }
    plan.steps.shrink_to_fit();
    rounds.push(plan);
}

fn is_too_long(rounds: usize, visits: usize, nodes: usize) -> bool {
    rounds >= BASE_ROUNDS && (visits > MAX_NODE_VISITS || rounds >= BASE_ROUNDS + nodes * ROUNDS_PER_NODE)
}

/// Drops a master's live config from a step that changes nothing else. Those files list all nodes and change with every batch of
/// replacements, so they would take memory that grows with the square of the nodes. The step's `content` still covers them.
fn drop_live_config(step: &mut Step) {
    if step.reason == StepReason::LiveConfigChanged
        && let Action::Publish { manifest, .. } = &mut step.action
        && manifest.role == Role::Master
    {
        for component in &mut Arc::make_mut(manifest).components {
            if !component.live_config.is_empty() {
                Arc::make_mut(component).live_config.clear();
            }
        }
    }
}

/// Whether a wait is for a canary, an upgrade gate or members, which simulated time can end.
fn ends_with_time(wait: &Blocked) -> bool {
    matches!(
        wait.condition,
        Condition::Canary { .. } | Condition::UpgradeGate { .. } | Condition::Members { .. }
    )
}

/// Whether another round can plan anything new.
#[derive(PartialEq)]
enum Round {
    Active,
    Idle,
}

/// A simulated cluster in which every step succeeds.
struct SimulatedCluster {
    desired: Desired,
    observed: Observed,
    /// The index of each node, from which its simulated address is derived.
    indices: BTreeMap<NodeName, u32>,
    now: Timestamp,
    /// Whether time has not been advanced yet.
    before_first_wait: bool,
}

impl SimulatedCluster {
    fn new(desired: &Desired, observed: &Observed, now: Timestamp) -> Self {
        // The machines of an earlier forecast already have placeholder addresses.
        let machines = observed.resources.values().filter_map(|resource| resource.machine.as_ref());
        let taken: u32 = machines.map(|machine| u32::from(machine.incarnation == ASSUMED)).sum();
        let indices = desired.nodes.keys().cloned().zip(taken + 1..).collect();

        Self { desired: desired.clone(), observed: observed.clone(), indices, now, before_first_wait: true }
    }

    /// Returns the rounds that `batch` can take by itself. Both planners then use samples for its new machines.
    fn follow(
        &mut self,
        batch: &Batch,
        batch_planner: &mut Planner,
        cluster_planner: &mut Planner,
    ) -> Result<Vec<Plan>, RenderError> {
        let others = batch.isolate(&mut self.desired, &mut self.observed);

        let mut rounds = Vec::new();
        while rounds.len() < ROUNDS_PER_NODE {
            let mut steps = batch_planner.plan(&self.desired, &self.observed, self.now)?.steps;
            steps.retain(|step| batch.includes(step));
            if steps.is_empty() {
                break;
            }

            for step in &steps {
                self.assume(&step.action);
                if let Some(node) = step.action.created_node() {
                    batch_planner.rendered.sample(&node);
                    cluster_planner.rendered.sample(&node);
                }
            }
            self.let_time_pass();
            rounds.push(Plan { steps, ..Plan::default() });
        }

        others.restore(&mut self.desired, &mut self.observed);
        Ok(rounds)
    }

    /// Pretends that every step of `plan` has succeeded. If it has none, the running machines report instead.
    fn assume_success(&mut self, plan: &Plan) -> Round {
        if !plan.steps.is_empty() {
            for step in &plan.steps {
                self.assume(&step.action);
            }
            return Round::Active;
        }

        let silent = self.silent_nodes();
        for node in &silent {
            self.simulate_heartbeat(node);
        }

        let waits_for_time = self.before_first_wait && plan.blocked.iter().any(ends_with_time);
        if silent.is_empty() && !waits_for_time { Round::Idle } else { Round::Active }
    }

    /// Pretends that time has passed: healthy nodes have been healthy for long, and passing checks ran again.
    fn let_time_pass(&mut self) {
        self.before_first_wait = false;
        let now = self.now;
        let timeout_ms = u64::from(self.desired.limits.heartbeat_seconds) * 1000;
        for (name, observation) in &mut self.observed.nodes {
            if let Some(healthy_period) = &mut observation.healthy_period {
                healthy_period.since = Timestamp(0);
            }
            let Some(heartbeat) = &mut observation.heartbeat else { continue };
            if heartbeat.at.plus(timeout_ms) > now {
                heartbeat.at = heartbeat.at.max(now);
            }
            // The planner reads passing checks only on masters.
            if self.desired.nodes.get(name).is_none_or(|node| node.role == Role::Master) {
                repeat_passing_checks(Arc::make_mut(&mut heartbeat.status));
            }
        }
    }

    fn assume(&mut self, action: &Action) {
        if let Some(change) = action.state_change() {
            self.desired.state.apply(change);
        }

        match action {
            Action::Ensure(step) => {
                let observation = self.simulated_resource(&step.path, &step.spec);
                self.observed.record_resource(observation);
                let Some(node) = action.node() else { return };
                if step.create {
                    self.observed.record_recreation(&node);
                }
                if step.joins {
                    self.simulate_heartbeat(&node);
                }
            }
            Action::Remove { path } => self.observed.record_deletion(path),
            Action::Enroll { node, .. } | Action::Reenroll { node, .. } => self.simulate_heartbeat(node),
            Action::Upload { node, blobs } if self.observed.heartbeat(node).is_some() => {
                let mut status = self.next_status(node);
                status.blobs.extend(blobs.iter().map(|blob| blob.digest.clone()));
                self.observed.record_status(status, 0, self.now);
            }
            Action::Renew { node, .. } => self.renew(node),
            Action::SetPeers { list, .. } => self.distribute_peers(list.serial),
            Action::AdvanceKeyRotation { .. } => {
                self.desired = self.desired.clone().with_keys(self.desired.keys.next_stage());
            }
            Action::Upload { .. }
            | Action::SetMembers { .. }
            | Action::EndRestore { .. }
            | Action::EndReplacement { .. }
            | Action::Decommission { stage: DecommissionStep::Cancel, .. } => {}
            Action::Decommission { node, stage: DecommissionStep::Cordon } => {
                self.observed.record_decommission_stage(node, DecommissionStage::Cordoned);
            }
            Action::Decommission { node, .. } => {
                self.observed.record_decommission_stage(node, DecommissionStage::Removed);
            }
            Action::Publish { manifest, .. } => self.publish(manifest),
        }
    }

    /// Simulates that the list of peers reaches every node that runs the tunnel.
    fn distribute_peers(&mut self, serial: u64) {
        let heartbeats = self.observed.nodes.values_mut().filter_map(|node| node.heartbeat.as_mut());
        for heartbeat in heartbeats {
            if let Some(report) = &mut Arc::make_mut(&mut heartbeat.status).wireguard {
                report.serial = serial;
            }
        }
    }

    /// Simulates a certificate renewal. A real certificate is random, so a placeholder is enough.
    fn renew(&mut self, node: &NodeName) {
        let Some(known) = self.desired.keys.nodes.get(node) else { return };
        let lifetime = known.expires.since(known.issued);
        let known = NodeCertificate {
            certificate: Some("assumed".to_owned()),
            issued: self.now,
            expires: self.now.plus(lifetime.max(1)).max(self.desired.keys.ca_expires),
            from_current_ca: true,
            replaces_expired: known.expires <= self.now,
            ..known.clone()
        };
        Arc::make_mut(&mut self.desired.keys).nodes.insert(node.clone(), known);
    }

    fn simulated_resource(&self, path: &ResourcePath, spec: &ResourceSpec) -> ObservedResource {
        let known_address = self.observed.machine(path).and_then(|machine| machine.address);
        let installed = self.desired.nodes.get(path.name.as_str()).and_then(|node| node.installed_address);
        let machine = (path.kind == ResourceKind::Machine).then(|| ObservedMachine {
            address: known_address.or(installed).or(Some(self.address(path))),
            public_address: None,
            power: PowerState::On,
            created_at: self.now,
            incarnation: ASSUMED.to_owned(),
            instance: None,
        });
        let id = format!("assumed:{path}");
        let spec = Some(spec.digest());
        ObservedResource { path: path.clone(), id, spec, ready: true, note: None, machine, address: None }
    }

    /// A stable placeholder address from the RFC 2544 range.
    fn address(&self, path: &ResourcePath) -> IpAddr {
        let index = self.indices.get(path.name.as_str()).copied().unwrap_or_default();
        let [_, second, high, low] = index.to_be_bytes();
        IpAddr::V4(Ipv4Addr::new(198, 18 + (second & 1), high, low))
    }

    /// The nodes whose machine is running, but has sent no heartbeat.
    fn silent_nodes(&self) -> Vec<NodeName> {
        let is_silent = |(name, node): &(&NodeName, &DesiredNode)| {
            let is_on =
                self.observed.machine(&node.machine).is_some_and(|machine| machine.power == PowerState::On);
            is_on && self.observed.heartbeat(name).is_none()
        };

        self.desired.nodes.iter().filter(is_silent).map(|(name, _)| name.clone()).collect()
    }

    /// The status that the node reports next if nothing changes.
    fn next_status(&self, node: &NodeName) -> NodeStatus {
        let last = self.observed.heartbeat(node).map(|heartbeat| (*heartbeat.status).clone());
        let last = last.unwrap_or_else(|| initial_status(&self.desired, node, self.now));
        NodeStatus { sequence: last.sequence + 1, ..last }
    }

    fn simulate_heartbeat(&mut self, node: &NodeName) {
        self.observed.record_status(self.next_status(node), 0, self.now);
    }

    /// Simulates that a manifest is published and, unless it is a placeholder, applied by its node.
    fn publish(&mut self, manifest: &Arc<Manifest>) {
        let now = self.now;
        let version = ManifestVersion { generation: manifest.generation, content: manifest.content.clone() };
        self.observed.record_published(&manifest.node, version, now);
        self.observed.record_master_manifest(manifest);
        if manifest.is_placeholder() {
            return;
        }

        // The manifest replaces every component, so `next_status` need not copy them.
        let observation = self.observed.nodes.get_mut(&manifest.node);
        if let Some(heartbeat) = observation.and_then(|node| node.heartbeat.as_mut()) {
            Arc::make_mut(&mut heartbeat.status).components.clear();
        }

        let components = manifest.components.iter().map(|c| (c.name.clone(), healthy(c, manifest, now)));
        let mut status = NodeStatus {
            generation: manifest.generation,
            content: Some(manifest.content.clone()),
            rolled_back: None,
            rollback_target: None,
            agent: Some(manifest.agent.digest.clone()),
            failed_agent_update: None,
            credentials: manifest.credentials.as_ref().map(|credentials| credentials.digest.clone()),
            availability: reached(manifest.availability),
            components: components.collect(),
            ..self.next_status(&manifest.node)
        };
        if status.wireguard.is_none() && status.components.contains_key(wireguard::COMPONENT) {
            let serial = self.desired.state.wireguard().map_or(0, |list| list.serial);
            status.wireguard = Some(wireguard::Report::assumed(&manifest.node, serial));
        }
        self.observed.record_enabled(manifest);
        self.observed.record_status(status, 0, now);
    }
}

fn repeat_passing_checks(status: &mut NodeStatus) {
    let checks = status.components.values_mut().flat_map(|component| component.checks.values_mut());
    checks.filter(|result| result.verdict == Verdict::Ok).for_each(|result| result.at = status.at);
}

/// The status that a node reports once it is cordoned or drained. `None` for an active node.
fn reached(want: Availability) -> Option<AvailabilityStatus> {
    let workload = (want == Availability::Drained).then_some(0);
    (!want.is_active()).then_some(AvailabilityStatus { desired: want, reached: true, workload, note: None })
}

fn healthy(component: &ComponentManifest, manifest: &Manifest, since: Timestamp) -> ComponentStatus {
    let operation = manifest.member_operations.get(&component.name);
    let ok =
        || CheckResult { verdict: Verdict::Ok, since, at: since, output: String::new(), is_leader: false };
    // The planner reads passing checks only on masters, and they would be the largest part of an agent's status.
    let checks = if manifest.role == Role::Master { component.checks.as_slice() } else { &[] };
    ComponentStatus {
        applied: manifest.desired_digest(component).clone(),
        live_config: component.live_config_digest(),
        phase: Phase::Healthy,
        since,
        note: None,
        checks: checks.iter().map(|check| (check.name.clone(), ok())).collect(),
        restarts: 0,
        crash_loop: false,
        failure_onset: None,
        log: Vec::new(),
        restored: component.restore.as_ref().map(|restore| restore.id.clone()),
        last_member_operation: operation.map(|operation| operation.serial),
    }
}

fn initial_status(desired: &Desired, node: &NodeName, now: Timestamp) -> NodeStatus {
    let cluster = desired.cluster.clone();
    let incarnation = ASSUMED.to_owned();
    NodeStatus {
        agent_version: String::new(),
        agent: Some(desired.agent(node).digest.clone()),
        ..NodeStatus::initial(cluster, node.clone(), incarnation, String::new(), now)
    }
}
