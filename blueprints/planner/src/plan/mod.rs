//! The output of the planner: the steps to run now, the work that is blocked, and the work that has failed.
//!
//! These are plain data types. [`crate::planner`] computes them. Ids, subjects and reasons are enums: code matches on
//! their variants, and only their `Display` and `describe` functions produce text.

mod failure;
mod step;
mod subject;
mod wait;

use std::collections::BTreeSet;
use std::fmt;

use castrum_model::names::{ComponentName, NodeName, Timestamp};
use serde::{Deserialize, Serialize, Serializer};

pub(crate) use failure::CERTIFICATE_EXPIRED;
pub use failure::{Area, Debt, FailureReason};
pub use step::{Action, EnsureStep, Step, StepReason};
pub use subject::{StepId, Subject};
pub use wait::{Blocked, CanaryFailure, Gate, MemberCondition, UpgradeGate, WaitReason};

/// What to do next, and what is not being done.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[must_use]
pub struct Plan {
    /// What can be done now, all of it at once.
    pub steps: Vec<Step>,
    /// What cannot be done yet, and what it waits for.
    pub blocked: Vec<Blocked>,
    /// What has been waited for long enough, and is set aside.
    pub debt: Vec<Debt>,
    /// Changes whose turn nothing in this run can bring.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub withheld: Vec<Withheld>,
    /// When waiting turns into debt or a failed step may be tried again; look again then at the latest.
    pub wake_at: Option<Timestamp>,
}

impl Plan {
    /// How far the cluster is.
    pub fn progress(&self) -> Progress {
        if !self.steps.is_empty() || self.blocked.iter().any(|blocked| !blocked.by_debt) {
            Progress::Pending
        } else if self.debt.is_empty() && self.blocked.is_empty() {
            Progress::Converged
        } else {
            Progress::Partial
        }
    }
}

/// A change of a node whose turn nothing in this run can bring.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Withheld {
    /// The node.
    pub node: NodeName,
    /// What runs on it and would be otherwise.
    pub differing: BTreeSet<ComponentName>,
}

/// How far a plan's cluster is from what is desired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Progress {
    /// Nothing is left to do and everything is healthy.
    Converged,
    /// Nothing is left that could be done, but something is set aside.
    Partial,
    /// There are steps, or something is awaited.
    Pending,
}

/// The rounds to come.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Forecast {
    /// The plan of each round; the last has no steps.
    pub rounds: Vec<Plan>,
    /// How far the cluster is after the last round.
    pub progress: Progress,
}

/// The first few names of a set of nodes, and the number of the others. Its size does not grow with the cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodeList {
    first: Vec<NodeName>,
    more: usize,
}

impl NodeList {
    pub(crate) fn of<'n>(nodes: impl IntoIterator<Item = &'n NodeName>) -> Self {
        let all: BTreeSet<&NodeName> = nodes.into_iter().collect();
        let first: Vec<NodeName> = all.iter().copied().take(3).cloned().collect();
        Self { more: all.len() - first.len(), first }
    }
}

impl fmt::Display for NodeList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.more {
            0 => f.write_str(&self.first.join(", ")),
            more => write!(f, "{} and {more} more", self.first.join(", ")),
        }
    }
}

/// Serializes an id, a subject or a reason together with a `text` field for people. Deserialization ignores that field.
#[derive(Debug, Serialize)]
pub struct WithText<'a, T> {
    text: String,
    #[serde(flatten)]
    value: &'a T,
}

impl<'a, T: fmt::Display> WithText<'a, T> {
    /// Pairs `value` with its text.
    pub fn new(value: &'a T) -> Self {
        Self { text: value.to_string(), value }
    }
}

pub(crate) fn with_text<S: Serializer>(
    value: &(impl Serialize + fmt::Display),
    serializer: S,
) -> Result<S::Ok, S::Error> {
    WithText::new(value).serialize(serializer)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn json_has_structured_fields_and_text_and_round_trips() {
        let step = StepId::Publish { node: "agents-1".parse().unwrap(), generation: 3 };
        let (subject, reason) = (step.into(), FailureReason::MachinePaused);
        let debt = Debt { subject, reason, since: Timestamp(1), area: Area::Boot };
        let value = serde_json::to_value(&debt).unwrap();
        let step = json!({ "kind": "publish", "node": "agents-1", "generation": 3 });
        assert_eq!(value["subject"], json!({ "text": "publish agents-1@3", "kind": "step", "step": step }));
        assert_eq!(value["reason"], json!({ "text": "its machine is paused", "kind": "machine-paused" }));
        assert_eq!(serde_json::from_value::<Debt>(value).unwrap(), debt);
    }
}
