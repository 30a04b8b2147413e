//! The observed state: the resources that providers list and the statuses that nodes report, each with its
//! time.
//!
//! The state is updated by small pure methods such as [`Observed::record_status`] and
//! [`Observed::record_resource`]. A run that streams updates and a command that observes once therefore build
//! the same value.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use castrum_config::blueprint::Limits;
use castrum_model::manifest::Manifest;
use castrum_model::names::{
    ComponentName, Digest, GroupName, NodeName, ResourceKind, ResourcePath, Role, SiteName, Timestamp,
};
use castrum_model::resource::{ObservedMachine, ObservedResource, PowerState, UnobservedSite};
use castrum_model::status::{FailureOnset, NodeStatus, Phase};
use castrum_model::wire::ManifestVersion;

use crate::plan::StepId;

/// The longest time by which two statuses of one node can arrive out of order, in milliseconds.
const MAX_REORDERING_MS: u64 = 10_000;

/// The observed state of the cluster. Times are by the CLI's clock.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Observed {
    /// When the sites were last observed.
    pub taken_at: Timestamp,
    pub resources: BTreeMap<ResourcePath, ObservedResource>,
    /// The sites and resource kinds that could not be observed.
    pub unobserved: Vec<UnobservedSite>,
    /// Whether no node could be asked for its status, because the project has no keyring.
    pub lacks_keyring: bool,
    /// When the run began to listen for heartbeats. A node that was unreachable before may still reconnect.
    /// `None` for a one-time observation.
    pub listening_since: Option<Timestamp>,
    /// The nodes to which a manifest is being published, so their status may be about to change.
    pub publishing: BTreeSet<NodeName>,
    /// The nodes that are being cordoned before their removal. That can take hours, because their volumes move first.
    pub cordoning: BTreeSet<NodeName>,
    /// The nodes that were issued a certificate since the CLI last read the keyring.
    pub admitted: BTreeSet<NodeName>,
    /// The progress of each node that this run decommissions.
    pub decommissioning: BTreeMap<NodeName, DecommissionStage>,
    pub nodes: BTreeMap<NodeName, ObservedNode>,
    /// Steps that failed and have not succeeded since. Not serialized, because JSON keys must be strings.
    pub failures: BTreeMap<StepId, StepFailure>,
}

/// The observed state of one node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ObservedNode {
    /// When this run created or powered on the machine. Earlier statuses are ignored.
    pub powered_on_at: Option<Timestamp>,
    /// Whether the node's machine was re-created during this run.
    pub is_recreated: bool,
    /// Since when the machine has been running without a heartbeat.
    pub awaited_since: Option<Timestamp>,
    /// When the CLI last installed the agent over SSH.
    pub enrolled_at: Option<Timestamp>,
    pub heartbeat: Option<Heartbeat>,
    /// The node's newest manifest that is stored on a master.
    pub published: Option<ManifestVersion>,
    /// When the CLI first knew that the `published` manifest was stored on a master.
    pub published_at: Option<Timestamp>,
    /// When `published` replaced an earlier manifest. `None` if it is the first one that the CLI has seen.
    pub republished_at: Option<Timestamp>,
    /// The full `published` manifest, kept for masters only, so that member operations can be added to it.
    pub manifest: Option<Arc<Manifest>>,
    /// The components that any manifest has enabled on the node's current machine. The set only grows.
    pub enabled: BTreeSet<ComponentName>,
    /// The blobs that this run uploaded to the node and that the node has not reported yet.
    pub uploaded: BTreeSet<Digest>,
    /// The phase of each component, and when the CLI first observed that phase.
    pub since: BTreeMap<ComponentName, (Phase, Timestamp)>,
    /// The components that were failing in the first status that the CLI received from the node.
    pub initial_failures: BTreeSet<ComponentName>,
    /// The manifest content with which the node has been healthy, and since when. `None` while it is unhealthy.
    /// Failures that began before the node's last change do not count.
    pub healthy_period: Option<HealthyPeriod>,
    /// The furthest phase that each unhealthy component has reached, and when. Returning to an earlier phase
    /// does not restart the timeout.
    pub furthest_phase: BTreeMap<ComponentName, (Phase, Timestamp)>,
    /// When the CLI first observed the problem that the agent currently reports.
    pub problem_since: Option<Timestamp>,
}

/// The progress of decommissioning a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DecommissionStage {
    /// The node accepts no new workloads.
    Cordoned,
    /// The drain timed out with this many workloads still running.
    DrainTimedOut(u32),
    /// The node has been removed from every component.
    Removed,
}

/// A period in which a node has been healthy with the manifest whose content digest is `content`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthyPeriod {
    pub content: Digest,
    pub since: Timestamp,
}

/// A status report from a node.
#[derive(Debug, Clone, PartialEq)]
pub struct Heartbeat {
    /// When the node sent the report, by the CLI's clock.
    pub at: Timestamp,
    pub status: Arc<NodeStatus>,
}

impl Heartbeat {
    /// Converts a past time from the node's clock to the CLI's. The result is never after this heartbeat.
    pub fn to_local_time(&self, at: Timestamp) -> Timestamp {
        Timestamp(self.at.0.saturating_sub(self.status.at.since(at)))
    }
}

/// A step that has been failing since `first`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StepFailure {
    pub first: Timestamp,
    pub attempts: u32,
    /// The number of failures per provider API call. The name is empty if the call is unknown.
    pub failures_by_call: BTreeMap<String, u32>,
    /// When the step may be retried, or `None` if the error is permanent.
    pub retry_at: Option<Timestamp>,
    /// Whether a retry is running. The step has not failed permanently until that retry ends.
    pub is_retrying: bool,
    /// The last error, on one line.
    pub message: String,
}

/// How many distinct provider API calls of one step get their own failure count.
const MAX_CALLS_PER_STEP: u32 = 32;

/// One failed attempt of a step. `call` is the provider API call that failed, if known.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FailedAttempt {
    /// The error, on one line.
    pub message: String,
    pub call: Option<String>,
    /// When the step may be retried, or `None` if the error is permanent.
    pub retry_at: Option<Timestamp>,
}

impl Observed {
    /// The node's last heartbeat, however old.
    pub fn heartbeat(&self, node: &NodeName) -> Option<&Heartbeat> {
        self.nodes.get(node)?.heartbeat.as_ref()
    }

    /// The node's last heartbeat, if it is within `timeouts.heartbeat`.
    pub fn recent_heartbeat(&self, node: &NodeName, limits: &Limits, now: Timestamp) -> Option<&Heartbeat> {
        self.heartbeat(node)
            .filter(|heartbeat| now.since(heartbeat.at) < u64::from(limits.heartbeat_seconds) * 1000)
    }

    /// The last heartbeat of a node that has its turn to reboot, until the node has been silent for `timeouts.boot`.
    pub fn reboot_heartbeat(&self, node: &NodeName, limits: &Limits, now: Timestamp) -> Option<&Heartbeat> {
        self.heartbeat(node).filter(|heartbeat| {
            heartbeat.status.has_reboot_turn
                && now.since(heartbeat.at) < u64::from(limits.boot_seconds) * 1000
        })
    }

    pub fn machine(&self, path: &ResourcePath) -> Option<&ObservedMachine> {
        self.resources.get(path)?.machine.as_ref()
    }

    /// The path of the machine of `node`, in whichever site it is. The node need not be declared.
    pub fn machine_path(&self, node: &NodeName) -> Option<&ResourcePath> {
        self.machine_paths().find(|path| path.name == node.as_str())
    }

    /// The machines that the nodes of `group` have in `site`.
    pub fn machines_of_group<'a>(
        &'a self,
        site: &'a SiteName,
        group: &'a GroupName,
    ) -> impl Iterator<Item = &'a ResourcePath> {
        self.machine_paths().filter(move |path| {
            path.site == *site && path.name.rsplit_once('-').is_some_and(|(name, _)| name == group.as_str())
        })
    }

    pub fn machine_paths(&self) -> impl Iterator<Item = &ResourcePath> {
        self.resources.keys().filter(|path| path.kind == ResourceKind::Machine)
    }

    /// Whether the provider failed to list some or all resources of `site`.
    pub fn is_unobserved(&self, site: &SiteName) -> bool {
        self.unobserved.iter().any(|unobserved| unobserved.site == *site)
    }

    /// Records a status that was sent `age_ms` ago. Returns `false` if it is a repeat or is out of date.
    pub fn record_status(&mut self, status: NodeStatus, age_ms: u64, now: Timestamp) -> bool {
        let at = Timestamp(now.0.saturating_sub(age_ms));
        let entry = self.nodes.entry(status.node.clone()).or_default();
        if entry.powered_on_at.is_some_and(|on| at < on) {
            return false;
        }

        let order = |s: &NodeStatus| (s.started_at, s.sequence);
        if let Some(stored) = &mut entry.heartbeat {
            // Accept an earlier `started_at` after a long gap: the agent restarted with its clock set back.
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

        // Discard the stored state if the machine was re-created outside this run: it describes the old one.
        if entry.heartbeat.as_ref().is_some_and(|stored| stored.status.incarnation != status.incarnation) {
            entry.reset_for_new_machine();
        }
        // Restart the manifest timeout, since the manifest was published for the previous machine.
        if entry.is_recreated && entry.heartbeat.is_none() {
            entry.published_at = entry.published_at.map(|_| now);
        }

        entry.track_phases(&status, now);
        entry.healthy_period = entry.next_healthy_period(&status, at, now);
        if entry.heartbeat.is_none() {
            let failing = status.components.iter().filter(|(_, component)| component.failure_onset.is_some());
            entry.initial_failures = failing.map(|(name, _)| name.clone()).collect();
        }

        entry.uploaded.retain(|blob| !status.blobs.contains(blob));
        entry.problem_since = status.problem.as_ref().map(|_| entry.problem_since.unwrap_or(now));
        entry.awaited_since = None;
        entry.heartbeat = Some(Heartbeat { at, status: Arc::new(status) });
        true
    }

    /// Records a resource as its provider just described it.
    pub fn record_resource(&mut self, resource: ObservedResource) {
        self.resources.insert(resource.path.clone(), resource);
    }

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

    /// Whether this run has begun to take the node out of service permanently.
    pub(crate) fn is_decommissioning(&self, node: &NodeName) -> bool {
        self.cordoning.contains(node) || self.decommissioning.contains_key(node)
    }

    pub fn record_decommission_stage(&mut self, node: &NodeName, stage: DecommissionStage) {
        self.decommissioning.insert(node.clone(), stage);
    }

    /// When listening for heartbeats began. For a one-time observation, this is the time of that observation.
    pub fn listening_since(&self) -> Timestamp {
        self.listening_since.unwrap_or(self.taken_at)
    }

    /// Records a node's manifest as stored on a master. Ignored unless its generation is the highest so far.
    pub fn record_published(&mut self, node: &NodeName, published: ManifestVersion, now: Timestamp) {
        let entry = self.nodes.entry(node.clone()).or_default();
        if entry.published.as_ref().is_none_or(|stored| stored.generation < published.generation) {
            entry.republished_at = entry.published.replace(published).map(|_| now);
            entry.published_at = Some(now);
            entry.manifest = None;
        }
    }

    /// Stores the full manifest of a master, if it is that master's newest one.
    pub fn record_master_manifest(&mut self, manifest: &Arc<Manifest>) {
        let newest = |published: &ManifestVersion| {
            (published.generation, &published.content) == (manifest.generation, &manifest.content)
        };
        if manifest.role == Role::Master
            && let Some(entry) = self.nodes.get_mut(&manifest.node)
            && entry.published.as_ref().is_some_and(newest)
        {
            entry.manifest = Some(Arc::clone(manifest));
        }
    }

    /// Records the components that a manifest enables on its node, unless the manifest was for a previous
    /// machine.
    pub fn record_enabled(&mut self, manifest: &Manifest) {
        let entry = self.nodes.entry(manifest.node.clone()).or_default();
        let current = entry.heartbeat.as_ref().map(|heartbeat| &heartbeat.status.incarnation);
        if manifest.incarnation.is_none() || current.is_none() || manifest.incarnation.as_ref() == current {
            entry.enabled.extend(manifest.components.iter().map(|component| component.name.clone()));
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
        for (name, path) in nodes {
            let machine = self.machine(path).filter(|machine| machine.power == PowerState::On);
            let Some(created_at) = machine.map(|machine| machine.created_at) else { continue };
            if self.heartbeat(name).is_none_or(|heartbeat| heartbeat.at < created_at) {
                self.nodes.entry(name.clone()).or_default().awaited_since.get_or_insert(now);
            }
        }
    }

    /// Records that a node's machine was created or powered on. Discards its earlier status and starts the
    /// boot timeout.
    pub fn record_power_on(&mut self, node: &NodeName, now: Timestamp) {
        let entry = self.nodes.entry(node.clone()).or_default();
        entry.powered_on_at = Some(now);
        entry.awaited_since = Some(now);

        entry.heartbeat = None;
        entry.healthy_period = None;
        entry.since.clear();
        entry.furthest_phase.clear();
        entry.uploaded.clear();
    }

    /// Records that a node's machine was re-created. Only the published manifest is kept. The node's failed
    /// steps are cleared only the first time, because a provider may terminate every machine that it creates.
    pub fn record_recreation(&mut self, node: &NodeName) {
        let Some(entry) = self.nodes.get_mut(node) else { return };
        if !entry.is_recreated {
            self.failures.retain(|step, _| {
                let is_about_machine = matches!(
                    step,
                    StepId::Ensure { .. } | StepId::Remove { .. } | StepId::EndReplacement { .. }
                );
                is_about_machine || step.node().as_ref() != Some(node)
            });
        }
        entry.reset_for_new_machine();
    }

    /// How often a step has failed at one provider API call, for the backoff. Each call has its own count, so
    /// a failure at a new call gets a short backoff again.
    pub fn failure_count(&self, step: &StepId, call: Option<&str>) -> u32 {
        let Some(failure) = self.failures.get(step) else { return 0 };
        // A provider may give every call a unique name, so the total number of attempts counts too.
        let count = failure.failures_by_call.get(call.unwrap_or_default()).copied().unwrap_or(0);
        count.max(failure.attempts / MAX_CALLS_PER_STEP)
    }

    pub fn record_failure(&mut self, step: &StepId, failed: FailedAttempt, now: Timestamp) {
        let first = StepFailure { first: now, ..StepFailure::default() };
        let failure = self.failures.entry(step.clone()).or_insert(first);
        failure.attempts += 1;
        let counts = &mut failure.failures_by_call;
        let has_room = counts.len() < MAX_CALLS_PER_STEP as usize;
        let call = failed.call.filter(|call| has_room || counts.contains_key(call));
        *counts.entry(call.unwrap_or_default()).or_default() += 1;
        failure.retry_at = failed.retry_at;
        failure.is_retrying = false;
        failure.message = failed.message;
    }

    pub fn record_success(&mut self, step: &StepId) {
        self.failures.remove(step);
    }
}

impl ObservedNode {
    /// The newest published manifest, if the node has not reported applying it. A placeholder manifest, which only
    /// supersedes earlier ones, is never pending.
    pub fn pending_manifest(&self) -> Option<&ManifestVersion> {
        let revoked = self.manifest.as_ref().is_some_and(|manifest| manifest.is_placeholder());
        let published = self.published.as_ref()?;
        // Compare the generation too: the node may be about to apply different content that was published in
        // between.
        let applied = self.heartbeat.as_ref().is_some_and(|Heartbeat { status, .. }| {
            status.content.as_ref() == Some(&published.content) && status.generation >= published.generation
        });
        (!revoked && !applied).then_some(published)
    }

    /// Records when each component entered its current phase, and the furthest phase of each unhealthy one.
    fn track_phases(&mut self, status: &NodeStatus, now: Timestamp) {
        for (name, component) in &status.components {
            let since = self.since.entry(name.clone()).or_insert((component.phase, now));
            if since.0 != component.phase {
                *since = (component.phase, now);
            }

            if component.phase == Phase::Healthy {
                self.furthest_phase.remove(name);
                continue;
            }
            let furthest = self.furthest_phase.entry(name.clone()).or_insert((component.phase, now));
            if component.phase > furthest.0 {
                *furthest = (component.phase, now);
            }
        }

        self.since.retain(|name, _| status.components.contains_key(name));
        self.furthest_phase.retain(|name, _| status.components.contains_key(name));
    }

    /// The healthy period that `status`, reported `at`, begins or continues.
    fn next_healthy_period(
        &self,
        status: &NodeStatus,
        at: Timestamp,
        now: Timestamp,
    ) -> Option<HealthyPeriod> {
        let mut unhealthy = status.components.values().filter(|component| component.phase != Phase::Healthy);
        let has_new_failure =
            unhealthy.any(|component| component.failure_onset != Some(FailureOnset::BeforeChange));
        if has_new_failure || status.failed_agent_update.is_some() {
            return None;
        }

        let content = status.content.clone()?;
        let since = match &self.healthy_period {
            Some(ongoing) if ongoing.content == content => ongoing.since,
            // On a first report, backdate the period by the node's own timestamps: the CLI was not watching.
            _ if self.heartbeat.is_none() => Timestamp(at.0.saturating_sub(steady_for(status))),
            _ => now,
        };
        Some(HealthyPeriod { content, since })
    }

    fn reset_for_new_machine(&mut self) {
        let published = self.published.take();
        let published_at = self.published_at;
        *self = Self { published, published_at, is_recreated: true, ..Self::default() };
    }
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
