//! Parses and evaluates the conditions of `castrum wait-for`.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use castrum_engine::text::clean;
use castrum_model::names::{ComponentName, NameError, NodeName, Role, Timestamp};
use castrum_model::status::Phase;
use castrum_planner::desired::{Desired, DesiredNode};
use castrum_planner::observed::{Heartbeat, Observed};

use super::health::worst_check;
use super::names::ranges;
use super::style::{age, comma_list};

/// A condition that `castrum wait-for` accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WaitCondition {
    /// Every node is reachable, has applied its latest manifest, and has only healthy components.
    Healthy,
    /// The node agent has sent a heartbeat within the heartbeat timeout.
    Node(NodeName),
    /// Like `Healthy`, for one node.
    NodeHealthy(NodeName),
    /// The component is healthy on every node that runs it, and those have applied their latest manifest.
    Component(ComponentName),
    /// Like `Healthy`, for the nodes of one role.
    Role(Role),
    /// Every quorum component, such as etcd, is healthy on a majority of the declared masters.
    Quorum,
}

/// The reason why a `wait-for` condition is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WaitConditionError {
    #[error(
        "unknown condition `{text}`; expected `healthy`, `quorum`, `node/NAME`, `node/NAME/healthy`, \
         `component/NAME` or `role/ROLE`"
    )]
    Syntax { text: String },
    #[error("the condition contains an invalid name")]
    Name(#[from] NameError),
    #[error("unknown role `{text}`; expected `master`, `agent` or `public-agent`")]
    Role { text: String },
    /// The cluster has no such node, component or role, so the wait would never end.
    #[error("this cluster has no {kind} `{name}`; it has {available}")]
    Absent { kind: &'static str, name: String, available: String },
}

impl FromStr for WaitCondition {
    type Err = WaitConditionError;
    fn from_str(text: &str) -> Result<Self, WaitConditionError> {
        let parts: Vec<&str> = text.split('/').collect();
        match parts[..] {
            ["healthy"] => Ok(Self::Healthy),
            ["quorum"] => Ok(Self::Quorum),
            ["node", name] => Ok(Self::Node(name.parse()?)),
            ["node", name, "healthy"] => Ok(Self::NodeHealthy(name.parse()?)),
            ["component", name] => Ok(Self::Component(name.parse()?)),
            ["role", name] => {
                let known = Role::ALL.into_iter().find(|role| role.as_str() == name);
                known.map(Self::Role).ok_or_else(|| WaitConditionError::Role { text: short(name) })
            }
            _ => Err(WaitConditionError::Syntax { text: short(text) }),
        }
    }
}

/// Sanitizes and truncates user input for an error message.
fn short(text: &str) -> String {
    clean(text).chars().take(80).collect()
}

impl fmt::Display for WaitCondition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Healthy => f.write_str("healthy"),
            Self::Node(node) => write!(f, "node/{node}"),
            Self::NodeHealthy(node) => write!(f, "node/{node}/healthy"),
            Self::Component(name) => write!(f, "component/{name}"),
            Self::Role(role) => write!(f, "role/{role}"),
            Self::Quorum => f.write_str("quorum"),
        }
    }
}

/// The result of evaluating a `wait-for` condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitOutcome {
    pub met: bool,
    /// A description of the condition, with the progress if it is not met.
    pub awaited: String,
    /// Why the first pending node does not meet the condition, or a node count if it is met.
    pub last_seen: String,
}

impl WaitCondition {
    /// Checks that the node, component or role in the condition exists.
    pub fn check(&self, desired: &Desired) -> Result<(), WaitConditionError> {
        let absent = |kind, name: &str, available: String| {
            Err(WaitConditionError::Absent { kind, name: name.to_owned(), available })
        };
        match self {
            Self::Node(node) | Self::NodeHealthy(node) if !desired.nodes.contains_key(node) => {
                absent("node", node.as_str(), ranges(desired.nodes.keys(), 6))
            }
            Self::Component(name) if !deployed_components(desired).contains(name) => {
                absent("component", name.as_str(), comma_list(deployed_components(desired)))
            }
            Self::Role(role) if !roles(desired).contains(role) => {
                absent("node of role", role.as_str(), comma_list(roles(desired)))
            }
            _ => Ok(()),
        }
    }

    /// Evaluates the condition against the observed state.
    pub fn evaluate(&self, desired: &Desired, observed: &Observed, now: Timestamp) -> WaitOutcome {
        let evaluator = Evaluator { desired, observed, now };
        let nodes = || desired.nodes.iter();
        let node_problem = |(name, node)| (name, evaluator.node_problem(name, node));
        match self {
            Self::Healthy => outcome(nodes().map(node_problem), "every node to be healthy"),
            Self::Role(role) => {
                let nodes = nodes().filter(|(_, node)| node.role == *role);
                outcome(nodes.map(node_problem), &format!("every {role} to be healthy"))
            }
            Self::NodeHealthy(name) => {
                outcome(desired.nodes.get_key_value(name).map(node_problem), &format!("{name} to be healthy"))
            }
            Self::Node(name) => outcome(
                [(name, evaluator.unreachable_reason(name))],
                &format!("the agent of {name} to report"),
            ),
            Self::Component(name) => evaluator.component(name),
            Self::Quorum => evaluator.quorum(),
        }
    }
}

fn roles(desired: &Desired) -> BTreeSet<Role> {
    desired.nodes.values().map(|node| node.role).collect()
}

/// Returns the components that at least one declared node runs.
fn deployed_components(desired: &Desired) -> BTreeSet<&ComponentName> {
    roles(desired).iter().filter_map(|role| desired.role_components.get(role)).flatten().collect()
}

/// Evaluates conditions against one observation of the cluster.
struct Evaluator<'a> {
    desired: &'a Desired,
    observed: &'a Observed,
    now: Timestamp,
}

impl Evaluator<'_> {
    fn recent_heartbeat(&self, name: &NodeName) -> Option<&Heartbeat> {
        let heartbeat = self.observed.heartbeat(name)?;
        let timeout_ms = u64::from(self.desired.limits.heartbeat_seconds) * 1000;
        (self.now.since(heartbeat.at) < timeout_ms).then_some(heartbeat)
    }

    /// Says when the node last reported, or `None` if its last heartbeat is within the heartbeat timeout.
    fn unreachable_reason(&self, name: &NodeName) -> Option<String> {
        if self.recent_heartbeat(name).is_some() {
            return None;
        }
        let last = self.observed.heartbeat(name);
        Some(match last.and_then(|heartbeat| age(heartbeat.at, self.now)) {
            Some(age) => format!("{name} last reported {age} ago"),
            None if self.observed.nodes.get(name).is_some_and(|node| node.powered_on_at.is_some()) => {
                format!("{name} has not reported since it was shut down")
            }
            None => format!("{name} has never reported"),
        })
    }

    /// Why the node does not run its latest manifest. `None` if it does, or if the node is unreachable.
    fn outdated_reason(&self, name: &NodeName) -> Option<String> {
        self.observed.nodes.get(name)?.pending_manifest()?;
        Some(match &self.recent_heartbeat(name)?.status.rolled_back {
            Some(rollback) => format!("{name} rolled back its update: {}", rollback.reason),
            None => format!("{name} has not applied its latest manifest"),
        })
    }

    /// Why a component on a node is not known to be healthy. `None` if it is healthy.
    fn unhealthy(&self, name: &NodeName, component: &ComponentName) -> Option<String> {
        let Some(heartbeat) = self.recent_heartbeat(name) else { return self.unreachable_reason(name) };
        let Some(status) = heartbeat.status.components.get(component) else {
            return Some(format!("{component} on {name} is not installed yet"));
        };
        if status.phase == Phase::Healthy {
            return None;
        }
        let why = match (worst_check(status), &status.note) {
            (Some((check, result)), _) => format!(": check {check} is {}: {}", result.verdict, result.output),
            (None, Some(note)) => format!(": {note}"),
            (None, None) => String::new(),
        };
        Some(format!("{component} on {name} is {}{why}", status.phase))
    }

    fn node_problem(&self, name: &NodeName, node: &DesiredNode) -> Option<String> {
        let problem = self.recent_heartbeat(name).and_then(|heartbeat| heartbeat.status.problem.as_ref());
        self.unreachable_reason(name)
            .or_else(|| {
                self.components(node.role).iter().find_map(|component| self.unhealthy(name, component))
            })
            .or_else(|| self.outdated_reason(name))
            .or_else(|| problem.map(|problem| format!("{name}: {problem}")))
    }

    fn components(&self, role: Role) -> &[ComponentName] {
        self.desired.role_components.get(&role).map_or(&[], Vec::as_slice)
    }

    fn component(&self, component: &ComponentName) -> WaitOutcome {
        let hosts =
            self.desired.nodes.iter().filter(|(_, node)| self.components(node.role).contains(component));
        let problem = |name| self.unhealthy(name, component).or_else(|| self.outdated_reason(name));
        let awaited = format!("{component} to be healthy on every node that runs it");
        outcome(hosts.map(|(name, _)| (name, problem(name))), &awaited)
    }

    fn quorum(&self) -> WaitOutcome {
        let masters: Vec<_> = self.desired.masters().map(|(name, _)| name).collect();
        let total = masters.len();
        let needed = total / 2 + 1;
        for component in
            self.components(Role::Master).iter().filter(|name| self.desired.renderer.is_quorum(name))
        {
            let reasons: Vec<_> = masters.iter().filter_map(|name| self.unhealthy(name, component)).collect();
            let healthy = total - reasons.len();
            if healthy < needed {
                let awaited = format!(
                    "{component} to be healthy on {needed} of {total} masters; it is healthy on {healthy}"
                );
                let last_seen = clean(reasons.first().map_or("", String::as_str));
                return WaitOutcome { met: false, awaited, last_seen };
            }
        }
        let awaited = "a majority of the masters".to_owned();
        WaitOutcome { met: total > 0, awaited, last_seen: format!("{total} declared") }
    }
}

/// Combines per-node results. The condition is met if there is a node and none has a reason for failing it.
fn outcome<'a>(
    nodes: impl IntoIterator<Item = (&'a NodeName, Option<String>)>,
    awaited: &str,
) -> WaitOutcome {
    let nodes: Vec<_> = nodes.into_iter().collect();
    let total = nodes.len();
    let pending: Vec<_> = nodes.into_iter().filter_map(|(name, reason)| Some((name, reason?))).collect();
    let Some((_, first_reason)) = pending.first() else {
        let last_seen = if total > 0 { format!("{total} of {total}") } else { "no matching node".to_owned() };
        return WaitOutcome { met: total > 0, awaited: awaited.to_owned(), last_seen };
    };
    let (ready, names) = (total - pending.len(), ranges(pending.iter().map(|(name, _)| *name), 4));
    let awaited = format!("{awaited}; {ready} of {total} ready, pending: {names}");
    WaitOutcome { met: false, awaited, last_seen: clean(first_reason) }
}
