//! The health of one node and of its components, from its provider and its last heartbeat.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;

use castrum_config::render::Renderer;
use castrum_model::names::{ComponentName, Digest, NodeName, ResourcePath, Role, Timestamp};
use castrum_model::resource::PowerState;
use castrum_model::status::{ComponentStatus, Phase, Verdict};
use itertools::Itertools;
use schemars::JsonSchema;
use serde::Serialize;

use crate::cluster::nodes::{describe_crash_loop, failed_agent_update};
use crate::desired::{Desired, DesiredNode};
use crate::observed::{Heartbeat, Observed, ObservedNode};
use crate::wireguard::paths::{self, Diagnosis};

/// The health of one declared node.
#[derive(Debug, Clone)]
pub struct NodeHealth {
    pub machine: MachineState,
    pub agent: AgentReachability,
    /// The problems of the node itself.
    pub problems: Vec<NodeProblem>,
    /// The problems of the platform on this node, the most severe first. Empty if the node is down.
    pub components: Vec<ComponentProblem>,
}

impl NodeHealth {
    /// Whether neither the node nor the platform on it has a problem.
    pub fn is_healthy(&self) -> bool {
        self.problems.is_empty() && self.components.is_empty()
    }

    /// Whether the node could not be observed, and nothing is known to be wrong with it.
    pub fn is_unknown(&self) -> bool {
        let is_unobserved = matches!(
            self.problems[..],
            [NodeProblem::NoKeyring | NodeProblem::Machine { state: MachineState::Unobserved, .. }]
        );
        is_unobserved && self.components.is_empty() && self.agent != AgentReachability::Unreachable
    }

    /// Whether the node has no machine, or no heartbeat within `timeouts.heartbeat`.
    pub fn is_down(&self) -> bool {
        self.machine == MachineState::Absent || self.agent != AgentReachability::Reachable
    }

    /// Whether the provider confirms that the machine does not run. Its last heartbeat may still be recent.
    pub(super) fn is_stopped(&self) -> bool {
        matches!(self.machine, MachineState::Off | MachineState::Paused | MachineState::Absent)
    }

    /// Whether the node reports, and its machine has not stopped since.
    pub fn is_up(&self) -> bool {
        !self.is_down() && !self.is_stopped()
    }

    pub fn problem_of(&self, component: &ComponentName) -> Option<&ComponentProblem> {
        self.components.iter().find(|problem| problem.component == *component)
    }

    pub fn has_failing_component(&self) -> bool {
        self.components.iter().any(|problem| problem.phase == Some(Phase::Failing))
    }

    /// Describes the problem that most likely causes the others.
    pub fn main_problem(&self) -> Option<String> {
        let fundamental = self.problems.iter().find(|problem| !problem.may_follow_from_component());
        match (fundamental, self.components.first()) {
            (None, Some(component)) => Some(component.to_string()),
            _ => fundamental.or(self.problems.first()).map(ToString::to_string),
        }
    }
}

/// The state of a node's machine at its provider.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum MachineState {
    On,
    Creating,
    Off,
    Paused,
    Absent,
    /// The provider lists the machine, but does not know its state.
    Unknown,
    /// The provider could not list its machines.
    Unobserved,
}

impl MachineState {
    fn of(observed: &Observed, path: &ResourcePath) -> Self {
        let Some(resource) = observed.resources.get(path) else {
            let may_exist = observed.observation_failure(path).is_some();
            return if may_exist { Self::Unobserved } else { Self::Absent };
        };
        match resource.machine.as_ref().map(|machine| machine.power) {
            Some(PowerState::On) if resource.ready => Self::On,
            Some(PowerState::On) => Self::Creating,
            Some(PowerState::Off) => Self::Off,
            Some(PowerState::Paused) => Self::Paused,
            Some(PowerState::Unknown) | None => Self::Unknown,
        }
    }
}

/// Whether a node agent is reachable, judged by the age of its last heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum AgentReachability {
    Reachable,
    /// The last heartbeat is older than the heartbeat timeout, or is on a master that does not answer.
    Unreachable,
    /// No master has a heartbeat from the node agent.
    Never,
    /// The machine may exist, but no master reports any heartbeat.
    Unknown,
}

impl AgentReachability {
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// A problem of a machine, its node agent or its Node object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema, derive_more::Display)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum NodeProblem {
    /// The machine is not known to run. `note` is the provider's reason.
    #[display("{}", describe_machine(*state, note.as_deref()))]
    Machine { state: MachineState, note: Option<String> },
    #[display("its state is unknown, because this checkout has no keyring")]
    NoKeyring,
    #[display("its agent is unreachable")]
    Unreachable,
    /// The node agent has sent no heartbeat since the machine was created or shut down.
    #[display("its agent has not reported")]
    NotReported,
    #[display("{message}")]
    AgentError { message: String },
    #[display("the update to agent {} failed: {reason}", agent.short())]
    AgentUpdateFailed { agent: Digest, reason: String },
    #[display("it rolled back its update: {reason}")]
    RolledBack { reason: String },
    #[display("it has not applied its latest manifest")]
    ManifestPending,
    /// The network between this node and a running peer loses the packets of the tunnel.
    #[display("{_0}")]
    BrokenPath(Diagnosis),
    #[display("Kubernetes has no Node object for it")]
    NotRegistered,
    /// A condition of the Node object, such as `NotReady`.
    #[display("its Node reports {condition}: {message}")]
    Condition { condition: String, message: String },
}

impl NodeProblem {
    /// Whether the problem is normal while a node boots or changes.
    pub fn is_progress(&self) -> bool {
        matches!(self, Self::NotReported | Self::ManifestPending | Self::NotRegistered)
    }

    /// Whether the node's components run with an older manifest than its latest.
    pub fn is_outdated(&self) -> bool {
        matches!(self, Self::RolledBack { .. } | Self::ManifestPending)
    }

    pub(super) fn may_follow_from_component(&self) -> bool {
        match self {
            Self::Condition { condition, .. } => !condition.ends_with("Pressure"),
            _ => matches!(self, Self::ManifestPending | Self::NotRegistered),
        }
    }
}

fn describe_machine(state: MachineState, note: Option<&str>) -> String {
    match state {
        MachineState::Unknown => {
            note.unwrap_or("the provider does not know the state of its machine").to_owned()
        }
        _ => format!("its machine is {state}"),
    }
}

/// A component that is not healthy on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ComponentProblem {
    pub component: ComponentName,
    /// `None` if the node has not installed the component.
    pub phase: Option<Phase>,
    /// The output of the most severe check, or else the node agent's note.
    pub cause: Option<String>,
}

impl fmt::Display for ComponentProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.phase {
            Some(phase) => write!(f, "{} {phase}", self.component)?,
            None => write!(f, "{} is not installed yet", self.component)?,
        }
        self.cause.as_ref().map_or(Ok(()), |cause| write!(f, ": {cause}"))
    }
}

/// The health of every declared node.
pub(super) fn of_all(
    desired: &Desired,
    observed: &Observed,
    now: Timestamp,
) -> BTreeMap<NodeName, NodeHealth> {
    let has_heartbeats = observed.nodes.values().any(|node| node.heartbeat.is_some());
    let nodes = desired.nodes.iter().map(|(name, node)| {
        let machine = MachineState::of(observed, &node.machine);
        let heartbeat = observed.recent_heartbeat(name, &desired.limits, now);
        // A master reports only to itself, so its last heartbeat is unavailable while it is down.
        let is_installed_master = node.role == Role::Master
            && machine != MachineState::Absent
            && observed.nodes.get(name).is_some_and(|known| known.published.is_some());
        let agent = match heartbeat {
            Some(_) => AgentReachability::Reachable,
            None if observed.heartbeat(name).is_some() => AgentReachability::Unreachable,
            None if is_installed_master && has_heartbeats => AgentReachability::Unreachable,
            None if machine == MachineState::Absent || has_heartbeats => AgentReachability::Never,
            None => AgentReachability::Unknown,
        };

        let mut health = NodeHealth { machine, agent, problems: Vec::new(), components: Vec::new() };
        if observed.lacks_keyring && !health.is_stopped() {
            health.problems.push(NodeProblem::NoKeyring);
        } else if !matches!(machine, MachineState::On | MachineState::Creating) {
            let note = observed.resources.get(&node.machine).and_then(|resource| resource.note.clone());
            health.problems.push(NodeProblem::Machine { state: machine, note });
        } else if observed.heartbeat(name).is_none() {
            health.problems.push(NodeProblem::NotReported);
        } else if heartbeat.is_none() {
            health.problems.push(NodeProblem::Unreachable);
        }
        if let Some(heartbeat) = heartbeat
            && !health.is_down()
        {
            health.problems.extend(agent_problems(desired, &observed.nodes[name], heartbeat));
            let broken = paths::of_node(desired, observed, name).into_iter().filter(Diagnosis::is_broken);
            health.problems.extend(broken.map(NodeProblem::BrokenPath));
            health.components = component_problems(desired, node, heartbeat);
        }
        (name.clone(), health)
    });
    nodes.collect()
}

fn agent_problems(desired: &Desired, node: &ObservedNode, heartbeat: &Heartbeat) -> Vec<NodeProblem> {
    let error = heartbeat.status.problem.clone().map(|message| NodeProblem::AgentError { message });
    let update = failed_agent_update(desired, heartbeat).map(|update| NodeProblem::AgentUpdateFailed {
        agent: update.agent.clone(),
        reason: update.reason.clone(),
    });
    let manifest = node.pending_manifest().map(|_| match &heartbeat.status.rolled_back {
        Some(rollback) => NodeProblem::RolledBack { reason: rollback.reason.to_string() },
        None => NodeProblem::ManifestPending,
    });
    [error, update, manifest].into_iter().flatten().collect()
}

fn component_problems(desired: &Desired, node: &DesiredNode, heartbeat: &Heartbeat) -> Vec<ComponentProblem> {
    let reported = &heartbeat.status.components;
    let unhealthy = reported.iter().filter(|(_, status)| status.phase != Phase::Healthy);
    let unhealthy = unhealthy.map(|(name, status)| ComponentProblem {
        component: name.clone(),
        phase: Some(status.phase),
        cause: cause(&desired.renderer, name, status),
    });
    let expected = desired.components(node.kind()).iter();
    let missing = expected.filter(|name| !reported.contains_key(*name));
    let missing = missing.map(|name| ComponentProblem { component: name.clone(), phase: None, cause: None });

    unhealthy.chain(missing).sorted_by_key(|problem| Reverse(problem.phase)).collect()
}

fn cause(renderer: &Renderer, name: &ComponentName, status: &ComponentStatus) -> Option<String> {
    if status.crash_loop {
        return Some(describe_crash_loop(status));
    }

    let health_checks = status.checks.iter().filter(|(check, _)| renderer.is_health_check(name, check));
    let failed = health_checks.filter(|(_, result)| result.verdict != Verdict::Ok);
    let worst = failed
        .max_by_key(|(check, result)| (result.verdict == Verdict::Critical, result.verdict, Reverse(*check)));
    match worst {
        Some((check, result)) if result.output.is_empty() => {
            Some(format!("check {check} is {}", result.verdict))
        }
        // The output comes first, because a table may truncate the text.
        Some((check, result)) => Some(format!("{} (check {check} is {})", result.output, result.verdict)),
        None => status.note.clone(),
    }
}
