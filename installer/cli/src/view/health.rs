//! Presents the planner's `ClusterHealth`, and collects the details of each node and component for the other views.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use castrum_config::stack::{Source, Stack};
use castrum_model::availability::{Availability, AvailabilityStatus, PinnedAvailability};
use castrum_model::names::{ComponentName, NodeName, Role, Timestamp};
use castrum_model::resource::ObservedMachine;
use castrum_model::status::{CertificateUse, ComponentStatus, NodeStatus, Phase};
use castrum_model::trust::Validity;
use castrum_planner::desired::DesiredNode;
use castrum_planner::health::{HealthReport, HealthState, MachineState, NodeHealth, NodeProblem};
use castrum_planner::plan::{Blocked, PlanFailure};
use castrum_planner::record::ClusterRecord;
use castrum_state::text::clean;
use itertools::Itertools;
use schemars::JsonSchema;
use serde::Serialize;

use super::ClusterView;
use super::names::{natural, ranges};
use super::style::{Text, Tone, age, comma_list};

/// How many problems of one layer a terminal shows.
const MAX_PROBLEMS: usize = 5;

/// The desired and observed state of one node, as the views need it.
#[derive(Debug)]
pub(crate) struct NodeSummary<'a> {
    pub(crate) name: &'a NodeName,
    pub(crate) desired: &'a DesiredNode,
    pub(crate) machine: Option<&'a ObservedMachine>,
    pub(crate) health: NodeHealth,
    pub(crate) heartbeat_at: Option<Timestamp>,
    pub(crate) status: Option<&'a NodeStatus>,
    /// The latest manifest generation that a master has published for the node.
    pub(crate) published: Option<u64>,
    pub(crate) components: &'a [ComponentName],
    /// How many of `components` are healthy.
    pub(crate) healthy: usize,
    pub(crate) problem: Option<Problem>,
    /// The cordon or drain that an operator has requested, as recorded in the state file.
    pub(crate) pinned: Option<&'a PinnedAvailability>,
    /// The validity period of each of the node's certificates.
    pub(crate) certificates: BTreeMap<CertificateUse, Validity>,
}

/// A node's most severe problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Problem {
    pub(crate) text: String,
    /// Whether this is an error rather than work in progress.
    pub(crate) is_error: bool,
}

impl<'a> NodeSummary<'a> {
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

    /// Whether the node may run components that it has not reported.
    pub(crate) fn is_status_unknown(&self) -> bool {
        self.status.is_none() && !matches!(self.health.machine, MachineState::Absent | MachineState::Creating)
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.health.is_healthy()
    }

    /// The validity of the certificate that expires first. Without a status, only the long-lived node certificate is known,
    /// which says nothing about the others while it is valid.
    pub(crate) fn first_to_expire(&self, now: Timestamp) -> Option<Validity> {
        let first = *self.certificates.values().min_by_key(|validity| validity.until)?;
        (self.status.is_some() || first.until <= now).then_some(first)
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
    pub(crate) fn availability_json(&self) -> NodeAvailability<'a> {
        let reported = self.status.and_then(|status| status.availability.as_ref());
        let want = self.pinned.map_or(Availability::Active, |pinned| pinned.desired);
        let reached =
            reported.map_or(want.is_active(), |reported| reported.desired == want && reported.reached);
        // Only a schedulable master runs workloads, and the state of a node that has never reported is unknown.
        let runs_workloads = self.desired.role != Role::Master || self.desired.schedulable;
        let known = runs_workloads && (self.status.is_some() || self.pinned.is_some());
        let state = known.then(|| self.availability_text().unwrap_or_else(|| want.to_string()));
        NodeAvailability {
            desired: want,
            reached,
            state,
            workload: reported.and_then(|reported| reported.workload),
            note: reported.and_then(|reported| reported.note.as_ref()),
            since: self.pinned.map(|pinned| pinned.since),
            reason: self.pinned.and_then(|pinned| pinned.reason.as_ref()),
        }
    }

    pub(crate) fn component(&self, name: &ComponentName) -> Option<&ComponentStatus> {
        self.status.and_then(|status| status.components.get(name))
    }
}

/// The first failure and the longest wait of each node.
struct ByNode<'a> {
    failures: HashMap<NodeName, &'a PlanFailure>,
    waits: HashMap<&'a str, &'a Blocked>,
}

impl<'a> ByNode<'a> {
    fn new(cluster: &ClusterView<'a>) -> Self {
        let failures =
            cluster.plan.failures.iter().filter_map(|failure| Some((failure.subject.node()?, failure)));
        let failures = failures.into_grouping_map().reduce(|first, _, _| first);

        let waits = cluster.plan.blocked.iter().filter_map(|wait| Some((wait.node.as_ref()?.as_str(), wait)));
        Self { failures, waits: waits.into_grouping_map().min_by_key(|_, wait| wait.since) }
    }
}

/// Returns every declared node, sorted by role and then naturally (`x-2` before `x-10`).
pub(crate) fn nodes<'a>(cluster: &ClusterView<'a>, now: Timestamp) -> Vec<NodeSummary<'a>> {
    let by_node = ByNode::new(cluster);
    let nodes = cluster.desired.nodes.iter().zip(cluster.health(now).nodes.into_values());
    let nodes = nodes.map(|((name, node), health)| summarize(cluster, &by_node, name, node, health));
    nodes.sorted_by_key(|summary| (summary.desired.role, natural(summary.name.as_str()))).collect()
}

fn summarize<'a>(
    cluster: &ClusterView<'a>,
    by_node: &ByNode<'a>,
    name: &'a NodeName,
    node: &'a DesiredNode,
    health: NodeHealth,
) -> NodeSummary<'a> {
    let observed = cluster.observed.nodes.get(name);
    let heartbeat = observed.and_then(|observed| observed.heartbeat.as_ref());
    let heartbeat_at = heartbeat.map(|heartbeat| heartbeat.at);
    let published = observed.and_then(|observed| observed.published.as_ref());
    let status = heartbeat.map(|heartbeat| &*heartbeat.status);

    let components = cluster.desired.components(node.kind());
    let phase = |name: &ComponentName| status.and_then(|s| s.components.get(name)).map(|c| c.phase);
    let healthy = components.iter().filter(|name| phase(name) == Some(Phase::Healthy)).count();

    let machine = cluster.observed.machine(&node.machine);
    let mut summary = NodeSummary {
        name,
        desired: node,
        machine,
        health,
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

/// The text for a node's row: a failure of the plan, or else the node's main problem. A wait explains best why a node
/// has not reported or lacks a component.
fn problem(summary: &NodeSummary<'_>, by_node: &ByNode<'_>) -> Option<Problem> {
    if summary.health.is_unknown() {
        return Some(Problem { text: summary.health.main_problem()?, is_error: false });
    }
    if let Some(failure) = by_node.failures.get(summary.name) {
        return Some(Problem { text: clean(&failure.reason.to_string()), is_error: true });
    }

    let health = &summary.health;
    let mut text = health.main_problem()?;
    let is_error = health.has_failing_component() || !health.problems.iter().all(NodeProblem::is_progress);
    if !is_error
        && health.components.iter().all(|problem| problem.phase.is_none())
        && let Some(wait) = by_node.waits.get(summary.name.as_str())
    {
        text = format!("{} waits for {}", wait.subject, wait.waits_for);
    }
    Some(Problem { text: clean(&text), is_error })
}

/// The section `Health`: the state of each layer, and its problems. Nodes with the same problem share a line.
pub(crate) fn health_section(text: &mut Text, report: &HealthReport<'_>) {
    text.heading("Health");
    for (name, layer) in report.layers() {
        let (tone, state) = match layer.state {
            HealthState::Healthy => (Tone::Good, "healthy"),
            HealthState::Unhealthy => (Tone::Bad, "not healthy"),
            HealthState::Unknown => (Tone::Warn, "unknown"),
        };
        text.styled(tone, 4, &format!("  {name}: {state}"));

        let mut subjects =
            layer.problems.iter().map(|finding| (finding.text.as_str(), finding.subject)).into_group_map();
        let lines = layer.problems.iter().filter_map(|finding| {
            Some(format!("{}: {}", ranges(subjects.remove(finding.text.as_str())?, 4), finding.text))
        });
        for line in lines.take(text.opts.limit(MAX_PROBLEMS)) {
            text.wrapped(6, &format!("    ! {}", clean(&line)));
        }
        if !subjects.is_empty() {
            text.line(&format!("    and {} more", subjects.len()));
        }
    }
}

#[derive(Serialize, JsonSchema)]
pub struct NodeAvailability<'a> {
    pub desired: Availability,
    pub reached: bool,
    /// Null if the node runs no workloads, or has never reported.
    pub state: Option<String>,
    /// The number of workloads that are left.
    pub workload: Option<u32>,
    pub note: Option<&'a String>,
    pub since: Option<Timestamp>,
    pub reason: Option<&'a String>,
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
#[derive(Debug, Default, Serialize, JsonSchema)]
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
pub(crate) fn version(name: &ComponentName, stack: &Stack, record: &ClusterRecord) -> Option<String> {
    let component = stack.components.get(name)?;
    let locked = record.pins.components.get(name)?;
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
