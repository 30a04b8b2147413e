//! The definition of a healthy cluster that `apply`, `status`, `wait-for`, `watch` and the dashboard share.
//!
//! | layer | healthy if |
//! |---|---|
//! | nodes | each machine runs, its node agent reports and has applied its manifest, and its Node is Ready without pressure |
//! | platform | the Kubernetes API answers, and every component passes its checks on every reachable node |
//! | releases | each release is deployed, has all its objects and replicas, and its workloads are ready |
//!
//! A cordon or a drain is no problem in any layer.

mod causes;
mod crash_loops;
mod diagnosis;
mod node;
mod release;

use std::collections::BTreeMap;

use castrum_model::names::{NodeName, Timestamp};
use schemars::JsonSchema;
use serde::Serialize;

pub use causes::RootCause;
pub use crash_loops::{CrashLoop, crash_loops};
pub use diagnosis::{Cause, Diagnosis};
pub use node::{AgentReachability, ComponentProblem, MachineState, NodeHealth, NodeProblem};
pub use release::ReleaseProblem;

use crate::desired::Desired;
use crate::observed::Observed;
use crate::software::ReleaseInfo;

/// The part of a cluster's state that only the Kubernetes API knows.
#[derive(Debug, Clone, Default)]
pub enum ObservedApi {
    /// The API was not asked, or the cluster has none.
    #[default]
    Skipped,
    Failed(String),
    Answered {
        nodes: Vec<KubernetesNode>,
        releases: Vec<ReleaseInfo>,
        /// One sentence for each object that breaks a rule or impairs the cluster. Only an inspection looks for them.
        refusals: Vec<String>,
    },
}

impl ObservedApi {
    pub fn refusals(&self) -> &[String] {
        if let Self::Answered { refusals, .. } = self { refusals } else { &[] }
    }

    /// Empty unless the API answered.
    pub fn releases(&self) -> &[ReleaseInfo] {
        if let Self::Answered { releases, .. } = self { releases } else { &[] }
    }
}

/// A Node object.
#[derive(Debug, Clone)]
pub struct KubernetesNode {
    /// Castrum's name for the node, from the Node's label. The name of the object may differ.
    pub name: String,
    /// The conditions that keep pods from running, such as `NotReady` or `DiskPressure`, with their messages.
    pub faults: Vec<(String, String)>,
}

/// The health of a cluster at one moment.
#[derive(Debug, Clone)]
pub struct ClusterHealth {
    /// Every declared node.
    pub nodes: BTreeMap<NodeName, NodeHealth>,
    /// Why the Kubernetes API could not be read. The releases are unknown then.
    pub api_error: Option<String>,
    /// Every release, with its problems.
    pub releases: BTreeMap<String, Vec<ReleaseProblem>>,
}

impl ClusterHealth {
    pub fn new(desired: &Desired, observed: &Observed, api: &ObservedApi, now: Timestamp) -> Self {
        let nodes = node::of_all(desired, observed, now);
        let releases = api.releases().iter().map(|release| (release.name.clone(), release.problems()));
        let mut health = Self { nodes, api_error: None, releases: releases.collect() };
        match api {
            ObservedApi::Skipped => {}
            ObservedApi::Failed(error) => health.api_error = Some(error.clone()),
            ObservedApi::Answered { nodes, .. } => health.add_node_objects(nodes),
        }
        health
    }

    fn add_node_objects(&mut self, objects: &[KubernetesNode]) {
        let by_name: BTreeMap<_, _> = objects.iter().map(|object| (object.name.as_str(), object)).collect();
        for (name, health) in self.nodes.iter_mut().filter(|(_, health)| !health.is_down()) {
            let Some(object) = by_name.get(name.as_str()) else {
                health.problems.push(NodeProblem::NotRegistered);
                continue;
            };
            for (condition, message) in object.faults.iter().cloned() {
                health.problems.push(NodeProblem::Condition { condition, message });
            }
        }
    }

    /// Lists the problems of each layer.
    pub fn report(&self) -> HealthReport<'_> {
        let nodes = self.nodes.iter().flat_map(|(name, health)| {
            health.problems.iter().map(|problem| Finding::new(name.as_str(), Problem::Node(problem)))
        });
        let components = self.nodes.iter().flat_map(|(name, health)| {
            health.components.iter().map(|problem| Finding::new(name.as_str(), Problem::Component(problem)))
        });
        let api_problem = self.api_error.as_deref().map(|error| Problem::ApiUnavailable { error });
        let api = api_problem.map(|problem| Finding::new("Kubernetes API", problem));
        let releases = self.releases.iter().flat_map(|(name, problems)| {
            problems.iter().map(|problem| Finding::new(name, Problem::Release(problem)))
        });

        let nodes = LayerHealth::new(nodes, true);
        let platform = LayerHealth::new(components.chain(api), !self.nodes.values().all(NodeHealth::is_down));
        let releases = LayerHealth::new(releases, self.api_error.is_none());
        let healthy = [&nodes, &platform, &releases].iter().all(|layer| layer.state == HealthState::Healthy);
        HealthReport { healthy, nodes, platform, releases }
    }
}

/// A [`ClusterHealth`] by layer. This is the `health` object in the JSON of `castrum status`.
#[derive(Debug, Serialize, JsonSchema)]
pub struct HealthReport<'a> {
    pub healthy: bool,
    pub nodes: LayerHealth<'a>,
    pub platform: LayerHealth<'a>,
    pub releases: LayerHealth<'a>,
}

/// The health of the nodes, the platform or the releases.
#[derive(Debug, Serialize, JsonSchema)]
pub struct LayerHealth<'a> {
    pub state: HealthState,
    pub problems: Vec<Finding<'a>>,
}

impl<'a> LayerHealth<'a> {
    fn new(problems: impl Iterator<Item = Finding<'a>>, is_observed: bool) -> Self {
        let problems: Vec<_> = problems.collect();
        let state = if !problems.is_empty() {
            HealthState::Unhealthy
        } else if is_observed {
            HealthState::Healthy
        } else {
            HealthState::Unknown
        };
        Self { state, problems }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum HealthState {
    Healthy,
    Unhealthy,
    /// The layer could not be observed.
    Unknown,
}

/// One problem in a [`HealthReport`].
#[derive(Debug, Serialize, JsonSchema, derive_more::Display)]
#[display("{subject}: {text}")]
pub struct Finding<'a> {
    /// The name of the node or the release.
    pub subject: &'a str,
    /// The problem, for people.
    pub text: String,
    #[serde(flatten)]
    problem: Problem<'a>,
}

#[derive(Debug, Serialize, JsonSchema, derive_more::Display)]
#[serde(tag = "kind", rename_all = "kebab-case")]
enum Problem<'a> {
    ApiUnavailable {
        error: &'a str,
    },
    Component(&'a ComponentProblem),
    #[serde(untagged)]
    Node(&'a NodeProblem),
    #[serde(untagged)]
    Release(&'a ReleaseProblem),
}

impl<'a> Finding<'a> {
    fn new(subject: &'a str, problem: Problem<'a>) -> Self {
        Self { subject, text: problem.to_string(), problem }
    }
}
