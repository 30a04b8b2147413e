//! Tells the failures that a rollout found from those that it may have caused. Only the latter stop it.
//!
//! A failure is known if the node reported it when the run began. A manifest that changes the node lists its known
//! failures, so the node does not roll back for them, and a later run can still tell that they preceded the change.
//! A failure of a replicated component, such as etcd, is never known in this sense, because quorum depends on it.

use std::collections::BTreeSet;

use castrum_model::manifest::Manifest;
use castrum_model::names::ComponentName;
use castrum_model::status::{ComponentStatus, FailureOnset, Phase};

use super::nodes::{NodeState, component_status};
use crate::desired::Desired;

/// Whether the node is reachable, and each component that it reports is healthy or has a known failure.
pub(crate) fn has_no_new_failure(desired: &Desired, node_state: &NodeState<'_>) -> bool {
    let is_acceptable = |(name, status): (&ComponentName, &ComponentStatus)| match status.failure_onset {
        None => status.phase == Phase::Healthy,
        Some(FailureOnset::BeforeChange) => true,
        Some(FailureOnset::AfterChange) => failed_initially(desired, node_state, name),
    };
    node_state.heartbeat.is_some_and(|heartbeat| heartbeat.status.components.iter().all(is_acceptable))
}

/// Whether the component is failing, and already was before the node's last change.
pub(crate) fn failed_before_change(node_state: &NodeState<'_>, name: &ComponentName) -> bool {
    let status = component_status(node_state.heartbeat, name);
    status.is_some_and(|status| status.failure_onset == Some(FailureOnset::BeforeChange))
}

/// Whether any component of the node has a failure with this onset.
pub(crate) fn has_failure(node_state: &NodeState<'_>, onset: FailureOnset) -> bool {
    let mut statuses = node_state.heartbeat.iter().flat_map(|heartbeat| heartbeat.status.components.values());
    statuses.any(|status| status.failure_onset == Some(onset))
}

/// The known failures to list in the node's `next` manifest.
pub(crate) fn for_manifest(
    desired: &Desired,
    node_state: &NodeState<'_>,
    next: &Manifest,
) -> BTreeSet<ComponentName> {
    let Some(heartbeat) = node_state.heartbeat else { return BTreeSet::new() };
    let reported = &heartbeat.status.components;
    let is_changed = |name: &ComponentName| {
        next.component(name)
            .is_some_and(|component| *next.desired_digest(component) != reported[name].applied)
    };
    // A manifest without a change must not make a failure look older than the change that caused it.
    let changes_node =
        || heartbeat.status.agent.as_ref() != Some(&next.agent.digest) || reported.keys().any(is_changed);
    // A fault may come and go while its repair rolls out, so an unchanged component stays listed after it recovers.
    let has_recovered = |name: &ComponentName| reported[name].phase == Phase::Healthy && is_changed(name);

    let known = reported.keys().filter(|name| {
        failed_before_change(node_state, name)
            || (failed_initially(desired, node_state, name) && changes_node() && !has_recovered(name))
    });
    known.cloned().collect()
}

fn failed_initially(desired: &Desired, node_state: &NodeState<'_>, name: &ComponentName) -> bool {
    node_state.observed.is_some_and(|observed| observed.initial_failures.contains(name))
        && !desired.renderer.is_replicated(name)
}
