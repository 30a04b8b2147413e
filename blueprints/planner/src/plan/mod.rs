//! The output of the planner: the steps to run now, the work that is blocked, and the work that has failed.
//!
//! These are plain data types. [`crate::planner`] computes them. Ids, subjects and reasons are enums: code matches on
//! their variants, and only their `Display` and `describe` functions produce text.

mod failure;
mod step;
mod subject;
mod wait;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, NodeName, ResourcePath, Timestamp};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize, Serializer};

use crate::desired::Desired;

pub use failure::{FailureArea, FailureReason, PlanFailure};
pub use step::{Action, EnsureStep, Step, StepReason};
pub use subject::{ReleaseAction, StepId, Subject};
pub use wait::{
    Blocked, BlockedMemberChange, CanaryFailure, Condition, DependencyHealth, MemberCondition, UpgradeGate,
    WaitReason,
};

/// One round of planning: the steps to run now, and the work that is blocked, failed or deferred.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[must_use]
pub struct Plan {
    /// The steps that can run now, concurrently.
    pub steps: Vec<Step>,
    /// The work that cannot start yet, with the condition that it waits for.
    pub blocked: Vec<Blocked>,
    /// The work that has failed or timed out.
    pub failures: Vec<PlanFailure>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deferred: Vec<DeferredChange>,
    /// The time by which to plan again: when the next wait times out or a failed step may be retried.
    pub wake_at: Option<Timestamp>,
}

impl Plan {
    /// The waits of machines and nodes, and then those of components by wave. Among equals, the longest is first.
    pub fn waits_in_boot_order(&self, desired: &Desired) -> Vec<Blocked> {
        let renderer = &desired.renderer;
        let mut waits = self.blocked.clone();
        waits.sort_by_cached_key(|wait| {
            let component = renderer.names().find(|name| wait.subject.component() == Some(*name));
            (component.map(|name| renderer.wave(name)), wait.since)
        });
        waits
    }

    pub fn progress(&self) -> Progress {
        if !self.steps.is_empty() || self.blocked.iter().any(|blocked| !blocked.stalled) {
            Progress::Pending
        } else if self.failures.is_empty() && self.blocked.is_empty() {
            Progress::Converged
        } else {
            Progress::Partial
        }
    }
}

/// A change to a node that the rollout will not reach in this run, because an earlier node is stuck.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeferredChange {
    pub node: NodeName,
    /// The running components that the change would affect.
    pub differing: BTreeSet<ComponentName>,
}

/// How close a cluster is to the desired state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Progress {
    /// Nothing is left to do and everything is healthy.
    Converged,
    /// The run can do nothing more, and some work has failed or is still blocked.
    Partial,
    /// There are steps to run, or waits that can still end.
    Pending,
}

/// A preview of the remaining rounds of a run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Forecast {
    /// The plan of each round. The last has no steps, unless the forecast is truncated. Only the first and
    /// the last list their waits: in between, most components of every node wait for a later round. After the first round, a step
    /// that changes only a master's live config has the digest of its manifest, but not those files.
    pub rounds: Vec<Plan>,
    /// New agent nodes that get the same manifests in the same rounds. `rounds` has the `Publish` steps of each key, which
    /// stand for those of the nodes in its value too. Such steps only start components. All other steps are listed for every node.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub classes: BTreeMap<NodeName, Vec<NodeName>>,
    /// How close the cluster is to the desired state after the last round.
    pub progress: Progress,
}

impl Forecast {
    /// The steps of all rounds.
    pub fn steps(&self) -> impl Iterator<Item = &Step> {
        self.rounds.iter().flat_map(|round| &round.steps)
    }

    /// The steps that create or update a resource.
    pub fn ensure_steps(&self) -> impl Iterator<Item = &EnsureStep> {
        self.steps().filter_map(|step| match &step.action {
            Action::Ensure(ensure) => Some(ensure),
            _ => None,
        })
    }

    /// The resources that the steps create.
    pub fn created(&self) -> impl Iterator<Item = &ResourcePath> {
        self.ensure_steps().filter(|step| step.create).map(|step| &step.path)
    }

    /// Whether the run has more rounds than a forecast follows in a cluster of this size.
    pub fn is_truncated(&self) -> bool {
        self.progress == Progress::Pending && self.rounds.last().is_some_and(|round| !round.steps.is_empty())
    }

    /// Returns the forecast with the `Publish` steps of every node, and without `classes`.
    #[must_use]
    pub fn expanded(mut self) -> Self {
        let classes = std::mem::take(&mut self.classes);
        if classes.is_empty() {
            return self;
        }

        for round in &mut self.rounds {
            let copies: Vec<Step> =
                round.steps.iter().flat_map(|step| copies_for_class(step, &classes)).collect();
            round.steps.extend(copies);
            // The planner lists manifests last, by node.
            round.steps.sort_by_cached_key(|step| match &step.id {
                StepId::Publish { node, .. } => Some(node.clone()),
                _ => None,
            });
        }
        self
    }
}

/// The steps that `step` stands for, apart from itself.
fn copies_for_class(step: &Step, classes: &BTreeMap<NodeName, Vec<NodeName>>) -> Vec<Step> {
    let Action::Publish { manifest, .. } = &step.action else { return Vec::new() };
    let copy_for = |node: &NodeName| {
        let manifest = Manifest { node: node.clone(), ..(**manifest).clone() }.with_digest();
        let content = manifest.content.clone();
        Step::new(Action::Publish { manifest: Arc::new(manifest), content }, step.reason.clone())
    };
    classes.get(&manifest.node).into_iter().flatten().map(copy_for).collect()
}

/// The first few names of a set of nodes, and the number of the others. Its size does not grow with the cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct NodeList {
    first: Vec<NodeName>,
    more: usize,
}

impl NodeList {
    pub(crate) fn new<'n>(nodes: impl IntoIterator<Item = &'n NodeName>) -> Self {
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
#[derive(Debug, Serialize, JsonSchema)]
#[schemars(rename = "{T}WithText")]
pub struct WithText<'a, T> {
    text: String,
    #[serde(flatten)]
    value: &'a T,
}

impl<'a, T: fmt::Display> WithText<'a, T> {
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
    fn failure_serializes_with_its_fields_and_display_text_and_deserializes_unchanged() {
        let step = StepId::Publish { node: "agents-1".parse().unwrap(), generation: 3 };
        let subject = step.into();
        let reason = FailureReason::MachinePaused;
        let failure = PlanFailure { subject, reason, since: Timestamp(1), area: FailureArea::Boot };
        let value = serde_json::to_value(&failure).unwrap();
        let step = json!({ "kind": "publish", "node": "agents-1", "generation": 3 });
        assert_eq!(value["subject"], json!({ "text": "publish agents-1@3", "kind": "step", "step": step }));
        assert_eq!(value["reason"], json!({ "text": "its machine is paused", "kind": "machine-paused" }));
        assert_eq!(serde_json::from_value::<PlanFailure>(value).unwrap(), failure);
    }
}
