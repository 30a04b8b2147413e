//! Collects the health of each node and component for the other views.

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

/// The desired and observed state of one node, as the views need it.
#[derive(Debug)]
pub(crate) struct NodeSummary<'a> {
    pub(crate) name: &'a NodeName,
    pub(crate) node: &'a DesiredNode,
    pub(crate) machine: Option<&'a ObservedMachine>,
    /// The machine's state as one word, such as `on`, `off`, `paused` or `absent`.
    pub(crate) power: &'static str,
    pub(crate) agent: AgentReachability,
    pub(crate) status: Option<&'a NodeStatus>,
    /// The latest manifest generation that a master has published for the node.
    pub(crate) published: Option<u64>,
    pub(crate) components: &'a [ComponentName],
    pub(crate) healthy: usize,
    pub(crate) problem: Option<Problem>,
    /// The cordon or drain that an operator has requested.
    pub(crate) pinned: Option<&'a PinnedAvailability>,
    /// The validity period of each of the node's certificates.
    pub(crate) certificates: BTreeMap<CertificateUse, Validity>,
}

/// Whether a node's agent is reachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AgentReachability {
    /// The agent sent a recent heartbeat at this time.
    Reachable(Timestamp),
    /// The last heartbeat, at this time, is older than the heartbeat timeout.
    Unreachable(Timestamp),
    /// The agent has never reported.
    Never,
}

impl AgentReachability {
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Reachable(_) => "reachable",
            Self::Unreachable(_) => "unreachable",
            Self::Never => "never",
        }
    }

    pub(crate) fn at(self) -> Option<Timestamp> {
        match self {
            Self::Reachable(at) | Self::Unreachable(at) => Some(at),
            Self::Never => None,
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

    pub(crate) fn address_text(&self) -> String {
        self.address().map_or_else(String::new, |address| address.to_string())
    }

    pub(crate) fn is_healthy(&self) -> bool {
        matches!(self.agent, AgentReachability::Reachable(_))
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
        // Masters never run workloads, and the state of a node that has never reported is unknown.
        let known = self.node.role != Role::Master && (self.status.is_some() || self.pinned.is_some());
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

    /// Returns the status that the node reports for a component.
    pub(crate) fn component(&self, name: &ComponentName) -> Option<&ComponentStatus> {
        self.status.and_then(|status| status.components.get(name))
    }
}

/// Plan failures and waits, indexed by node.
struct ByNode<'a> {
    failures: BTreeMap<NodeName, &'a PlanFailure>,
    waits: BTreeMap<&'a str, &'a Blocked>,
}

impl<'a> ByNode<'a> {
    fn new(world: &ClusterView<'a>) -> Self {
        let mut failures = BTreeMap::new();
        for one in &world.plan.failures {
            if let Some(node) = one.subject.node() {
                failures.entry(node).or_insert(one);
            }
        }
        let mut waits: BTreeMap<&str, &Blocked> = BTreeMap::new();
        for one in &world.plan.blocked {
            if let Some(node) = &one.node {
                let longest = waits.entry(node.as_str()).or_insert(one);
                if one.since < longest.since {
                    *longest = one;
                }
            }
        }
        Self { failures, waits }
    }
}

/// Returns every declared node, sorted by role and then naturally (`x-2` before `x-10`).
pub(crate) fn nodes<'a>(world: &ClusterView<'a>, now: Timestamp) -> Vec<NodeSummary<'a>> {
    let by_node = ByNode::new(world);
    let mut nodes: Vec<_> =
        world.desired.nodes.iter().map(|(name, node)| facts(world, &by_node, name, node, now)).collect();
    nodes.sort_by(|a, b| {
        (a.node.role, natural(a.name.as_str())).cmp(&(b.node.role, natural(b.name.as_str())))
    });
    nodes
}

/// One node, if it is declared.
pub(crate) fn node<'a>(world: &ClusterView<'a>, name: &NodeName, now: Timestamp) -> Option<NodeSummary<'a>> {
    let (name, node) = world.desired.nodes.get_key_value(name)?;
    Some(facts(world, &ByNode::new(world), name, node, now))
}

fn facts<'a>(
    world: &ClusterView<'a>,
    by_node: &ByNode<'a>,
    name: &'a NodeName,
    node: &'a DesiredNode,
    now: Timestamp,
) -> NodeSummary<'a> {
    let observed = world.observed.nodes.get(name);
    let heartbeat = observed.and_then(|observed| observed.heartbeat.as_ref());
    let timeout_ms = u64::from(world.desired.limits.heartbeat_seconds) * 1000;
    let agent = match heartbeat {
        Some(heartbeat) if now.since(heartbeat.at) >= timeout_ms => {
            AgentReachability::Unreachable(heartbeat.at)
        }
        Some(heartbeat) => AgentReachability::Reachable(heartbeat.at),
        None => AgentReachability::Never,
    };
    let status = heartbeat.map(|heartbeat| &*heartbeat.status);
    let components = world.desired.role_components.get(&node.role).map_or(&[][..], Vec::as_slice);
    let phase = |name: &ComponentName| status.and_then(|s| s.components.get(name)).map(|c| c.phase);
    let healthy = components.iter().filter(|name| phase(name) == Some(Phase::Healthy)).count();
    let machine = world.observed.resources.get(&node.machine).and_then(|observed| observed.machine.as_ref());
    let mut facts = NodeSummary {
        name,
        node,
        machine,
        power: power(world, node),
        agent,
        status,
        published: observed
            .and_then(|observed| observed.published.as_ref())
            .map(|published| published.generation),
        components,
        healthy,
        problem: None,
        pinned: world.desired.state.cordons().get(name),
        certificates: match status {
            Some(status) => status.certificates.clone(),
            None => machine.and_then(|_| issued_certificate(world, name)).into_iter().collect(),
        },
    };
    facts.problem = problem(&facts, by_node);
    facts
}

/// Returns the agent certificate's validity from the keyring. An agent with an expired certificate cannot
/// connect to report it.
fn issued_certificate(world: &ClusterView<'_>, name: &NodeName) -> Option<(CertificateUse, Validity)> {
    let keys = world.desired.keys.nodes.get(name)?;
    Some((CertificateUse::Agent, Validity { from: keys.issued, until: keys.expires }))
}

fn power(world: &ClusterView<'_>, node: &DesiredNode) -> &'static str {
    let path = &node.machine;
    let Some(observed) = world.observed.resources.get(path) else {
        let hides = |unobserved: &castrum_model::resource::UnobservedSite| {
            unobserved.site == path.site && unobserved.kind.is_none_or(|kind| kind == path.kind)
        };
        return if world.observed.unobserved.iter().any(hides) { "unobserved" } else { "absent" };
    };
    match observed.machine.as_ref().map(|machine| machine.power) {
        Some(PowerState::On) if observed.ready => "on",
        Some(PowerState::On) => "creating",
        Some(PowerState::Off) => "off",
        Some(PowerState::Paused) => "paused",
        Some(PowerState::Unknown) | None => "unknown",
    }
}

/// Returns the most severe problem, in this order: plan failure, agent error, machine state, failing
/// component, wait.
fn problem(facts: &NodeSummary<'_>, by_node: &ByNode<'_>) -> Option<Problem> {
    let error = |text: String| Some(Problem { text: clean(&text), is_error: true });
    if let Some(failure) = by_node.failures.get(facts.name) {
        return error(failure.reason.to_string());
    }
    if let Some(problem) = facts.status.and_then(|status| status.problem.as_ref()) {
        return error(problem.clone());
    }
    if let Some(failed_update) = facts.status.and_then(|status| status.failed_agent_update.as_ref()) {
        return error(format!(
            "the update to agent {} failed: {}",
            failed_update.agent.short(),
            failed_update.reason
        ));
    }
    if !matches!(facts.power, "on" | "creating") {
        return error(format!("its machine is {}", facts.power));
    }
    if let Some(text) = worst_component(facts) {
        return Some(text);
    }
    if let AgentReachability::Unreachable(_) = facts.agent {
        return error("its agent is unreachable".to_owned());
    }
    let wait = by_node.waits.get(facts.name.as_str()).filter(|_| facts.healthy < facts.components.len())?;
    Some(Problem { text: clean(&format!("{} waits for {}", wait.subject, wait.waits_for)), is_error: false })
}

fn worst_component(facts: &NodeSummary<'_>) -> Option<Problem> {
    let status = facts.status?;
    let unhealthy = status.components.iter().filter(|(_, component)| component.phase != Phase::Healthy);
    let (name, component) = unhealthy.max_by_key(|(name, component)| {
        (component.phase == Phase::Failing, component.phase, std::cmp::Reverse((*name).clone()))
    })?;
    let text = match (worst_check(component), &component.note) {
        // The check output comes first, because the end of the text may be truncated.
        (Some((check, result)), _) if !result.output.is_empty() => {
            format!("{name} {}: {} (check {check} is {})", component.phase, result.output, result.verdict)
        }
        (Some((check, result)), _) => {
            format!("{name} {}: check {check} is {}", component.phase, result.verdict)
        }
        (None, Some(note)) => format!("{name} {}: {note}", component.phase),
        (None, None) => format!("{name} {}", component.phase),
    };
    Some(Problem { text: clean(&text), is_error: component.phase == Phase::Failing })
}

/// Returns the component's most severe check that is not ok.
pub(crate) fn worst_check(component: &ComponentStatus) -> Option<(&String, &CheckResult)> {
    let unhealthy = component.checks.iter().filter(|(_, result)| result.verdict != Verdict::Ok);
    unhealthy.max_by_key(|(name, result)| {
        (result.verdict == Verdict::Critical, result.verdict, std::cmp::Reverse((*name).clone()))
    })
}

/// Counts the nodes of each component by phase.
pub(crate) fn component_counts<'a>(
    nodes: &[NodeSummary<'a>],
) -> BTreeMap<&'a ComponentName, ComponentCounts> {
    let mut component_counts: BTreeMap<&ComponentName, ComponentCounts> = BTreeMap::new();
    for facts in nodes {
        for name in facts.components {
            let counts = component_counts.entry(name).or_default();
            counts.total += 1;
            match facts.component(name) {
                None => counts.missing += 1,
                Some(component) if component.phase == Phase::Healthy => counts.healthy += 1,
                Some(component) => *counts.others.entry(component.phase).or_default() += 1,
            }
        }
    }
    component_counts
}

/// The node counts of one component, by phase.
#[derive(Debug, Default)]
pub(crate) struct ComponentCounts {
    pub(crate) total: usize,
    pub(crate) healthy: usize,
    pub(crate) missing: usize,
    pub(crate) others: BTreeMap<Phase, usize>,
}

impl ComponentCounts {
    /// Summarizes the nodes on which the component is not healthy.
    pub(crate) fn unhealthy_summary(&self) -> String {
        let others = self.others.iter().rev().map(|(phase, count)| format!("{count} {phase}"));
        let missing = (self.missing > 0).then(|| format!("{} not installed yet", self.missing));
        others.chain(missing).collect::<Vec<_>>().join(", ")
    }
}

/// Returns a component's pinned version: that of the package named after it, or else of its first listed
/// package.
pub(crate) fn version(name: &ComponentName, stack: &Stack, lock: &Lock) -> Option<String> {
    let locked = lock.pins.components.get(name)?;
    match stack.components.get(name)?.source.as_ref()? {
        Source::Deb(deb) => {
            let listed = || locked.packages.iter().filter(|package| deb.packages.contains(&package.name));
            let named = listed().find(|package| package.name.contains(name.as_str()));
            named.or_else(|| listed().next()).map(|package| clean(&package.version))
        }
        Source::Tarball(tarball) => Some(format!("sha256:{}", tarball.sha256.short())),
        Source::File(_) => locked.bundle.as_ref().map(|bundle| format!("sha256:{}", bundle.digest.short())),
    }
}
