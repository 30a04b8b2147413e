//! Forecast: the same `plan` against a world that is assumed to do what it is asked, round after round.
//!
//! A preview made this way shows every round and cannot disagree with the run.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use castrum_config::render::RenderError;
use castrum_model::availability::{Availability, AvailabilityStatus, Leave};
use castrum_model::keys::NodeKeys;
use castrum_model::manifest::{ComponentManifest, Manifest};
use castrum_model::names::{Digest, NodeName, ResourceKind, ResourcePath, Timestamp};
use castrum_model::resource::{MachineSeen, PowerState, ResourceSeen, ResourceSpec};
use castrum_model::status::{CheckResult, ComponentStatus, NodeStatus, Phase, Verdict};
use castrum_model::wire::Published;

use crate::desired::Desired;
use crate::observed::{Observed, Parting};
use crate::plan::{Action, Forecast, Gate, Plan};
use crate::planner::Planner;

/// More rounds than any real cluster needs: a chain of waves, each of which takes a few.
const MAX_ROUNDS: usize = 400;

/// A forecast with the world that it ends in.
#[derive(Debug, Clone)]
pub struct Foreseen {
    /// The rounds.
    pub forecast: Forecast,
    /// What is desired, with the founders that were chosen on the way.
    pub desired: Desired,
    /// What would then be seen.
    pub observed: Observed,
}

/// Forecasts all rounds. It ends when a round has no steps.
pub fn forecast(desired: &Desired, observed: &Observed, now: Timestamp) -> Result<Forecast, RenderError> {
    foresee(desired, observed, now).map(|foreseen| foreseen.forecast)
}

/// Forecasts all rounds, and shows the world that they lead to.
pub fn foresee(desired: &Desired, observed: &Observed, now: Timestamp) -> Result<Foreseen, RenderError> {
    let indices = desired.nodes.keys().cloned().zip(1..).collect();
    let (desired, observed) = (desired.clone(), observed.clone());
    let mut world = Assumed { desired, observed, indices, now, patient: true };
    let mut planner = Planner::default();
    let mut rounds = Vec::new();
    loop {
        let next = planner.plan(&world.desired, &world.observed, now)?;
        let progress = next.progress();
        let idle = next.steps.is_empty() && !world.hear_all() && !(world.patient && awaits_time(&next));
        let last = idle || rounds.len() >= MAX_ROUNDS;
        for step in &next.steps {
            world.assume(&step.action);
        }
        world.let_time_pass();
        if !next.steps.is_empty() || last {
            rounds.push(next);
        }
        if last {
            let Assumed { desired, observed, .. } = world;
            return Ok(Foreseen { forecast: Forecast { rounds, progress }, desired, observed });
        }
    }
}

/// Whether something of the plan comes when only some time has passed.
fn awaits_time(plan: &Plan) -> bool {
    let comes =
        |gate: &Gate| matches!(gate, Gate::Canary { .. } | Gate::Replication { .. } | Gate::Members { .. });
    plan.blocked.iter().any(|blocked| comes(&blocked.gate))
}

/// A world in which every step works.
struct Assumed {
    desired: Desired,
    observed: Observed,
    /// The number of each node, which its assumed address is made from.
    indices: BTreeMap<NodeName, u32>,
    now: Timestamp,
    /// Whether nothing was assumed yet of what comes with time.
    patient: bool,
}

impl Assumed {
    /// Assumes what comes with time: who is well stays so for long enough, and what is ok is so when asked again.
    fn let_time_pass(&mut self) {
        self.patient = false;
        let (now, nodes) = (self.now, &mut self.observed.nodes);
        let silence = u64::from(self.desired.limits.silence_seconds) * 1000;
        for seen in nodes.values_mut() {
            if let Some(well) = &mut seen.well {
                well.since = Timestamp(0);
            }
            let Some(heard) = &mut seen.heard else { continue };
            if heard.at.plus(silence) > now {
                heard.at = heard.at.max(now);
            }
            let status = Arc::make_mut(&mut heard.status);
            let said = status.at;
            let checks = status.components.values_mut().flat_map(|component| component.checks.values_mut());
            checks.filter(|result| result.verdict == Verdict::Ok).for_each(|result| result.at = said);
        }
    }

    fn assume(&mut self, action: &Action) {
        if let Some(change) = action.state_change() {
            self.desired.apply(change);
        }
        match action {
            Action::Ensure(step) => {
                let seen = self.made(&step.path, &step.spec);
                self.observed.saw(seen);
                if step.create
                    && let Some(node) = action.node()
                {
                    self.observed.made_anew(&node);
                }
                if step.joins
                    && let Some(node) = action.node()
                {
                    self.hear(&node, None);
                }
            }
            Action::Remove { path } => self.observed.gone(path),
            Action::Enroll { node, .. } | Action::Readmit { node, .. } => self.hear(node, None),
            Action::Fill { node, blobs } => {
                let held = blobs.iter().map(|blob| blob.digest.clone()).collect::<Vec<_>>();
                self.change(node, |status| status.blobs.extend(held));
            }
            Action::Renew { node, .. } => self.renew(node),
            Action::TurnKeys { .. } => {
                self.desired = self.desired.clone().with_keys(self.desired.keys.advanced());
            }
            Action::Found { .. }
            | Action::Charter { .. }
            | Action::EndRestore { .. }
            | Action::RestoreAgain { .. }
            | Action::EndReplacement { .. }
            | Action::Leave { leave: Leave::Stay, .. } => {}
            Action::Leave { node, leave: Leave::Cordon } => self.observed.seen_off(node, Parting::Cordoned),
            Action::Leave { node, .. } => self.observed.seen_off(node, Parting::Gone),
            Action::Publish { manifest, content } if manifest.is_for_no_machine() => {
                let published = Published { generation: manifest.generation, content: content.clone() };
                self.observed.published(&manifest.node, published, self.now);
                self.observed.holds(manifest);
            }
            Action::Publish { manifest, content } => self.hear(&manifest.node, Some((manifest, content))),
        }
    }

    /// The certificate itself is drawn by chance: any other text is as good.
    fn renew(&mut self, node: &NodeName) {
        let Some(known) = self.desired.keys.nodes.get(node) else { return };
        let life = known.until.since(known.issued);
        let known = NodeKeys {
            certificate: Some("assumed".to_owned()),
            issued: self.now,
            until: self.now.plus(life.max(1)),
            current: true,
            after_end: known.until <= self.now,
            ..known.clone()
        };
        self.desired = self.desired.clone().with_keys(self.desired.keys.with(node, known));
    }

    fn made(&self, path: &ResourcePath, spec: &ResourceSpec) -> ResourceSeen {
        let known = self.observed.resources.get(path).and_then(|seen| seen.machine.clone());
        let machine = (path.kind == ResourceKind::Machine).then(|| MachineSeen {
            address: known.as_ref().and_then(|machine| machine.address).or(Some(self.address(path))),
            public_address: None,
            power: PowerState::On,
            created_at: self.now,
            incarnation: "assumed".to_owned(),
        });
        let (id, spec) = (format!("assumed:{path}"), Some(spec.digest()));
        ResourceSeen { path: path.clone(), id, spec, ready: true, note: None, machine }
    }

    /// A documentation address (RFC 2544 range), the same for the same path.
    fn address(&self, path: &ResourcePath) -> IpAddr {
        let index = self.indices.get(path.name.as_str()).copied().unwrap_or_default();
        let [_, second, high, low] = index.to_be_bytes();
        IpAddr::V4(Ipv4Addr::new(198, 18 + (second & 1), high, low))
    }

    /// Lets nodes be heard whose agent the plan waits for. Whether there was any.
    fn hear_all(&mut self) -> bool {
        let waiting = |(name, node): &(&NodeName, &crate::desired::DesiredNode)| {
            let machine = self.observed.resources.get(&node.machine).and_then(|seen| seen.machine.as_ref());
            let heard = self.observed.nodes.get(*name).is_some_and(|seen| seen.heard.is_some());
            !heard && machine.is_some_and(|machine| machine.power == PowerState::On)
        };
        let nodes: Vec<NodeName> =
            self.desired.nodes.iter().filter(waiting).map(|(name, _)| name.clone()).collect();
        for node in &nodes {
            self.hear(node, None);
        }
        !nodes.is_empty()
    }

    fn hear(&mut self, node: &NodeName, manifest: Option<(&Arc<Manifest>, &Digest)>) {
        let (now, observed) = (self.now, &mut self.observed);
        let held = observed.nodes.get(node).and_then(|seen| seen.heard.as_ref());
        let mut status =
            held.map_or_else(|| blank(&self.desired, node, now), |heard| (*heard.status).clone());
        status.sequence += 1;
        if let Some((manifest, content)) = manifest {
            status.generation = manifest.generation;
            status.content = Some(content.clone());
            (status.fell_back, status.way_back) = (None, None);
            status.agent = Some(manifest.agent.digest.clone());
            status.given_up = None;
            status.credentials = manifest.credentials.as_ref().map(|credentials| credentials.digest.clone());
            status.availability = reached(manifest.availability);
            status.components =
                manifest.components.iter().map(|c| (c.name.clone(), healthy(c, manifest, now))).collect();
            let published = Published { generation: manifest.generation, content: content.clone() };
            observed.published(node, published, now);
            observed.holds(manifest);
            observed.opened(manifest);
        }
        observed.hear(status, 0, now);
    }

    fn change(&mut self, node: &NodeName, change: impl FnOnce(&mut NodeStatus)) {
        let now = self.now;
        if let Some(heard) = self.observed.nodes.get(node).and_then(|seen| seen.heard.clone()) {
            let mut status = (*heard.status).clone();
            status.sequence += 1;
            change(&mut status);
            self.observed.hear(status, 0, now);
        }
    }
}

/// What a node says of its availability once it is so.
fn reached(want: Availability) -> Option<AvailabilityStatus> {
    let workload = (want == Availability::Drained).then_some(0);
    (!want.is_active()).then_some(AvailabilityStatus { want, reached: true, workload, note: None })
}

fn healthy(component: &ComponentManifest, manifest: &Manifest, since: Timestamp) -> ComponentStatus {
    let ok = || CheckResult { verdict: Verdict::Ok, since, at: since, seen: String::new(), leads: false };
    ComponentStatus {
        applied: manifest.applied(component).clone(),
        phase: Phase::Healthy,
        since,
        note: None,
        checks: component.checks.iter().map(|check| (check.name.clone(), ok())).collect(),
        restarts: 0,
        crash_loop: false,
        log: Vec::new(),
        restored: component.restore.as_ref().map(|restore| restore.id.clone()),
        seated: manifest.orders.get(&component.name).map(|order| order.serial),
        founding: component.membership.as_ref().map_or(0, |membership| membership.founding),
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
        given_up: None,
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
        fell_back: None,
        way_back: None,
        availability: None,
        problem: None,
        problem_since: None,
    }
}
