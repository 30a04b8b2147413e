//! Collects the health of each node and component for the other views.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

use castrum_config::stack::{Source, Stack};
use castrum_engine::text::clean;
use castrum_model::availability::{Availability, AvailabilityStatus, PinnedAvailability};
use castrum_model::names::{ComponentName, NodeName, Role, Timestamp};
use castrum_model::resource::{ObservedMachine, PowerState};
use castrum_model::status::{CertificateUse, CheckResult, ComponentStatus, NodeStatus, Phase, Verdict};
use castrum_model::trust::Validity;
use castrum_planner::desired::DesiredNode;
use castrum_planner::lock::Lock;
use castrum_planner::plan::{Blocked, PlanFailure};
use serde_json::{Value, json};

use super::ClusterView;
use super::names::natural;
use super::style::{Tone, age, comma_list};

/// The desired and observed state of one node, as the views need it.
#[derive(Debug)]
pub(crate) struct NodeSummary<'a> {
    pub(crate) name: &'a NodeName,
    pub(crate) desired: &'a DesiredNode,
    pub(crate) machine: Option<&'a ObservedMachine>,
    /// The machine's state as one word, such as `on`, `off`, `paused` or `absent`.
    pub(crate) power: &'static str,
    /// The provider's reason why the machine is not ready.
    machine_note: Option<&'a str>,
    pub(crate) agent: AgentReachability,
    pub(crate) heartbeat_at: Option<Timestamp>,
    pub(crate) status: Option<&'a NodeStatus>,
    /// The latest manifest generation that a master has published for the node.
    pub(crate) published: Option<u64>,
    pub(crate) components: &'a [ComponentName],
    /// How many of `components` are healthy.
    pub(crate) healthy: usize,
    pub(crate) problem: Option<Problem>,
    /// The cordon or drain that an operator has requested, as recorded in the lock file.
    pub(crate) pinned: Option<&'a PinnedAvailability>,
    /// The validity period of each of the node's certificates.
    pub(crate) certificates: BTreeMap<CertificateUse, Validity>,
}

/// Whether a node agent is reachable, judged by the age of its last heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AgentReachability {
    Reachable,
    /// The last heartbeat is older than the heartbeat timeout.
    Unreachable,
    /// No master has a heartbeat from the node agent.
    Never,
    /// The machine may exist, but no master reports any heartbeat.
    Unknown,
}

impl AgentReachability {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Reachable => "reachable",
            Self::Unreachable => "unreachable",
            Self::Never => "never",
            Self::Unknown => "unknown",
        }
    }
}

/// A node's most severe problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Problem {
    pub(crate) text: String,
    /// Whether this is an error rather than work in progress.
    pub(crate) is_error: bool,
}

impl NodeSummary<'_> {
    pub(crate) fn address(&self) -> Option<IpAddr> {
        self.machine.and_then(|machine| machine.public_address.or(machine.address))
    }

    /// Returns the milliseconds since `at`, a timestamp from the node's clock. `None` if the node has never reported.
    /// The node's clock is used up to the last heartbeat, and the local clock from then on.
    pub(crate) fn age_ms(&self, at: Timestamp, now: Timestamp) -> Option<u64> {
        Some(self.status?.at.since(at) + now.since(self.heartbeat_at?))
    }

    /// Formats [`Self::age_ms`].
    pub(crate) fn age_text(&self, at: Timestamp, now: Timestamp) -> Option<String> {
        age(now, now.plus(self.age_ms(at, now)?))
    }

    /// Describes a machine that is not running, with the provider's reason if the state is unknown.
    pub(crate) fn machine_problem(&self) -> String {
        match (self.power, self.machine_note) {
            ("unknown", Some(note)) => note.to_owned(),
            ("unknown", None) => "the provider does not know the state of its machine".to_owned(),
            (power, _) => format!("its machine is {power}"),
        }
    }

    /// Whether the node may run components that it has not reported.
    pub(crate) fn is_status_unknown(&self) -> bool {
        self.status.is_none() && !matches!(self.power, "absent" | "creating")
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.agent == AgentReachability::Reachable
            && self.healthy == self.components.len()
            && self.problem.is_none()
    }

    /// Returns the node's certificate that expires first, with its purpose.
    pub(crate) fn first_to_expire(&self) -> Option<(CertificateUse, Validity)> {
        let all = self.certificates.iter();
        all.map(|(usage, validity)| (*usage, *validity)).min_by_key(|(_, validity)| validity.until)
    }

    /// Describes the node's cordon or drain state. Returns `None` if the node accepts workloads normally.
    pub(crate) fn availability_text(&self) -> Option<String> {
        let reported = self.status.and_then(|status| status.availability.as_ref());
        let want = self.pinned.map_or(Availability::Active, |pinned| pinned.desired);
        match reported {
            None if want.is_active() => None,
            Some(reported) if reported.desired == want && reported.reached => Some(want.to_string()),
            Some(AvailabilityStatus {
                workload: Some(count @ 1..), desired: Availability::Drained, ..
            }) => Some(format!("to be {want}, {count} left")),
            _ => Some(format!("to be {want}")),
        }
    }

    /// Returns the cordon or drain state as JSON.
    pub(crate) fn availability_json(&self) -> Value {
        let reported = self.status.and_then(|status| status.availability.as_ref());
        let want = self.pinned.map_or(Availability::Active, |pinned| pinned.desired);
        let reached =
            reported.map_or(want.is_active(), |reported| reported.desired == want && reported.reached);
        // Only a schedulable master runs workloads, and the state of a node that has never reported is unknown.
        let runs_workloads = self.desired.role != Role::Master || self.desired.schedulable;
        let known = runs_workloads && (self.status.is_some() || self.pinned.is_some());
        let state = known.then(|| self.availability_text().unwrap_or_else(|| want.to_string()));
        json!({
            "desired": want,
            "reached": reached,
            "state": state,
            "workload": reported.and_then(|reported| reported.workload),
            "note": reported.and_then(|reported| reported.note.as_ref()),
            "since": self.pinned.map(|pinned| pinned.since),
            "reason": self.pinned.and_then(|pinned| pinned.reason.as_ref()),
        })
    }

    pub(crate) fn component(&self, name: &ComponentName) -> Option<&ComponentStatus> {
        self.status.and_then(|status| status.components.get(name))
    }
}

/// The first failure and the longest wait of each node.
struct ByNode<'a> {
    failures: BTreeMap<NodeName, &'a PlanFailure>,
    waits: BTreeMap<&'a str, &'a Blocked>,
}

impl<'a> ByNode<'a> {
    fn new(cluster: &ClusterView<'a>) -> Self {
        let mut failures = BTreeMap::new();
        for failure in &cluster.plan.failures {
            if let Some(node) = failure.subject.node() {
                failures.entry(node).or_insert(failure);
            }
        }
        let mut waits: BTreeMap<&str, &Blocked> = BTreeMap::new();
        for wait in &cluster.plan.blocked {
            let Some(node) = &wait.node else { continue };
            let longest = waits.entry(node.as_str()).or_insert(wait);
            if wait.since < longest.since {
                *longest = wait;
            }
        }
        Self { failures, waits }
    }
}

/// Returns every declared node, sorted by role and then naturally (`x-2` before `x-10`).
pub(crate) fn nodes<'a>(cluster: &ClusterView<'a>, now: Timestamp) -> Vec<NodeSummary<'a>> {
    let by_node = ByNode::new(cluster);
    let nodes =
        cluster.desired.nodes.iter().map(|(name, node)| summarize(cluster, &by_node, name, node, now));
    let mut nodes: Vec<_> = nodes.collect();
    nodes.sort_by_key(|summary| (summary.desired.role, natural(summary.name.as_str())));
    nodes
}

fn summarize<'a>(
    cluster: &ClusterView<'a>,
    by_node: &ByNode<'a>,
    name: &'a NodeName,
    node: &'a DesiredNode,
    now: Timestamp,
) -> NodeSummary<'a> {
    let observed = cluster.observed.nodes.get(name);
    let heartbeat = observed.and_then(|observed| observed.heartbeat.as_ref());
    let timeout_ms = u64::from(cluster.desired.limits.heartbeat_seconds) * 1000;
    let heartbeat_at = heartbeat.map(|heartbeat| heartbeat.at);
    let power = power(cluster, node);
    let has_heartbeats = || cluster.observed.nodes.values().any(|node| node.heartbeat.is_some());
    let agent = match heartbeat_at {
        Some(at) if now.since(at) >= timeout_ms => AgentReachability::Unreachable,
        Some(_) => AgentReachability::Reachable,
        None if power == "absent" || has_heartbeats() => AgentReachability::Never,
        None => AgentReachability::Unknown,
    };
    let published = observed.and_then(|observed| observed.published.as_ref());
    let status = heartbeat.map(|heartbeat| &*heartbeat.status);
    let components = cluster.desired.role_components.get(&node.role).map_or(&[][..], Vec::as_slice);
    let phase = |name: &ComponentName| status.and_then(|s| s.components.get(name)).map(|c| c.phase);
    let healthy = components.iter().filter(|name| phase(name) == Some(Phase::Healthy)).count();
    let machine = cluster.observed.machine(&node.machine);
    let mut summary = NodeSummary {
        name,
        desired: node,
        machine,
        power,
        machine_note: cluster.observed.resources.get(&node.machine).and_then(|seen| seen.note.as_deref()),
        agent,
        heartbeat_at,
        status,
        published: published.map(|published| published.generation),
        components,
        healthy,
        problem: None,
        pinned: cluster.desired.state.cordons().get(name),
        certificates: match status {
            Some(status) => status.certificates.clone(),
            None => machine.and_then(|_| issued_certificate(cluster, name)).into_iter().collect(),
        },
    };
    summary.problem = problem(&summary, by_node);
    summary
}

/// The validity of the node's certificate according to the keyring. Used for a node without a heartbeat,
/// because a node with an expired certificate cannot connect to report it.
fn issued_certificate(cluster: &ClusterView<'_>, name: &NodeName) -> Option<(CertificateUse, Validity)> {
    let keys = cluster.desired.keys.nodes.get(name)?;
    Some((CertificateUse::Agent, Validity { from: keys.issued, until: keys.expires }))
}

fn power(cluster: &ClusterView<'_>, node: &DesiredNode) -> &'static str {
    let path = &node.machine;
    let Some(observed) = cluster.observed.resources.get(path) else {
        return if cluster.observed.observation_failure(path).is_some() { "unobserved" } else { "absent" };
    };
    match observed.machine.as_ref().map(|machine| machine.power) {
        Some(PowerState::On) if observed.ready => "on",
        Some(PowerState::On) => "creating",
        Some(PowerState::Off) => "off",
        Some(PowerState::Paused) => "paused",
        Some(PowerState::Unknown) | None => "unknown",
    }
}

/// Returns the first problem in this order: plan failure, node agent error or failed update, machine not
/// running, unhealthy component, unreachable node agent, wait (only while some component is not healthy).
fn problem(summary: &NodeSummary<'_>, by_node: &ByNode<'_>) -> Option<Problem> {
    let error = |text: String| Some(Problem { text: clean(&text), is_error: true });
    if let Some(failure) = by_node.failures.get(summary.name) {
        return error(failure.reason.to_string());
    }
    if let Some(problem) = summary.status.and_then(|status| status.problem.as_ref()) {
        return error(problem.clone());
    }
    if let Some(update) = summary.status.and_then(|status| status.failed_agent_update.as_ref()) {
        return error(format!("the update to agent {} failed: {}", update.agent.short(), update.reason));
    }
    if !matches!(summary.power, "on" | "creating") {
        return error(summary.machine_problem());
    }
    if let Some(text) = worst_component(summary) {
        return Some(text);
    }
    if summary.agent == AgentReachability::Unreachable {
        return error("its agent is unreachable".to_owned());
    }
    let wait =
        by_node.waits.get(summary.name.as_str()).filter(|_| summary.healthy < summary.components.len())?;
    Some(Problem { text: clean(&format!("{} waits for {}", wait.subject, wait.waits_for)), is_error: false })
}

fn worst_component(summary: &NodeSummary<'_>) -> Option<Problem> {
    let status = summary.status?;
    let unhealthy = status.components.iter().filter(|(_, component)| component.phase != Phase::Healthy);
    let (name, component) = unhealthy.max_by_key(|(name, component)| {
        (component.phase == Phase::Failing, component.phase, Reverse(*name))
    })?;
    let detail = match (worst_check(component), &component.note) {
        // The check output comes first, because the end of the text may be truncated.
        (Some((check, result)), _) if !result.output.is_empty() => {
            format!(": {} (check {check} is {})", result.output, result.verdict)
        }
        (Some((check, result)), _) => format!(": check {check} is {}", result.verdict),
        (None, Some(note)) => format!(": {note}"),
        (None, None) => String::new(),
    };
    let text = clean(&format!("{name} {}{detail}", component.phase));
    Some(Problem { text, is_error: component.phase == Phase::Failing })
}

/// Returns the component's most severe check that is not ok.
pub(crate) fn worst_check(component: &ComponentStatus) -> Option<(&String, &CheckResult)> {
    let unhealthy = component.checks.iter().filter(|(_, result)| result.verdict != Verdict::Ok);
    unhealthy
        .max_by_key(|(name, result)| (result.verdict == Verdict::Critical, result.verdict, Reverse(*name)))
}

/// Returns the tone of a phase, or `in_progress` if the component is neither healthy nor failing.
pub(crate) fn phase_tone(phase: Phase, in_progress: Tone) -> Tone {
    match phase {
        Phase::Healthy => Tone::Good,
        Phase::Failing => Tone::Bad,
        _ => in_progress,
    }
}

/// On how many of its nodes one component is in each phase. `missing` nodes have not reported it, and `unknown` nodes
/// have a machine but no status.
#[derive(Debug, Default)]
pub(crate) struct ComponentCounts {
    pub(crate) total: usize,
    pub(crate) healthy: usize,
    pub(crate) missing: usize,
    pub(crate) unknown: usize,
    pub(crate) others: BTreeMap<Phase, usize>,
}

impl ComponentCounts {
    pub(crate) fn new(name: &ComponentName, nodes: &[NodeSummary<'_>]) -> Self {
        let mut counts = Self::default();
        for summary in nodes.iter().filter(|summary| summary.components.contains(name)) {
            counts.total += 1;
            match summary.component(name).map(|component| component.phase) {
                None if summary.is_status_unknown() => counts.unknown += 1,
                None => counts.missing += 1,
                Some(Phase::Healthy) => counts.healthy += 1,
                Some(phase) => *counts.others.entry(phase).or_default() += 1,
            }
        }
        counts
    }

    /// Formats the node count of each unhealthy phase, such as `1 failing, 2 not installed yet`.
    pub(crate) fn unhealthy_summary(&self) -> String {
        let others = self.others.iter().rev().map(|(phase, count)| format!("{count} {phase}"));
        let missing = (self.missing > 0).then(|| format!("{} not installed yet", self.missing));
        let unknown = (self.unknown > 0).then(|| format!("{} unknown", self.unknown));
        comma_list(others.chain(missing).chain(unknown))
    }
}

/// The pinned version of a component's main package, or the bundle's digest for a file or an archive without one.
pub(crate) fn version(name: &ComponentName, stack: &Stack, lock: &Lock) -> Option<String> {
    let (component, locked) = (stack.components.get(name)?, lock.pins.components.get(name)?);
    if let Some(package) = locked.packages.iter().find(|package| package.name == component.main_package(name))
    {
        return Some(clean(&package.version));
    }
    match component.source.as_ref()? {
        Source::Deb(_) | Source::Conda(_) | Source::Program(_) => None,
        Source::Tarball(_) | Source::File(_) => {
            locked.bundle.as_ref().map(|bundle| format!("sha256:{}", bundle.digest.short()))
        }
    }
}
