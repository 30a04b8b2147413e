//! Previews a run by calling the planner round after round and assuming that every step succeeds.
//!
//! The preview uses the same planner as `apply`, so it shows every round and cannot disagree with the run.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use castrum_config::render::RenderError;
use castrum_model::availability::{Availability, AvailabilityStatus, DecommissionStep};
use castrum_model::keys::NodeCertificate;
use castrum_model::manifest::{ComponentManifest, Manifest};
use castrum_model::names::{Digest, NodeName, ResourceKind, ResourcePath, Timestamp};
use castrum_model::resource::{ObservedMachine, ObservedResource, PowerState, ResourceSpec};
use castrum_model::status::{CheckResult, ComponentStatus, NodeStatus, Phase, Verdict};
use castrum_model::wire::ManifestVersion;

use crate::desired::Desired;
use crate::observed::{DecommissionStage, Observed};
use crate::plan::{Action, Condition, Forecast, Plan};
use crate::planner::Planner;

/// An upper bound on rounds. A real cluster needs a few rounds per wave.
const MAX_ROUNDS: usize = 400;

/// A forecast and the state that it ends in.
#[derive(Debug, Clone)]
pub struct ForecastOutcome {
    /// The rounds.
    pub forecast: Forecast,
    /// The desired state, including the bootstrap nodes that the forecast chose.
    pub desired: Desired,
    /// The state that would be observed at the end.
    pub observed: Observed,
}

/// Forecasts all rounds. It ends when a round has no steps.
pub fn forecast(desired: &Desired, observed: &Observed, now: Timestamp) -> Result<Forecast, RenderError> {
    forecast_outcome(desired, observed, now).map(|outcome| outcome.forecast)
}

/// Forecasts all rounds, and also returns the resulting state.
pub fn forecast_outcome(
    desired: &Desired,
    observed: &Observed,
    now: Timestamp,
) -> Result<ForecastOutcome, RenderError> {
    let indices = desired.nodes.keys().cloned().zip(1..).collect();
    let (desired, observed) = (desired.clone(), observed.clone());
    let mut cluster = SimulatedCluster { desired, observed, indices, now, before_first_wait: true };
    let mut planner = Planner::default();
    let mut rounds = Vec::new();
    loop {
        let next = planner.plan(&cluster.desired, &cluster.observed, now)?;
        let progress = next.progress();
        let idle = next.steps.is_empty()
            && !cluster.simulate_first_heartbeats()
            && !(cluster.before_first_wait && awaits_time(&next));
        let last = idle || rounds.len() >= MAX_ROUNDS;
        for step in &next.steps {
            cluster.assume(&step.action);
        }
        cluster.let_time_pass();
        if !next.steps.is_empty() || last {
            rounds.push(next);
        }
        if last {
            let SimulatedCluster { desired, observed, .. } = cluster;
            return Ok(ForecastOutcome { forecast: Forecast { rounds, progress }, desired, observed });
        }
    }
}

/// Whether the plan has a wait that can end just by time passing.
fn awaits_time(plan: &Plan) -> bool {
    let ends_with_time = |condition: &Condition| {
        matches!(
            condition,
            Condition::Canary { .. } | Condition::UpgradeGate { .. } | Condition::Members { .. }
        )
    };
    plan.blocked.iter().any(|blocked| ends_with_time(&blocked.condition))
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
    /// Simulates the passing of time: healthy nodes complete their bake time, and passing checks pass again.
    fn let_time_pass(&mut self) {
        self.before_first_wait = false;
        let (now, nodes) = (self.now, &mut self.observed.nodes);
        let timeout_ms = u64::from(self.desired.limits.heartbeat_seconds) * 1000;
        for observation in nodes.values_mut() {
            if let Some(healthy_period) = &mut observation.healthy_period {
                healthy_period.since = Timestamp(0);
            }
            let Some(heartbeat) = &mut observation.heartbeat else { continue };
            if heartbeat.at.plus(timeout_ms) > now {
                heartbeat.at = heartbeat.at.max(now);
            }
            let status = Arc::make_mut(&mut heartbeat.status);
            let reported_at = status.at;
            let checks = status.components.values_mut().flat_map(|component| component.checks.values_mut());
            checks.filter(|result| result.verdict == Verdict::Ok).for_each(|result| result.at = reported_at);
        }
    }

    fn assume(&mut self, action: &Action) {
        if let Some(change) = action.state_change() {
            self.desired.apply(change);
        }
        match action {
            Action::Ensure(step) => {
                let observation = self.simulated_resource(&step.path, &step.spec);
                self.observed.record_resource(observation);
                if step.create
                    && let Some(node) = action.node()
                {
                    self.observed.record_recreation(&node);
                }
                if step.joins
                    && let Some(node) = action.node()
                {
                    self.simulate_heartbeat(&node, None);
                }
            }
            Action::Remove { path } => self.observed.record_deletion(path),
            Action::Enroll { node, .. } | Action::Reenroll { node, .. } => {
                self.simulate_heartbeat(node, None);
            }
            Action::Upload { node, blobs } => {
                let digests = blobs.iter().map(|blob| blob.digest.clone()).collect::<Vec<_>>();
                self.change(node, |status| status.blobs.extend(digests));
            }
            Action::Renew { node, .. } => self.renew(node),
            Action::AdvanceKeyRotation { .. } => {
                self.desired = self.desired.clone().with_keys(self.desired.keys.next_stage());
            }
            Action::SetBootstrapNode { .. }
            | Action::SetMembers { .. }
            | Action::EndRestore { .. }
            | Action::RestartRestore { .. }
            | Action::EndReplacement { .. }
            | Action::Decommission { stage: DecommissionStep::Cancel, .. } => {}
            Action::Decommission { node, stage: DecommissionStep::Cordon } => {
                self.observed.record_decommission_stage(node, DecommissionStage::Cordoned);
            }
            Action::Decommission { node, .. } => {
                self.observed.record_decommission_stage(node, DecommissionStage::Removed);
            }
            Action::Publish { manifest, content } if manifest.is_placeholder() => {
                let published = ManifestVersion { generation: manifest.generation, content: content.clone() };
                self.observed.record_published(&manifest.node, published, self.now);
                self.observed.record_master_manifest(manifest);
            }
            Action::Publish { manifest, content } => {
                self.simulate_heartbeat(&manifest.node, Some((manifest, content)));
            }
        }
    }

    /// Simulates a renewal. A real certificate is random, so a placeholder is enough.
    fn renew(&mut self, node: &NodeName) {
        let Some(known) = self.desired.keys.nodes.get(node) else { return };
        let lifetime = known.expires.since(known.issued);
        let known = NodeCertificate {
            certificate: Some("assumed".to_owned()),
            issued: self.now,
            expires: self.now.plus(lifetime.max(1)),
            from_current_ca: true,
            replaces_expired: known.expires <= self.now,
            ..known.clone()
        };
        self.desired = self.desired.clone().with_keys(self.desired.keys.with_certificate(node, known));
    }

    fn simulated_resource(&self, path: &ResourcePath, spec: &ResourceSpec) -> ObservedResource {
        let known = self.observed.resources.get(path).and_then(|observation| observation.machine.clone());
        let machine = (path.kind == ResourceKind::Machine).then(|| ObservedMachine {
            address: known.as_ref().and_then(|machine| machine.address).or(Some(self.address(path))),
            public_address: None,
            power: PowerState::On,
            created_at: self.now,
            incarnation: "assumed".to_owned(),
        });
        let (id, spec) = (format!("assumed:{path}"), Some(spec.digest()));
        ObservedResource { path: path.clone(), id, spec, ready: true, note: None, machine }
    }

    /// A stable placeholder address from the RFC 2544 range.
    fn address(&self, path: &ResourcePath) -> IpAddr {
        let index = self.indices.get(path.name.as_str()).copied().unwrap_or_default();
        let [_, second, high, low] = index.to_be_bytes();
        IpAddr::V4(Ipv4Addr::new(198, 18 + (second & 1), high, low))
    }

    /// Simulates a heartbeat from every running machine that has sent none. Returns whether there was such a
    /// machine.
    fn simulate_first_heartbeats(&mut self) -> bool {
        let waiting = |(name, node): &(&NodeName, &crate::desired::DesiredNode)| {
            let machine = self
                .observed
                .resources
                .get(&node.machine)
                .and_then(|observation| observation.machine.as_ref());
            let has_reported =
                self.observed.nodes.get(*name).is_some_and(|observation| observation.heartbeat.is_some());
            !has_reported && machine.is_some_and(|machine| machine.power == PowerState::On)
        };
        let nodes: Vec<NodeName> =
            self.desired.nodes.iter().filter(waiting).map(|(name, _)| name.clone()).collect();
        for node in &nodes {
            self.simulate_heartbeat(node, None);
        }
        !nodes.is_empty()
    }

    fn simulate_heartbeat(&mut self, node: &NodeName, manifest: Option<(&Arc<Manifest>, &Digest)>) {
        let (now, observed) = (self.now, &mut self.observed);
        let previous = observed.nodes.get(node).and_then(|observation| observation.heartbeat.as_ref());
        let mut status =
            previous.map_or_else(|| blank(&self.desired, node, now), |heartbeat| (*heartbeat.status).clone());
        status.sequence += 1;
        if let Some((manifest, content)) = manifest {
            status.generation = manifest.generation;
            status.content = Some(content.clone());
            (status.rolled_back, status.rollback_target) = (None, None);
            status.agent = Some(manifest.agent.digest.clone());
            status.failed_agent_update = None;
            status.credentials = manifest.credentials.as_ref().map(|credentials| credentials.digest.clone());
            status.availability = reached(manifest.availability);
            status.components =
                manifest.components.iter().map(|c| (c.name.clone(), healthy(c, manifest, now))).collect();
            let published = ManifestVersion { generation: manifest.generation, content: content.clone() };
            observed.record_published(node, published, now);
            observed.record_master_manifest(manifest);
            observed.record_enabled(manifest);
        }
        observed.record_status(status, 0, now);
    }

    fn change(&mut self, node: &NodeName, change: impl FnOnce(&mut NodeStatus)) {
        let now = self.now;
        if let Some(heartbeat) =
            self.observed.nodes.get(node).and_then(|observation| observation.heartbeat.clone())
        {
            let mut status = (*heartbeat.status).clone();
            status.sequence += 1;
            change(&mut status);
            self.observed.record_status(status, 0, now);
        }
    }
}

/// The status that a node reports once it has reached the requested availability.
fn reached(want: Availability) -> Option<AvailabilityStatus> {
    let workload = (want == Availability::Drained).then_some(0);
    (!want.is_active()).then_some(AvailabilityStatus { desired: want, reached: true, workload, note: None })
}

fn healthy(component: &ComponentManifest, manifest: &Manifest, since: Timestamp) -> ComponentStatus {
    let ok =
        || CheckResult { verdict: Verdict::Ok, since, at: since, output: String::new(), is_leader: false };
    ComponentStatus {
        applied: manifest.desired_digest(component).clone(),
        phase: Phase::Healthy,
        since,
        note: None,
        checks: component.checks.iter().map(|check| (check.name.clone(), ok())).collect(),
        restarts: 0,
        crash_loop: false,
        log: Vec::new(),
        restored: component.restore.as_ref().map(|restore| restore.id.clone()),
        last_member_operation: manifest
            .member_operations
            .get(&component.name)
            .map(|operation| operation.serial),
        epoch: component.membership.as_ref().map_or(0, |membership| membership.epoch),
    }
}

fn blank(desired: &Desired, node: &NodeName, now: Timestamp) -> NodeStatus {
    NodeStatus {
        format_version: 1,
        cluster: desired.cluster.clone(),
        node: node.clone(),
        incarnation: "assumed".to_owned(),
        agent_version: String::new(),
        agent: Some(desired.agent.digest.clone()),
        failed_agent_update: None,
        boot_id: String::new(),
        sequence: 0,
        started_at: now,
        at: now,
        generation: 0,
        content: None,
        components: BTreeMap::new(),
        blobs: std::collections::BTreeSet::new(),
        certificates: BTreeMap::new(),
        preflight: None,
        credentials: None,
        rolled_back: None,
        rollback_target: None,
        availability: None,
        problem: None,
        problem_since: None,
    }
}
