//! The state of each node in one planning round, and queries about its health, manifest and certificate.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use castrum_config::render::Renderer;
use castrum_model::availability::Availability;
use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, Digest, NodeName, Role, Timestamp};
use castrum_model::resource::CloudInstance;
use castrum_model::status::{
    CheckResult, ComponentStatus, FailedAgentUpdate, NodeStatus, Phase, RolledBack, UNIT_CHECK, Verdict,
};
use castrum_model::wire::ManifestVersion;

use super::known_failures::has_no_new_failure;
use super::members;
use crate::desired::{Desired, DesiredNode};
use crate::draft::Draft;
use crate::observed::{Heartbeat, ObservedNode};
use crate::plan::StepId;

/// The desired and observed state of a node in this round.
pub(crate) struct NodeState<'a> {
    pub(crate) node: &'a DesiredNode,
    /// The node's cluster address, once its machine has one.
    pub(crate) address: Option<IpAddr>,
    pub(crate) instance: Option<&'a CloudInstance>,
    /// The node's last heartbeat, if it is within the heartbeat timeout and the node is usable.
    pub(crate) heartbeat: Option<&'a Heartbeat>,
    /// Everything else that was observed about the node.
    pub(crate) observed: Option<&'a ObservedNode>,
    /// Whether a step that publishes a manifest to the node is still running.
    pub(crate) publishing: bool,
    /// Whether the node is marked as failed, so that other nodes no longer wait for it.
    pub(crate) failed: bool,
}

impl<'a> NodeState<'a> {
    /// The node's newest manifest that is stored on a master.
    fn published(&self) -> Option<&'a ManifestVersion> {
        self.observed?.published.as_ref()
    }

    /// When the node's newest manifest was first known to be stored on a master.
    pub(crate) fn published_at(&self) -> Option<Timestamp> {
        self.observed?.published_at
    }

    /// The full newest manifest, which is known only for masters.
    pub(crate) fn manifest(&self) -> Option<&'a Manifest> {
        self.observed?.manifest.as_deref()
    }

    /// The node's last heartbeat, however old.
    pub(crate) fn last_heartbeat(&self) -> Option<&'a Heartbeat> {
        self.observed?.heartbeat.as_ref()
    }

    /// The published manifest that the node has not applied yet.
    pub(crate) fn pending_manifest(&self) -> Option<&'a ManifestVersion> {
        self.observed?.pending_manifest()
    }
}

pub(crate) type NodeStates<'a> = BTreeMap<&'a NodeName, NodeState<'a>>;

pub(crate) fn masters<'s, 'a>(
    node_states: &'s NodeStates<'a>,
) -> impl Iterator<Item = (&'a NodeName, &'s NodeState<'a>)> {
    let masters = node_states.iter().filter(|(_, state)| state.node.role == Role::Master);
    masters.map(|(name, state)| (*name, state))
}

/// A node with a recent heartbeat.
pub(crate) struct ReachableNode<'a> {
    pub(crate) name: &'a NodeName,
    pub(crate) node_state: &'a NodeState<'a>,
    pub(crate) heartbeat: &'a Heartbeat,
}

/// The pending update of one node, as input to the rollout.
pub(crate) struct NodeUpdate<'a> {
    /// The content digest of the node's next manifest.
    pub(crate) content: Digest,
    /// The running components that the update changes.
    pub(crate) differing: Vec<&'a ComponentName>,
    /// Whether the update changes the live config of a running component.
    pub(crate) changes_live_config: bool,
    pub(crate) agent: AgentChange,
    /// Whether a manifest with this content is already published.
    pub(crate) published: bool,
    /// Whether the manifest enables every component of the node's role.
    pub(crate) complete: bool,
    /// The node's rollback of this same update, unless a retry was requested.
    pub(crate) failed: Option<&'a RolledBack>,
}

impl NodeUpdate<'_> {
    /// Whether the update needs a turn in the rollout: it changes the node agent or a running component, is
    /// neither published nor rolled back, and any new agent binary is uploaded.
    pub(crate) fn is_due(&self) -> bool {
        let has_changes = self.agent == AgentChange::Due || !self.differing.is_empty();
        !self.published && has_changes && self.agent != AgentChange::NotUploaded && self.failed.is_none()
    }

    /// Whether the node's new live config is held back, because it comes with a change that the node has not received.
    pub(crate) fn withholds_live_config(&self) -> bool {
        self.changes_live_config && !self.published && self.is_behind()
    }

    /// Whether the node's complete desired manifest is published.
    pub(crate) fn is_fully_published(&self) -> bool {
        self.published && self.complete
    }

    /// Whether the node runs an outdated node agent binary or component.
    pub(crate) fn is_behind(&self) -> bool {
        self.agent != AgentChange::None || !self.differing.is_empty()
    }
}

/// Whether the node agent binary on a node must be updated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AgentChange {
    None,
    Due,
    /// The agent must be updated, but no artifact store has the new binary.
    NotUploaded,
}

pub(crate) type NodeUpdates<'a> = BTreeMap<&'a NodeName, NodeUpdate<'a>>;

/// Whether the node is reachable and has applied its latest manifest, with no newer one being published.
pub(crate) fn has_applied_manifest(node_state: &NodeState<'_>) -> bool {
    node_state.heartbeat.is_some() && !node_state.publishing && node_state.pending_manifest().is_none()
}

/// Whether the node is applying a change or is about to receive one. A node that rolled back is idle.
pub(crate) fn is_updating(node_state: &NodeState<'_>) -> bool {
    let changes =
        |heartbeat: &Heartbeat| !has_applied_manifest(node_state) && heartbeat.status.rolled_back.is_none();
    node_state.publishing || node_state.heartbeat.is_some_and(changes)
}

/// Whether the node has asked to accept workloads again, and no master has confirmed that yet.
pub(crate) fn is_uncordoning(node_state: &NodeState<'_>) -> bool {
    let availability = node_state.heartbeat.and_then(|heartbeat| heartbeat.status.availability.as_ref());
    availability.is_some_and(|status| status.desired.is_active() && !status.reached)
}

/// Whether the node is reachable, has applied its manifest, and has no new failure and no failed node agent update.
pub(crate) fn is_ready(desired: &Desired, node_state: &NodeState<'_>) -> bool {
    let agent_ok = |heartbeat: &Heartbeat| failed_agent_update(desired, heartbeat).is_none();
    has_applied_manifest(node_state)
        && has_no_new_failure(desired, node_state)
        && node_state.heartbeat.is_some_and(agent_ok)
}

/// Whether the node is reachable and all components that it reports are healthy, even if outdated.
pub(crate) fn all_healthy(node_state: &NodeState<'_>) -> bool {
    let is_healthy = |component: &ComponentStatus| component.phase == Phase::Healthy;
    node_state.heartbeat.is_some_and(|heartbeat| heartbeat.status.components.values().all(is_healthy))
}

/// Whether the component is healthy on the node, and the node is not marked as failed.
pub(crate) fn is_healthy(node_state: &NodeState<'_>, name: &ComponentName) -> bool {
    members::is_healthy(node_state.heartbeat, name) && !node_state.failed
}

pub(crate) fn component_status<'a>(
    heartbeat: Option<&'a Heartbeat>,
    name: &ComponentName,
) -> Option<&'a ComponentStatus> {
    heartbeat?.status.components.get(name)
}

/// The node's last rollback, unless a newer manifest was published since or a retry was requested.
pub(crate) fn active_rollback<'a>(
    desired: &Desired,
    name: &NodeName,
    node_state: &NodeState<'a>,
) -> Option<&'a RolledBack> {
    let rollback = last_rollback(node_state)?;
    (!is_retry_pending(desired, name, node_state)).then_some(rollback)
}

fn last_rollback<'a>(node_state: &NodeState<'a>) -> Option<&'a RolledBack> {
    let rollback = node_state.heartbeat?.status.rolled_back.as_ref()?;
    let is_latest = node_state.published().is_none_or(|newest| newest.generation <= rollback.generation);
    is_latest.then_some(rollback)
}

/// Whether the operator requested a retry of the rolled-back change, and it has not been published yet.
pub(crate) fn is_retry_pending(desired: &Desired, name: &NodeName, node_state: &NodeState<'_>) -> bool {
    last_rollback(node_state).is_some_and(|rollback| desired.retry.get(name) == Some(&rollback.generation))
}

/// The content digest of the node's newest manifest, if known.
pub(crate) fn latest_content<'a>(node_state: &NodeState<'a>) -> Option<&'a Digest> {
    let published = node_state.published().map(|published| &published.content);
    published.or_else(|| node_state.heartbeat.and_then(|heartbeat| heartbeat.status.content.as_ref()))
}

/// Describes the node's health by its rollback or its first unhealthy component.
pub(crate) fn describe_health(renderer: &Renderer, heartbeat: &Heartbeat) -> String {
    if let Some(rollback) = &heartbeat.status.rolled_back {
        return format!("it rolled back to its previous release: {}", rollback.reason);
    }
    let unhealthy = heartbeat.status.components.iter().find(|(_, status)| status.phase != Phase::Healthy);
    unhealthy.map_or_else(
        || format!("it is healthy at generation {}", heartbeat.status.generation),
        |(name, status)| describe(renderer, name, status),
    )
}

pub(crate) fn describe(renderer: &Renderer, name: &ComponentName, status: &ComponentStatus) -> String {
    if status.crash_loop {
        return format!("{name} {}", describe_crash_loop(status));
    }
    let unhealthy = |(check, result): &(&String, &CheckResult)| {
        // Prefer the note to the unit check: the check only says that the unit is down, the note says why.
        let is_explained = *check == UNIT_CHECK && status.note.is_some();
        result.verdict != Verdict::Ok && renderer.is_health_check(name, check) && !is_explained
    };
    let failing = status.checks.iter().find(unhealthy);
    match (failing, &status.note) {
        (Some((check, result)), _) => {
            format!("{name} {}: check {check} is {}: {}", status.phase, result.verdict, result.output)
        }
        (None, Some(note)) => format!("{name} {}: {note}", status.phase),
        (None, None) => format!("{name} {}", status.phase),
    }
}

/// In a crash loop, the note says how the process ends.
pub(crate) fn describe_crash_loop(status: &ComponentStatus) -> String {
    match &status.note {
        Some(note) => format!("keeps crashing: {note}"),
        None => "keeps crashing".to_owned(),
    }
}

/// Whether the node runs an agent binary other than the desired one.
pub(crate) fn runs_other_agent(desired: &Desired, heartbeat: &Heartbeat) -> bool {
    heartbeat.status.agent.as_ref() != Some(&desired.agent(&heartbeat.status.node).digest)
}

/// The node's report that its update to the desired agent failed, if any.
pub(crate) fn failed_agent_update<'a>(
    desired: &Desired,
    heartbeat: &'a Heartbeat,
) -> Option<&'a FailedAgentUpdate> {
    let failed = heartbeat.status.failed_agent_update.as_ref()?;
    (failed.agent == desired.agent(&heartbeat.status.node).digest).then_some(failed)
}

/// The generation (sequence number) for the node's next manifest: one above the highest known.
pub(crate) fn next_generation(node_state: &NodeState<'_>) -> u64 {
    let published = node_state.published().map(|p| p.generation);
    let heartbeat = node_state.heartbeat.map(|heartbeat| heartbeat.status.generation);
    published.max(heartbeat).unwrap_or_default() + 1
}

/// Whether this run has stopped retrying to publish the node's next manifest.
pub(crate) fn has_publish_failed(draft: &Draft<'_>, name: &NodeName, node_state: &NodeState<'_>) -> bool {
    let id = || StepId::Publish { node: name.clone(), generation: next_generation(node_state) };
    !draft.observed.failures.is_empty() && draft.has_failed_permanently(&id())
}

/// Whether a published manifest enables the component on the node, or the agent already runs it.
pub(crate) fn is_enabled(node_state: &NodeState<'_>, name: &ComponentName) -> bool {
    node_state.observed.is_some_and(|observed| observed.enabled.contains(name))
        || component_status(node_state.heartbeat, name).is_some()
}

/// The components that were enabled on a node that is now unreachable. Returns `None` if there were none.
pub(crate) fn last_enabled_components<'a>(
    draft: &Draft<'a>,
    node_state: &NodeState<'a>,
) -> Option<Vec<&'a ComponentName>> {
    let observed = node_state.observed.filter(|observed| observed.published.is_some())?;
    let machine = draft.observed.machine(&node_state.node.machine);
    // Ignore a heartbeat from the node's previous machine.
    let is_current =
        |heartbeat: &&Heartbeat| machine.is_none_or(|machine| heartbeat.at >= machine.created_at);
    let last = observed.heartbeat.as_ref().filter(is_current);
    let was_reported = |name: &ComponentName| component_status(last, name).is_some();
    let components = draft.desired.components(node_state.node.kind()).iter();
    let enabled: Vec<_> =
        components.filter(|name| observed.enabled.contains(*name) || was_reported(name)).collect();
    (!enabled.is_empty()).then_some(enabled)
}

/// When a component's ready timeout starts. It restarts each time the component reaches a further phase.
pub(crate) fn waiting_since(node_state: &NodeState<'_>, name: &ComponentName, now: Timestamp) -> Timestamp {
    let since =
        node_state.observed.and_then(|observed| observed.furthest_phase.get(name)).map(|(_, since)| *since);
    since.or(node_state.published_at()).unwrap_or(now)
}

/// How long the node may take to become healthy after a change, including the drain timeout if it is being
/// drained.
pub(crate) fn ready_timeout_seconds(desired: &Desired, heartbeat: &Heartbeat) -> u32 {
    let limits = &desired.limits;
    let availability = heartbeat.status.availability.as_ref();
    let drains = availability.is_some_and(|availability| availability.desired == Availability::Drained);
    let seconds = limits.ready_seconds.saturating_add(desired.os_update_seconds);
    if drains { seconds.saturating_add(limits.drain_seconds) } else { seconds }
}

/// Returns `None` if the check passed after `after`. Otherwise returns since when it is unmet, and why. The
/// wait for a stale result starts no earlier than `listening`, because a wrong node clock can make a recent
/// result look old.
pub(crate) fn unmet_check(
    heartbeat: &Heartbeat,
    result: Option<&CheckResult>,
    after: Timestamp,
    listening: Timestamp,
) -> Option<(Timestamp, String)> {
    let Some(result) = result else { return Some((after, "the check has not run yet".to_owned())) };
    if result.verdict != Verdict::Ok {
        let since = heartbeat.to_local_time(result.since).max(after);
        return Some((since, format!("the check is {}: {}", result.verdict, result.output)));
    }
    let stale = heartbeat.to_local_time(result.at) < after;
    stale.then(|| {
        (after.max(listening), "the check passed before the last change, but has not run since".to_owned())
    })
}

/// Whether the node's agent still uses an expired certificate for which a replacement was issued.
pub(crate) fn needs_expired_certificate_replaced(
    desired: &Desired,
    node: &NodeName,
    heartbeat: Option<&Heartbeat>,
) -> bool {
    let was_reissued = desired.keys.nodes.get(node).is_some_and(|known| known.replaces_expired);
    was_reissued
        && !heartbeat.is_some_and(|heartbeat| has_desired_credentials(desired, node, &heartbeat.status))
}

/// Whether the node's certificate has expired and can be renewed, but has not been yet.
pub(crate) fn has_expired_certificate(draft: &Draft<'_>, node: &NodeName) -> bool {
    let known = draft.desired.keys.nodes.get(node);
    known.is_some_and(|known| known.renewable && known.expires <= draft.now)
}

/// Whether the node's agent has the desired certificates and trust roots.
pub(crate) fn has_desired_credentials(desired: &Desired, node: &NodeName, status: &NodeStatus) -> bool {
    let credentials = desired.keys.credentials(node);
    credentials.is_none_or(|credentials| status.credentials.as_ref() == Some(&credentials.digest))
}

/// The blobs stored on any reachable master.
pub(crate) fn stored_blobs<'a>(node_states: &NodeStates<'a>) -> BTreeSet<&'a Digest> {
    masters(node_states).flat_map(|(_, state)| blobs_of(state)).collect()
}

/// The blobs that the node reports, plus those uploaded since its report.
pub(crate) fn blobs_of<'a>(node_state: &NodeState<'a>) -> impl Iterator<Item = &'a Digest> + use<'a> {
    let uploaded =
        node_state.heartbeat.and(node_state.observed).into_iter().flat_map(|observed| &observed.uploaded);
    node_state.heartbeat.into_iter().flat_map(|heartbeat| &heartbeat.status.blobs).chain(uploaded)
}
