//! Publishes a node's next manifest, or records what the change waits for.
//!
//! A master that becomes unreachable during its update would apply its change whenever it returns, even if other masters are down
//! by then. So its pending manifest is revoked, and it gets the change again when the schedule allows.

use std::collections::BTreeMap;
use std::sync::Arc;

use castrum_model::manifest::{Blob, ComponentManifest, Manifest, MemberOperation};
use castrum_model::names::{ComponentName, Role};
use castrum_model::status::{NodeStatus, RolledBack};

use super::components::describe_generation;
use super::manifests::RenderedNode;
use super::schedule::masters::with_irreversible_components;
use super::schedule::{Schedule, ScheduleHold};
use super::{availability, repair};
use crate::cluster::known_failures;
use crate::cluster::nodes::{self, AgentChange, NodeState, NodeUpdate, ReachableNode};
use crate::cluster::readiness::ClusterReadiness;
use crate::desired::Desired;
use crate::draft::{Draft, Wait};
use crate::plan::{
    Action, Condition, DeferredChange, FailureArea, FailureReason, StepReason, Subject, WaitReason,
};
use crate::restore;

pub(super) fn publish(
    draft: &mut Draft<'_>,
    live: &ReachableNode<'_>,
    content: &RenderedNode,
    update: &NodeUpdate<'_>,
    schedule: &Schedule<'_>,
    readiness: &ClusterReadiness<'_>,
) {
    let hold = schedule.holds.get(live.name);
    if let Some(rollback) = update.failed {
        return report_rollback(draft, live, rollback);
    }

    if let Some(batch_rollback) = schedule.batch_rollbacks.get(live.name) {
        if let Some(hold) = hold {
            return await_turn(draft, live, hold, update);
        }
        let manifest = Manifest { batch_rollback: batch_rollback.to.clone(), ..content.manifest() };
        let reason = StepReason::BatchRollback { cause: batch_rollback.cause.clone() };
        return add_publish_step(draft, live.node_state, manifest.with_digest(), reason);
    }

    let has_nothing_to_start =
        nodes::latest_content(live.node_state).is_none() && content.components.is_empty();
    if update.published || has_nothing_to_start {
        return;
    }

    if update.agent == AgentChange::NotUploaded {
        return await_upload(draft, live, WaitReason::AgentBinary, readiness);
    }
    // Do not publish a bundle that cannot be downloaded: the node would stay unhealthy and block the rollout.
    let bundle =
        |name: &ComponentName| draft.desired.renderer.bundle(name, live.node_state.node.architecture);
    let is_missing =
        |name: &&&ComponentName| bundle(name).is_some_and(|b| !readiness.blobs.contains(&b.digest));
    if let Some(component) = update.differing.iter().find(is_missing) {
        return await_upload(draft, live, WaitReason::Bundle { component: (**component).clone() }, readiness);
    }

    let reported = &live.heartbeat.status.components;
    let mut restored = content.outline.components.iter().filter(|component| component.restore.is_some());
    let restore_due = restored.any(|component| restore::is_due(component, reported.get(&component.name)));
    let is_repair = schedule.repairs.contains(live.name);
    let must_await_turn = !restore_due && !is_repair;
    if must_await_turn && let Some(hold) = hold {
        return match non_disruptive_update(live, content) {
            Some((manifest, reason)) => add_publish_step(draft, live.node_state, manifest, reason),
            None => await_turn(draft, live, hold, update),
        };
    }

    let mut manifest =
        with_irreversible_components(draft.observed, draft.desired, live.name, content.manifest());
    if let Some(policy) = &mut manifest.bake {
        policy.is_repair = is_repair;
    }

    let is_agent = live.node_state.node.role != Role::Master;
    if is_agent && let Some(policy) = &mut manifest.bake {
        if repair::repairs_drain(draft, live, update, &content.outline) {
            policy.drain_timeout = 0;
        }
        // A manifest that changes no component keeps the node in its current batch.
        let current_batch = live.heartbeat.status.rollback_target.as_ref().map(|target| &target.batch);
        policy.batch =
            if update.differing.is_empty() { current_batch } else { schedule.batch.as_ref() }.cloned();
    }

    manifest.prefetch = upcoming_bundles(draft.desired, live, &manifest, readiness);
    let reason = if restore_due { StepReason::Restore } else { reason(draft, live, &manifest, update) };
    add_publish_step(draft, live.node_state, manifest, reason);
}

/// The uploaded bundles of the node's components that `manifest` does not start yet.
fn upcoming_bundles(
    desired: &Desired,
    live: &ReachableNode<'_>,
    manifest: &Manifest,
    readiness: &ClusterReadiness<'_>,
) -> BTreeMap<ComponentName, Blob> {
    let node = live.node_state.node;
    let mut bundles = BTreeMap::new();
    for name in desired.components(node.kind()) {
        if manifest.component(name).is_none()
            && let Some(bundle) = desired.renderer.bundle(name, node.architecture)
            && readiness.blobs.contains(&bundle.digest)
        {
            bundles.insert(name.clone(), bundle.clone());
        }
    }
    bundles
}

fn reason(
    draft: &Draft<'_>,
    live: &ReachableNode<'_>,
    manifest: &Manifest,
    update: &NodeUpdate<'_>,
) -> StepReason {
    let status = &live.heartbeat.status;
    let availability = availability::availability_change(status, manifest);
    let is_new = status.content.is_none();
    let keys_change = !is_new && !nodes::has_desired_credentials(draft.desired, live.name, status);
    let starts_components =
        || manifest.components.iter().any(|component| !status.components.contains_key(&component.name));

    let agent_changes = update.agent != AgentChange::None;
    let components_change = !update.differing.is_empty();

    match (availability, manifest.member_operations.values().next()) {
        _ if agent_changes && components_change => StepReason::AgentAndComponentsChanged,
        _ if agent_changes => StepReason::AgentChanged,
        _ if components_change && keys_change => StepReason::KeysChangedWithRestart,
        _ if components_change => StepReason::ComponentsChanged,
        (None, Some(operation)) => operation_reason(operation),
        _ if keys_change => StepReason::KeysChanged,
        (Some(want), _) => StepReason::Availability { want },
        _ if starts_components() => StepReason::ComponentsStarted,
        _ if update.changes_live_config => StepReason::LiveConfigChanged,
        _ => StepReason::NoRestart,
    }
}

fn add_publish_step(
    draft: &mut Draft<'_>,
    node_state: &NodeState<'_>,
    mut manifest: Manifest,
    reason: StepReason,
) {
    let known_failures = known_failures::for_manifest(draft.desired, node_state, &manifest);
    if let Some(policy) = &mut manifest.bake {
        policy.known_failures = known_failures;
    }

    let generation = nodes::next_generation(node_state);
    let content = manifest.content.clone();
    let manifest = Arc::new(Manifest { generation, ..manifest });
    draft.step(Action::Publish { manifest, content }, reason);
}

fn await_upload(
    draft: &mut Draft<'_>,
    live: &ReachableNode<'_>,
    waits_for: WaitReason,
    readiness: &ClusterReadiness<'_>,
) {
    let subject = Subject::Change { node: live.name.clone() };
    let wait = Wait::new(subject, waits_for, describe_generation(live), draft.observed.taken_at);
    draft.wait_or_stall(wait, !readiness.uploads_stalled);
}

/// Records the failure of a node that rolled back its change. The same change is not retried automatically.
fn report_rollback(draft: &mut Draft<'_>, live: &ReachableNode<'_>, rollback: &RolledBack) {
    let at_fault = rollback.at_fault().map(|(name, _)| name.clone()).collect();
    let waits_for = WaitReason::DifferentChange { components: at_fault, generation: rollback.generation };
    let message = rollback.reason.to_string();
    let since = live.heartbeat.to_local_time(rollback.at);
    let wait = Wait::new(Subject::Change { node: live.name.clone() }, waits_for, message.clone(), since);
    let components = rollback.components.keys().cloned().collect();
    draft.fail(wait, FailureReason::RolledBack { components, message }, FailureArea::Health);
}

fn await_turn(draft: &mut Draft<'_>, live: &ReachableNode<'_>, hold: &ScheduleHold, update: &NodeUpdate<'_>) {
    if let Some(at) = hold.wake {
        draft.wake(at);
    }
    if !hold.can_progress && hold.waits_for.condition() == Condition::Turn {
        let differing = update.differing.iter().map(|name| (*name).clone()).collect();
        draft.defer(DeferredChange { node: live.name.clone(), differing });
    }
    let last_seen = hold.last_seen.as_deref().map_or_else(|| describe_generation(live), str::to_owned);
    let since = hold.failing_since.unwrap_or(draft.observed.taken_at);
    let subject = Subject::Change { node: live.name.clone() };
    let wait = Wait::new(subject, hold.waits_for.clone(), last_seen.clone(), since);
    if hold.can_progress || hold.failing_since.is_none() {
        draft.wait_or_stall(wait, hold.can_progress);
    } else if let WaitReason::FailedCanary { node, .. } = &hold.waits_for {
        // Many nodes wait for the same canary, so report it only once.
        let canary = Subject::Change { node: node.clone() };
        draft.add_failure_once(canary, FailureReason::UnreachableAfterChange, since, FailureArea::Health);
        draft.stall(wait);
    } else {
        let reason = FailureReason::Blocked { waits_for: hold.waits_for.clone(), last_seen };
        draft.fail(wait, reason, FailureArea::Health);
    }
}

fn operation_reason(operation: &MemberOperation) -> StepReason {
    StepReason::MemberOperation { change: operation.kind, node: operation.node.clone() }
}

/// The manifest for a master that must wait for its turn: its current one, plus member operations, live config
/// and new components whose dependencies are unchanged. The masters ahead of it may need these to become healthy.
/// Also withdraws an unfinished operation that was reassigned. `None` if there is nothing to publish.
fn non_disruptive_update(live: &ReachableNode<'_>, content: &RenderedNode) -> Option<(Manifest, StepReason)> {
    let current = live.node_state.observed?.manifest.as_ref().filter(|current| !current.is_placeholder())?;
    let target = &content.manifest();
    let done = |(name, operation): (&ComponentName, &MemberOperation)| {
        let status = live.heartbeat.status.components.get(name);
        status.is_some_and(|status| status.last_member_operation == Some(operation.serial))
    };

    let added = independent_new_components(current, target);
    let mut manifest = (**current).clone().with_live_config_of(target);
    // Publishing a manifest that the node has rolled back would retry its change out of turn.
    let changes_live_config = manifest != **current && live.heartbeat.status.rolled_back.is_none();

    let reason = match target.member_operations.values().next() {
        Some(operation) if current.member_operations != target.member_operations => {
            operation_reason(operation)
        }
        None if !current.member_operations.iter().all(done) => StepReason::MemberOperationReassigned,
        _ if !added.is_empty() => StepReason::ComponentsStarted,
        _ if changes_live_config => StepReason::LiveConfigChanged,
        _ => return None,
    };

    manifest.member_operations.clone_from(&target.member_operations);
    manifest.components.extend(added);
    manifest.components.sort_by_key(|component| component.wave);
    Some((manifest.with_digest(), reason))
}

/// The node's new components whose dependencies are unchanged. Empty if the node agent or the keys change.
fn independent_new_components(current: &Manifest, target: &Manifest) -> Vec<Arc<ComponentManifest>> {
    if (&current.agent, &current.credentials) != (&target.agent, &target.credentials) {
        return Vec::new();
    }
    let find_current =
        |name: &ComponentName| current.components.iter().find(|component| component.name == *name);
    let has_unchanged_dependencies = |component: &&Arc<ComponentManifest>| {
        let names = target.with_dependencies(&component.name);
        let mut dependencies = target.components.iter().filter(|other| names.contains(&other.name));
        dependencies.all(|next| find_current(&next.name).is_none_or(|running| running.digest == next.digest))
    };
    let new = target.components.iter().filter(|component| find_current(&component.name).is_none());
    // Host settings affect the running components, so they wait for the node's turn.
    let new = new.filter(|component| component.name.as_str() != castrum_config::host::COMPONENT);
    new.filter(has_unchanged_dependencies).cloned().collect()
}

/// Whether a failed, unreachable master has an unapplied manifest that would interrupt a clustered component.
pub(super) fn has_stale_disruptive_manifest(desired: &Desired, node_state: &NodeState<'_>) -> bool {
    let unreachable =
        node_state.node.role == Role::Master && node_state.failed && node_state.heartbeat.is_none();
    if !unreachable || !desired.state.restores().is_empty() {
        return false;
    }
    let Some(observation) = node_state.observed else { return false };
    let Some((last, pending)) = observation.heartbeat.as_ref().zip(observation.pending_manifest()) else {
        return false;
    };
    let status = &last.status;
    if status.rolled_back.as_ref().is_some_and(|rollback| rollback.generation >= pending.generation) {
        return false;
    }
    let renderer = &desired.renderer;
    let mut stores =
        renderer.names().filter(|name| renderer.is_quorum(name) || renderer.has_member_list(name));
    stores.any(|name| is_interrupted(desired, status, observation.manifest.as_deref(), name))
}

/// Whether the manifest changes the running component `name` or a dependency. An unknown one is assumed to.
fn is_interrupted(
    desired: &Desired,
    status: &NodeStatus,
    manifest: Option<&Manifest>,
    name: &ComponentName,
) -> bool {
    let Some(running) = status.components.get(name) else { return false };
    let changes =
        |manifest: &Manifest| manifest.component(name).is_none_or(|target| target.digest != running.applied);
    let requires = desired.renderer.requires(name);
    manifest.is_none_or(changes)
        || requires.iter().any(|required| is_interrupted(desired, status, manifest, required))
}

/// Revokes a master's unapplied manifest by publishing a placeholder, made from any valid manifest `next`.
pub(super) fn revoke_manifest(draft: &mut Draft<'_>, node_state: &NodeState<'_>, next: &Manifest) {
    add_publish_step(draft, node_state, next.clone().into_placeholder(), StepReason::ManifestRevoked);
}
