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
use super::style::age;

/// A condition that `castrum wait-for` accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WaitCondition {
    /// Every node is reachable, and all its components are healthy.
    Healthy,
    /// The node's agent is reachable.
    Node(NodeName),
    /// The node is reachable, and all its components are healthy.
    NodeHealthy(NodeName),
    /// The component is healthy on every node that runs it.
    Component(ComponentName),
    /// Every node of the role is reachable and healthy.
    Role(Role),
    /// Every quorum store is healthy on a majority of its masters.
    Quorum,
}

/// The reason why a `wait-for` condition is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WaitConditionError {
    /// The text matches no condition syntax.
    #[error(
        "unknown condition `{text}`; expected `healthy`, `quorum`, `node/NAME`, `node/NAME/healthy`, \
         `component/NAME` or `role/ROLE`"
    )]
    Syntax {
        /// The input text.
        text: String,
    },
    /// The condition contains an invalid name.
    #[error("the condition contains an invalid name")]
    Name(#[from] NameError),
    /// The role is unknown.
    #[error("unknown role `{text}`; expected `master`, `agent` or `public-agent`")]
    Role {
        /// The input text.
        text: String,
    },
    /// The cluster has no such node, component or role, so the wait would never end.
    #[error("this cluster has no {kind} `{name}`; it has {available}")]
    Absent {
        /// The kind of object: a node, a component or a role.
        kind: &'static str,
        /// Its name.
        name: String,
        /// The names that exist.
        available: String,
    },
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
    /// Whether the condition is met.
    pub met: bool,
    /// A description of the condition, with the progress if it is not met.
    pub awaited: String,
    /// The latest relevant observation.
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
                absent("node", node.as_str(), ranges(desired.nodes.keys().map(NodeName::as_str), 6))
            }
            Self::Component(name) if !deployed_components(desired).contains(name) => {
                let available: Vec<_> =
                    deployed_components(desired).into_iter().map(ComponentName::as_str).collect();
                absent("component", name.as_str(), available.join(", "))
            }
            Self::Role(role) if !desired.nodes.values().any(|node| node.role == *role) => {
                let available =
                    Role::ALL.into_iter().filter(|role| desired.nodes.values().any(|n| n.role == *role));
                absent(
                    "node of role",
                    role.as_str(),
                    available.map(Role::as_str).collect::<Vec<_>>().join(", "),
                )
            }
            _ => Ok(()),
        }
    }

    /// Evaluates the condition against the observed state.
    pub fn evaluate(&self, desired: &Desired, observed: &Observed, now: Timestamp) -> WaitOutcome {
        let evaluator = Evaluator { desired, observed, now };
        match self {
            Self::Healthy => evaluator.all_of(desired.nodes.iter(), "every node to be healthy"),
            Self::Role(role) => evaluator.all_of(
                desired.nodes.iter().filter(|(_, node)| node.role == *role),
                &format!("every {role} to be healthy"),
            ),
            Self::NodeHealthy(name) => {
                evaluator.all_of(desired.nodes.get_key_value(name), &format!("{name} to be healthy"))
            }
            Self::Node(name) => evaluator.node_reachable(name),
            Self::Component(name) => evaluator.component(name),
            Self::Quorum => evaluator.quorum(),
        }
    }
}

/// Returns the components that at least one declared node runs.
fn deployed_components(desired: &Desired) -> BTreeSet<&ComponentName> {
    let roles: BTreeSet<Role> = desired.nodes.values().map(|node| node.role).collect();
    roles.iter().filter_map(|role| desired.role_components.get(role)).flatten().collect()
}

/// Evaluates conditions against one observation of the cluster.
struct Evaluator<'a> {
    desired: &'a Desired,
    observed: &'a Observed,
    now: Timestamp,
}

impl Evaluator<'_> {
    fn recent_heartbeat(&self, name: &NodeName) -> Option<&Heartbeat> {
        let heartbeat = self.observed.nodes.get(name)?.heartbeat.as_ref()?;
        let timeout_ms = u64::from(self.desired.limits.heartbeat_seconds) * 1000;
        (self.now.since(heartbeat.at) < timeout_ms).then_some(heartbeat)
    }

    /// Returns why a node is unreachable, or `None` if it is reachable.
    fn unreachable_reason(&self, name: &NodeName) -> Option<String> {
        if self.recent_heartbeat(name).is_some() {
            return None;
        }
        let last = self.observed.nodes.get(name).and_then(|node| node.heartbeat.as_ref());
        Some(match last.and_then(|heartbeat| age(heartbeat.at, self.now)) {
            Some(age) => format!("{name} last reported {age} ago"),
            None => format!("{name} has never reported"),
        })
    }

    /// Returns why a node is not running its latest manifest. Its health then describes the previous release.
    fn outdated_reason(&self, name: &NodeName) -> Option<String> {
        self.observed.nodes.get(name)?.pending_manifest()?;
        Some(match &self.recent_heartbeat(name)?.status.rolled_back {
            Some(rollback) => format!("{name} rolled back its update: {}", rollback.reason),
            None => format!("{name} has not applied its latest manifest"),
        })
    }

    /// Returns why a component on a node is not healthy.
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
        if let Some(unreachable_reason) = self.unreachable_reason(name) {
            return Some(unreachable_reason);
        }
        let problem = self.recent_heartbeat(name).and_then(|heartbeat| heartbeat.status.problem.as_ref());
        let mut components = self.desired.role_components.get(&node.role).into_iter().flatten();
        let reason = components.find_map(|component| self.unhealthy(name, component));
        reason
            .or_else(|| self.outdated_reason(name))
            .or_else(|| problem.map(|problem| format!("{name}: {problem}")))
    }

    fn all_of<'n>(
        &self,
        nodes: impl IntoIterator<Item = (&'n NodeName, &'n DesiredNode)>,
        description: &str,
    ) -> WaitOutcome {
        let (mut total, mut missing, mut first) = (0, Vec::new(), None);
        for (name, node) in nodes {
            total += 1;
            if let Some(reason) = self.node_problem(name, node) {
                missing.push(name.as_str());
                first = first.or(Some(reason));
            }
        }
        verdict(total, &missing, first, description)
    }

    fn node_reachable(&self, name: &NodeName) -> WaitOutcome {
        let unreachable_reason = self.unreachable_reason(name);
        let missing = if unreachable_reason.is_some() { vec![name.as_str()] } else { Vec::new() };
        verdict(1, &missing, unreachable_reason, &format!("the agent of {name} to report"))
    }

    fn component(&self, component: &ComponentName) -> WaitOutcome {
        let hosts = self.desired.nodes.iter().filter(|(_, node)| {
            self.desired
                .role_components
                .get(&node.role)
                .is_some_and(|components| components.contains(component))
        });
        let (mut total, mut missing, mut first) = (0, Vec::new(), None);
        for (name, _) in hosts {
            total += 1;
            if let Some(reason) = self.unhealthy(name, component).or_else(|| self.outdated_reason(name)) {
                missing.push(name.as_str());
                first = first.or(Some(reason));
            }
        }
        verdict(total, &missing, first, &format!("{component} to be healthy on every node that runs it"))
    }

    fn quorum(&self) -> WaitOutcome {
        let masters: Vec<_> = self
            .desired
            .nodes
            .iter()
            .filter(|(_, node)| node.role == Role::Master)
            .map(|(name, _)| name)
            .collect();
        let needed = masters.len() / 2 + 1;
        let components = self.desired.role_components.get(&Role::Master).into_iter().flatten();
        for component in components.filter(|name| self.desired.renderer.is_quorum(name)) {
            let reasons: Vec<_> = masters.iter().filter_map(|name| self.unhealthy(name, component)).collect();
            let healthy = masters.len() - reasons.len();
            if healthy < needed {
                return WaitOutcome {
                    met: false,
                    awaited: format!(
                        "{component} to be healthy on {needed} of {} masters; it is healthy on {healthy}",
                        masters.len()
                    ),
                    last_seen: clean(reasons.first().map_or("", String::as_str)),
                };
            }
        }
        let met = !masters.is_empty();
        WaitOutcome {
            met,
            awaited: "a majority of the masters".to_owned(),
            last_seen: format!("{} declared", masters.len()),
        }
    }
}

fn verdict(total: usize, missing: &[&str], first: Option<String>, description: &str) -> WaitOutcome {
    if missing.is_empty() {
        let met = total > 0;
        let last_seen = if met { format!("{total} of {total}") } else { "no matching node".to_owned() };
        return WaitOutcome { met, awaited: description.to_owned(), last_seen };
    }
    let (done, names) = (total - missing.len(), ranges(missing.iter().copied(), 4));
    WaitOutcome {
        met: false,
        awaited: format!("{description}; {done} of {total} ready, pending: {names}"),
        last_seen: clean(&first.unwrap_or_default()),
    }
}
