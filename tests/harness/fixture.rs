//! Planner fixtures: a converged cluster whose observed state a test then edits.

use castrum_model::names::{ComponentName, Digest, NodeName, ResourceKind, ResourcePath, Timestamp};
use castrum_model::status::{NodeStatus, Phase};
use castrum_planner::desired::Desired;
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Action, Condition, Forecast, Plan, Progress, Step, StepId};
use castrum_planner::planner::plan;
use castrum_provider_sim::Settings;

use crate::cluster::{Cluster, site};
use crate::harness::{Harness, on_sim};

/// The inputs of the planner: desired state, observed state and time.
#[derive(Debug, Clone)]
pub struct PlanFixture {
    /// The desired state.
    pub desired: Desired,
    /// The observed state.
    pub observed: Observed,
    /// The current time.
    pub now: Timestamp,
}

impl PlanFixture {
    /// A converged, healthy cluster whose members are recorded in the state file.
    pub fn converged(cluster: &Cluster) -> Self {
        let mut fixture = None;
        on_sim(async {
            let harness = Harness::new(cluster.clone(), Settings::instant());
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            fixture = Some(Self {
                desired: harness.desired(),
                observed: outcome.observed,
                now: harness.world.now(),
            });
        });
        fixture.expect("the simulation ran")
    }

    /// A cluster that does not exist yet.
    pub fn empty(cluster: &Cluster) -> Self {
        Self { desired: cluster.desired(), observed: Observed::default(), now: Timestamp(1_900_000_000_000) }
    }

    /// Runs the planner.
    pub fn plan(&self) -> Plan {
        plan(&self.desired, &self.observed, self.now).expect("manifests render")
    }

    /// The ids of the planned steps.
    pub fn steps(&self) -> Vec<String> {
        self.plan().steps.into_iter().map(|step| step.id.to_string()).collect()
    }

    /// The components that the plan newly enables on `node`.
    pub fn newly_enabled(&self, node: &str) -> Vec<String> {
        let enabled = self
            .observed
            .nodes
            .get(&name(node))
            .map_or_default(|observed_node| observed_node.enabled.clone());
        let published = self.plan().steps.into_iter().find_map(|step| match step.action {
            Action::Publish { manifest, .. } if manifest.node.as_str() == node => Some(manifest),
            _ => None,
        });
        let components = published.into_iter().flat_map(|manifest| manifest.components.clone());
        components.map(|c| c.name.clone()).filter(|c| !enabled.contains(c)).map(|c| c.to_string()).collect()
    }

    /// The condition that `subject` waits for.
    pub fn condition(&self, subject: &str) -> Option<Condition> {
        self.plan()
            .blocked
            .into_iter()
            .find(|blocked| blocked.subject.to_string() == subject)
            .map(|blocked| blocked.condition)
    }

    /// Describes what `subject` waits for. Empty if the subject is not blocked.
    pub fn waits_for(&self, subject: &str) -> String {
        let blocked = self.plan().blocked.into_iter().find(|blocked| blocked.subject.to_string() == subject);
        blocked.map_or_default(|blocked| blocked.waits_for.to_string())
    }

    /// The names of the desired nodes.
    pub fn nodes(&self) -> Vec<NodeName> {
        self.desired.nodes.keys().cloned().collect()
    }

    /// Edits the last status that `node` reported.
    pub fn edit_status(&mut self, node: &str, change: impl FnOnce(&mut NodeStatus)) {
        let observed_node = self.observed.nodes.get_mut(&name(node)).expect("a known node");
        let heartbeat = observed_node.heartbeat.as_mut().expect("a node with a heartbeat");
        change(std::sync::Arc::make_mut(&mut heartbeat.status));
    }

    /// Moves a component on `node` to `phase` at the current time.
    pub fn set_phase(&mut self, node: &str, component: &str, phase: Phase) {
        let now = self.now;
        let component = component.parse::<ComponentName>().expect("a valid name");
        self.edit_status(node, |status| {
            status.components.get_mut(&component).expect("the component is installed").phase = phase;
        });
        let observed_node = self.observed.nodes.get_mut(&name(node)).expect("the node is observed");
        observed_node.healthy_period =
            observed_node.healthy_period.take().filter(|_| phase == Phase::Healthy);
        observed_node.since.insert(component.clone(), (phase, now));
        observed_node.furthest_phase.insert(component, (phase, now));
    }

    /// Removes a component from `node`, as if it had never been enabled there.
    pub fn disable(&mut self, node: &str, component: &str) {
        let component = component.parse::<ComponentName>().expect("a valid name");
        self.edit_status(node, |status| drop(status.components.remove(&component)));
        let observed_node = self.observed.nodes.get_mut(&name(node)).expect("the node is observed");
        observed_node.enabled.remove(&component);
        observed_node.since.remove(&component);
        // Without the component, the node's manifest has a different digest.
        let content = Digest::of(format!("{node} without {component}").as_bytes());
        if let (Some(published), Some(heartbeat)) =
            (&mut observed_node.published, &mut observed_node.heartbeat)
        {
            published.content = content.clone();
            std::sync::Arc::make_mut(&mut heartbeat.status).content = Some(content);
        }
    }

    /// Removes a component from every node.
    pub fn disable_everywhere(&mut self, component: &str) {
        for node in self.nodes() {
            if self
                .desired
                .components(self.desired.nodes[&node].kind())
                .iter()
                .any(|c| c.as_str() == component)
            {
                self.disable(node.as_str(), component);
            }
        }
    }
}

/// The resource path of a node's machine in the default site.
pub fn machine(node: &str) -> ResourcePath {
    ResourcePath { site: site(), kind: ResourceKind::Machine, name: node.to_owned() }
}

/// Parses a node name.
pub fn name(text: &str) -> NodeName {
    text.parse().expect("a valid name")
}

/// The step ids of each round of a preview, without manifest generations.
pub fn rounds(preview: &Forecast) -> Vec<Vec<String>> {
    let preview = preview.clone().expanded();
    let describe = |step: &Step| match &step.id {
        StepId::Publish { node, .. } => format!("publish {node}"),
        StepId::SetMembers { component, .. } => format!("members of {component}"),
        id => id.to_string(),
    };
    preview.rounds.iter().map(|round| round.steps.iter().map(describe).collect()).collect()
}
