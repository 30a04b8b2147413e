//! The observed state: the resources that providers list and the statuses that nodes report, each with its
//! time.
//!
//! The state is updated by small pure methods such as [`Observed::record_status`] and
//! [`Observed::record_resource`]. A run that streams updates and a command that observes once therefore build
//! the same value.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, Digest, NodeName, ResourceKind, ResourcePath, Role, Timestamp};
use castrum_model::resource::{ObservedResource, PowerState, UnobservedSite};
use castrum_model::status::{ComponentStatus, NodeStatus, Phase};
use castrum_model::wire::ManifestVersion;
use serde::{Deserialize, Serialize};

use crate::plan::StepId;

/// A status that was reported more than this many milliseconds after another one is not merely a delayed, older one.
const MAX_REORDERING_MS: u64 = 10_000;

/// The observed state of the cluster. Times are by the CLI's clock.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Observed {
    /// When the sites were last observed.
    pub taken_at: Timestamp,
    /// The resources that exist.
    pub resources: BTreeMap<ResourcePath, ObservedResource>,
    /// The sites and resource kinds that could not be observed.
    pub unobserved: Vec<UnobservedSite>,
    /// When the run began to listen for heartbeats. A node that was unreachable before may still reconnect.
    /// `None` for a one-time observation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listening_since: Option<Timestamp>,
    /// The nodes to which a manifest is being published, so their status may be about to change.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub publishing: BTreeSet<NodeName>,
    /// The nodes that received a certificate since the keyring was last read.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub admitted: BTreeSet<NodeName>,
    /// The progress of each node that this run decommissions.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub decommissioning: BTreeMap<NodeName, DecommissionStage>,
    /// The observed state of each node.
    pub nodes: BTreeMap<NodeName, ObservedNode>,
    /// Steps that failed and have not succeeded since. Not serialized, because JSON keys must be strings.
    #[serde(skip)]
    pub failures: BTreeMap<StepId, StepFailure>,
}

/// The observed state of one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ObservedNode {
    /// When this run powered the machine on. Earlier statuses are ignored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub powered_on_at: Option<Timestamp>,
    /// Whether the node's machine was re-created during this run.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_recreated: bool,
    /// Since when the machine has been running without a heartbeat.
    pub awaited_since: Option<Timestamp>,
    /// When the CLI last installed the agent over SSH.
    pub enrolled_at: Option<Timestamp>,
    /// The node's last heartbeat.
    pub heartbeat: Option<Heartbeat>,
    /// The node's newest manifest that is stored on a master.
    pub published: Option<ManifestVersion>,
    /// When that manifest was first known to be stored.
    pub published_at: Option<Timestamp>,
    /// When a newer manifest replaced a known one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub republished_at: Option<Timestamp>,
    /// The newest manifest itself, for masters only. Member operations are published together with its
    /// components.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manifest: Option<Arc<Manifest>>,
    /// The components that a manifest has enabled on the node. They stay enabled.
    pub enabled: BTreeSet<ComponentName>,
    /// The blobs that this run uploaded to the node and that the node has not reported yet.
    pub uploaded: BTreeSet<Digest>,
    /// The phase of each component, and when the CLI first observed that phase.
    pub since: BTreeMap<ComponentName, (Phase, Timestamp)>,
    /// The manifest content with which the node has been fully healthy, and since when. `None` while it is
    /// unhealthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub healthy_period: Option<HealthyPeriod>,
    /// The furthest phase that each unhealthy component has reached, and when. Returning to an earlier phase
    /// does not restart the timeout.
    #[serde(default)]
    pub furthest_phase: BTreeMap<ComponentName, (Phase, Timestamp)>,
    /// When the CLI first observed the problem that the agent currently reports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem_since: Option<Timestamp>,
}

/// The progress of decommissioning a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DecommissionStage {
    /// The node accepts no new workloads.
    Cordoned,
    /// The drain timed out with this many workloads still running.
    DrainTimedOut(u32),
    /// The node has been removed from every component.
    Removed,
}

/// A period in which a node has been fully healthy with one manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthyPeriod {
    /// The content digest of the manifest.
    pub content: Digest,
    /// When the period began.
    pub since: Timestamp,
}

/// A status report from a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// When the node sent the report, by the CLI's clock.
    pub at: Timestamp,
    /// The reported status.
    pub status: Arc<NodeStatus>,
}

impl Heartbeat {
    /// Converts a time from the node's clock to the CLI's clock.
    pub fn to_local_time(&self, at: Timestamp) -> Timestamp {
        Timestamp(self.at.0.saturating_sub(self.status.at.since(at)))
    }
}

/// A step that failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepFailure {
    /// When the step first failed.
    pub first: Timestamp,
    /// The number of attempts.
    pub attempts: u32,
    /// The number of failures per provider API call. The name is empty if the call is unknown.
    pub failures_by_call: BTreeMap<String, u32>,
    /// When the step may be retried, or `None` if the error is permanent.
    pub retry_at: Option<Timestamp>,
    /// The last error, on one line.
    pub message: String,
}

/// An upper bound on the provider API calls of one step.
const MAX_CALLS_PER_STEP: u32 = 32;

/// One failed attempt of a step.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FailedAttempt {
    /// The error, on one line.
    pub message: String,
    /// The provider API call that failed.
    pub call: Option<String>,
    /// When the step may be retried, or `None` if the error is permanent.
    pub retry_at: Option<Timestamp>,
}

impl Observed {
    /// Records a node's status that is `age_ms` old. Returns `false` if it is not newer than the stored one.
    pub fn record_status(&mut self, status: NodeStatus, age_ms: u64, now: Timestamp) -> bool {
        let at = Timestamp(now.0.saturating_sub(age_ms));
        let node_entry = self.nodes.entry(status.node.clone()).or_default();
        if node_entry.powered_on_at.is_some_and(|on| at < on) {
            return false;
        }
        let order = |s: &NodeStatus| (s.started_at, s.sequence);
        if let Some(stored) = &mut node_entry.heartbeat {
            // An agent that restarts after its clock was set back reports an earlier `started_at` than its predecessor.
            let has_restarted = stored.status.incarnation == status.incarnation
                && stored.status.started_at != status.started_at
                && at.since(stored.at) > MAX_REORDERING_MS;
            if order(&stored.status) > order(&status) && !has_restarted {
                return false;
            }
            if order(&stored.status) == order(&status) {
                stored.at = stored.at.max(at);
                if status.at > stored.status.at {
                    Arc::make_mut(&mut stored.status).at = status.at;
                }
                return false;
            }
        }
        // The machine was re-created outside this run, so the stored state describes the previous machine.
        if node_entry.heartbeat.as_ref().is_some_and(|stored| stored.status.incarnation != status.incarnation)
        {
            node_entry.reset_for_new_machine();
        }
        // Restart the manifest timeout, since the manifest was published for the previous machine.
        if node_entry.is_recreated && node_entry.heartbeat.is_none() {
            node_entry.published_at = node_entry.published_at.map(|_| now);
        }
        for (name, component) in &status.components {
            let since = node_entry.since.entry(name.clone()).or_insert((component.phase, now));
            if since.0 != component.phase {
                *since = (component.phase, now);
            }
            if component.phase == Phase::Healthy {
                node_entry.furthest_phase.remove(name);
                continue;
            }
            let furthest = node_entry.furthest_phase.entry(name.clone()).or_insert((component.phase, now));
            if component.phase > furthest.0 {
                *furthest = (component.phase, now);
            }
        }
        node_entry.since.retain(|name, _| status.components.contains_key(name));
        node_entry.furthest_phase.retain(|name, _| status.components.contains_key(name));
        let known = node_entry.heartbeat.is_some();
        node_entry.healthy_period = node_entry
            .healthy_period
            .take()
            .filter(|healthy_period| Some(&healthy_period.content) == status.content.as_ref());
        match &status.content {
            Some(content)
                if status.failed_agent_update.is_none() && status.components.values().all(is_healthy) =>
            {
                let since = if known { now } else { Timestamp(at.0.saturating_sub(steady_for(&status))) };
                node_entry.healthy_period.get_or_insert(HealthyPeriod { content: content.clone(), since });
            }
            _ => node_entry.healthy_period = None,
        }
        node_entry.uploaded.retain(|blob| !status.blobs.contains(blob));
        node_entry.problem_since = status.problem.as_ref().map(|_| node_entry.problem_since.unwrap_or(now));
        node_entry.awaited_since = None;
        node_entry.heartbeat = Some(Heartbeat { at, status: Arc::new(status) });
        true
    }

    /// Records a resource as its provider just described it.
    pub fn record_resource(&mut self, resource: ObservedResource) {
        self.resources.insert(resource.path.clone(), resource);
    }

    /// Records that a resource was deleted.
    pub fn record_deletion(&mut self, path: &ResourcePath) {
        self.resources.remove(path);
        if path.kind == ResourceKind::Machine {
            self.decommissioning.remove(path.name.as_str());
        }
    }

    /// The failed observation that covers `path`, if any. The resource may then exist although it is not
    /// listed.
    pub fn observation_failure(&self, path: &ResourcePath) -> Option<&UnobservedSite> {
        self.unobserved.iter().find(|it| it.site == path.site && it.kind.is_none_or(|kind| kind == path.kind))
    }

    /// Records the progress of decommissioning a node.
    pub fn record_decommission_stage(&mut self, node: &NodeName, stage: DecommissionStage) {
        self.decommissioning.insert(node.clone(), stage);
    }

    /// When listening for heartbeats began. For a one-time observation, this is the time of that observation.
    pub fn listening_since(&self) -> Timestamp {
        self.listening_since.unwrap_or(self.taken_at)
    }

    /// Records the newest manifest that a master stores for a node.
    pub fn record_published(&mut self, node: &NodeName, published: ManifestVersion, now: Timestamp) {
        let node_entry = self.nodes.entry(node.clone()).or_default();
        if node_entry.published.as_ref().is_none_or(|stored| stored.generation < published.generation) {
            node_entry.republished_at = node_entry.published.replace(published).map(|_| now);
            node_entry.published_at = Some(now);
            node_entry.manifest = None;
        }
    }

    /// Stores the full manifest of a master, if it is that master's newest one.
    pub fn record_master_manifest(&mut self, manifest: &Arc<Manifest>) {
        let newest = |published: &ManifestVersion| {
            (published.generation, &published.content) == (manifest.generation, &manifest.content)
        };
        if let Some(node_entry) = self.nodes.get_mut(&manifest.node).filter(|_| manifest.role == Role::Master)
            && node_entry.published.as_ref().is_some_and(newest)
        {
            node_entry.manifest = Some(Arc::clone(manifest));
        }
    }

    /// Records the components that a manifest enables on its node, unless the manifest was for a previous
    /// machine.
    pub fn record_enabled(&mut self, manifest: &Manifest) {
        let node_entry = self.nodes.entry(manifest.node.clone()).or_default();
        let incarnation = node_entry.heartbeat.as_ref().map(|heartbeat| &heartbeat.status.incarnation);
        if manifest.incarnation.as_ref().zip(incarnation).is_none_or(|(meant, current)| meant == current) {
            node_entry.enabled.extend(manifest.components.iter().map(|component| component.name.clone()));
        }
    }

    /// Records the blobs that were uploaded to a node's artifact store.
    pub fn record_upload(&mut self, node: &NodeName, blobs: impl IntoIterator<Item = Digest>) {
        self.nodes.entry(node.clone()).or_default().uploaded.extend(blobs);
    }

    /// Starts the boot timeout of each running machine that has not sent a heartbeat.
    pub fn await_agents<'a>(
        &mut self,
        nodes: impl Iterator<Item = (&'a NodeName, &'a ResourcePath)>,
        now: Timestamp,
    ) {
        for (name, machine) in nodes {
            let machine = self.resources.get(machine).and_then(|resource| resource.machine.as_ref());
            let Some(machine) = machine.filter(|machine| machine.power == PowerState::On) else { continue };
            if !self.nodes.contains_key(name) {
                self.nodes.insert(name.clone(), ObservedNode::default());
            }
            let Some(resource) = self.nodes.get_mut(name) else { continue };
            let has_reported =
                resource.heartbeat.as_ref().is_some_and(|has_reported| has_reported.at >= machine.created_at);
            if !has_reported && resource.awaited_since.is_none() {
                resource.awaited_since = Some(now);
            }
        }
    }

    /// Records that a node's machine was created or powered on. Discards its earlier status and starts the
    /// boot timeout.
    pub fn record_power_on(&mut self, node: &NodeName, now: Timestamp) {
        let node_entry = self.nodes.entry(node.clone()).or_default();
        (
            node_entry.heartbeat,
            node_entry.healthy_period,
            node_entry.powered_on_at,
            node_entry.awaited_since,
        ) = (None, None, Some(now), Some(now));
        node_entry.since.clear();
        node_entry.furthest_phase.clear();
        node_entry.uploaded.clear();
    }

    /// Records that a node's machine was re-created. Only the published manifest is kept. The node's failed
    /// steps are cleared only the first time, because a provider may terminate every machine that it creates.
    pub fn record_recreation(&mut self, node: &NodeName) {
        let Some(node_entry) = self.nodes.get_mut(node) else { return };
        if !node_entry.is_recreated {
            self.failures.retain(|step, _| {
                let is_about_machine = matches!(
                    step,
                    StepId::Ensure { .. } | StepId::Remove { .. } | StepId::EndReplacement { .. }
                );
                is_about_machine || step.node().as_ref() != Some(node)
            });
        }
        node_entry.reset_for_new_machine();
    }

    /// How often a step has failed at one provider API call. A failure at a different call counts as
    /// progress. Each call has its own count, so the backoff still grows eventually.
    pub fn failure_count(&self, step: &StepId, at: Option<&str>) -> u32 {
        let Some(known) = self.failures.get(step) else { return 0 };
        // A provider may give every call a unique name, so the total number of attempts counts too.
        known
            .failures_by_call
            .get(at.unwrap_or_default())
            .copied()
            .unwrap_or(0)
            .max(known.attempts / MAX_CALLS_PER_STEP)
    }

    /// Records a failed attempt of a step.
    pub fn record_failure(&mut self, step: &StepId, failed: FailedAttempt, now: Timestamp) {
        let failure = self.failures.entry(step.clone()).or_insert(StepFailure {
            first: now,
            attempts: 0,
            failures_by_call: BTreeMap::new(),
            retry_at: None,
            message: String::new(),
        });
        failure.attempts += 1;
        let at = failed.call.filter(|at| {
            failure.failures_by_call.len() < MAX_CALLS_PER_STEP as usize
                || failure.failures_by_call.contains_key(at)
        });
        *failure.failures_by_call.entry(at.unwrap_or_default()).or_insert(0) += 1;
        failure.retry_at = failed.retry_at;
        failure.message = failed.message;
    }

    /// Records that a step succeeded.
    pub fn record_success(&mut self, step: &StepId) {
        self.failures.remove(step);
    }
}

impl ObservedNode {
    /// The newest published manifest, if the node has not reported applying it. A manifest that only revokes
    /// earlier ones is never pending.
    pub fn pending_manifest(&self) -> Option<&ManifestVersion> {
        let revoked = self.manifest.as_ref().is_some_and(|manifest| manifest.is_placeholder());
        let published = self.published.as_ref().filter(|_| !revoked)?;
        // Compare the generation too: the node may be about to apply different content that was published in
        // between.
        let applied = self.heartbeat.as_ref().is_some_and(|Heartbeat { status, .. }| {
            status.content.as_ref() == Some(&published.content) && status.generation >= published.generation
        });
        (!applied).then_some(published)
    }

    fn reset_for_new_machine(&mut self) {
        let (published, published_at) = (self.published.take(), self.published_at);
        *self = Self { published, published_at, is_recreated: true, ..Self::default() };
    }
}

fn is_healthy(component: &ComponentStatus) -> bool {
    component.phase == Phase::Healthy
}

/// For how many milliseconds no component has changed its phase, by the node's own clock.
fn steady_for(status: &NodeStatus) -> u64 {
    let last = status.components.values().map(|component| component.since).max();
    status.at.since(last.unwrap_or(status.started_at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_counted_per_call_until_the_step_succeeds() {
        let mut observed = Observed::default();
        let step = StepId::ResolvePackages;
        let mut counts = Vec::new();
        for at in
            [Some("make"), None, Some("make"), Some("tag"), Some("make"), Some("tag"), None, Some("open")]
        {
            counts.push(observed.failure_count(&step, at));
            let failed = FailedAttempt { call: at.map(str::to_owned), ..FailedAttempt::default() };
            observed.record_failure(&step, failed, Timestamp(0));
        }
        assert_eq!(counts, [0, 0, 1, 0, 2, 1, 1, 0]);
        assert_eq!(observed.failures[&step].attempts, 8);
        for number in 0..2_000 {
            let failed = FailedAttempt { call: Some(format!("call {number}")), ..FailedAttempt::default() };
            observed.record_failure(&step, failed, Timestamp(0));
        }
        assert!(
            observed.failure_count(&step, Some("another")) > 8,
            "the backoff eventually reaches its maximum"
        );
        assert!(observed.failures[&step].failures_by_call.len() <= 33);
        observed.record_success(&step);
        assert_eq!(observed.failure_count(&step, Some("make")), 0);
    }

    #[test]
    fn recreating_a_machine_clears_its_failed_steps_only_once() {
        let mut observed = Observed::default();
        let node: NodeName = "agents-1".parse().expect("a name");
        observed.nodes.insert(node.clone(), ObservedNode::default());
        let steps = [
            StepId::Enroll { node: node.clone() },
            StepId::Publish { node: node.clone(), generation: 3 },
            StepId::Enroll { node: "agents-11".parse().expect("a name") },
            StepId::Ensure { path: "here/machine/agents-1".parse().expect("a path") },
        ];
        for left in [2, 4] {
            for step in &steps {
                observed.record_failure(step, FailedAttempt::default(), Timestamp(0));
            }
            observed.record_recreation(&node);
            assert_eq!(observed.failures.len(), left, "{:?}", observed.failures);
        }
    }
}
