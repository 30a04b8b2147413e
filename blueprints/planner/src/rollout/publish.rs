//! Publishes a node's next manifest, or records what the change waits for.
//!
//! A master that becomes unreachable during its turn would apply its change whenever it returns, even if other masters are down
//! by then. So its pending manifest is revoked, and it gets the change again in a later turn.

use std::sync::Arc;

use castrum_model::manifest::{ComponentManifest, Manifest, MemberOperation};
use castrum_model::names::{ComponentName, Role};
use castrum_model::status::{NodeStatus, RolledBack};

use super::manifests::RenderedNode;
use super::schedule::masters::with_irreversible_components;
use super::schedule::{Schedule, ScheduleHold};
use super::{availability, keys};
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
    turns: &Schedule<'_>,
    readiness: &ClusterReadiness<'_>,
) {
    let refused = turns.refused.get(live.name);
    let nothing_yet = nodes::latest_content(live.node_state).is_none() && content.components.is_empty();
    if let Some(rollback) = update.failed {
        return report_rollback(draft, live, rollback);
    }
    if let Some(batch_rollback) = turns.batch_rollbacks.get(live.name) {
        if let Some(refusal) = refused {
            return await_turn(draft, live, refusal, update);
        }
        let manifest = Manifest { batch_rollback: batch_rollback.to.clone(), ..content.manifest.clone() };
        let reason = StepReason::BatchRollback { cause: batch_rollback.cause.clone() };
        return add_publish_step(draft, live, manifest.with_digest(), reason);
    }
    let reported = &live.heartbeat.status.components;
    let restore_due =
        content.components.iter().any(|r| restore::is_due(&r.manifest, reported.get(&r.manifest.name)));
    let closed = |name: &&ComponentName| match draft.desired.state.bootstrap_nodes().get(*name) {
        // Without a bootstrap node, the manifest keeps the node in its current membership, so another restore
        // can go first.
        None if restore_due => false,
        bootstrap_node => readiness.restores.is_closed_to(name, bootstrap_node == Some(live.name)),
    };
    // The restore pass records the wait for the bootstrap node.
    if update.published || nothing_yet || update.differing.iter().any(closed) {
        return;
    }
    if update.agent == AgentChange::NotUploaded {
        return await_upload(draft, live, WaitReason::AgentBinary, readiness);
    }
    // Do not publish a bundle that cannot be downloaded: the node would use up a turn and stay unhealthy.
    let bundle = |name: &ComponentName| draft.desired.renderer.bundle(name);
    let is_missing =
        |name: &&&ComponentName| bundle(name).is_some_and(|b| !readiness.blobs.contains(&b.digest));
    if let Some(component) = update.differing.iter().find(is_missing) {
        return await_upload(draft, live, WaitReason::Bundle { component: (**component).clone() }, readiness);
    }
    let restores = restore_due || restore::rejoins(draft.desired, &update.differing);
    let expired = keys::interrupts_nothing(draft.desired, live, &update.differing);
    if let Some(refusal) = refused.filter(|_| !restores && !expired) {
        return match non_disruptive_update(live, &content.manifest) {
            Some((manifest, reason)) => add_publish_step(draft, live, manifest, reason),
            None => await_turn(draft, live, refusal, update),
        };
    }
    let mut manifest =
        with_irreversible_components(draft.observed, draft.desired, live.name, &content.manifest);
    if let Some(policy) = manifest.bake.as_mut().filter(|_| live.node_state.node.role != Role::Master) {
        // A manifest that changes no component keeps the node in its current batch.
        let own = live.heartbeat.status.rollback_target.as_ref().map(|way| &way.batch);
        policy.batch = if update.differing.is_empty() { own } else { turns.batch.as_ref() }.cloned();
    }
    let reason = if restores { StepReason::Restore } else { reason(draft, live, &manifest, update) };
    add_publish_step(draft, live, manifest, reason);
}

/// Why a manifest is published to the node.
fn reason(
    draft: &Draft<'_>,
    live: &ReachableNode<'_>,
    manifest: &Manifest,
    update: &NodeUpdate<'_>,
) -> StepReason {
    let status = &live.heartbeat.status;
    let available = availability::availability_change(status, manifest);
    let other_keys = !nodes::has_desired_credentials(draft.desired, live.name, status);
    let starts_components =
        manifest.components.iter().any(|component| !status.components.contains_key(&component.name));
    match (update.agent != AgentChange::None, update.differing.is_empty(), available) {
        (false, true, None) if let Some(operation) = manifest.member_operations.values().next() => {
            operation_reason(operation)
        }
        (true, true, _) => StepReason::AgentChanged,
        (true, false, _) => StepReason::AgentAndComponentsChanged,
        (false, false, _) if other_keys => StepReason::KeysChangedWithRestart,
        (false, true, _) if other_keys => StepReason::KeysChanged,
        (false, false, _) => StepReason::ComponentsChanged,
        (false, true, Some(want)) => StepReason::Availability { want },
        (false, true, None) if starts_components => StepReason::ComponentsStarted,
        (false, true, None) => StepReason::NoRestart,
    }
}

fn add_publish_step(draft: &mut Draft<'_>, live: &ReachableNode<'_>, manifest: Manifest, reason: StepReason) {
    let generation = nodes::next_generation(live.node_state);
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
    let wait = Wait {
        subject: Subject::Change { node: live.name.clone() },
        waits_for,
        last_seen: format!("{} is at generation {}", live.name, live.heartbeat.status.generation),
        since: draft.observed.taken_at,
        node: Some(live.name.clone()),
    };
    draft.wait_or_stall(wait, !readiness.uploads_stalled);
}

/// Records the failure of a node that rolled back its change. The same change is not retried automatically.
fn report_rollback(draft: &mut Draft<'_>, live: &ReachableNode<'_>, rollback: &RolledBack) {
    let at_fault = rollback.at_fault().map(|(name, _)| name.clone()).collect();
    let wait = Wait {
        subject: Subject::Change { node: live.name.clone() },
        waits_for: WaitReason::DifferentChange { components: at_fault, generation: rollback.generation },
        last_seen: rollback.reason.to_string(),
        since: live.heartbeat.to_local_time(rollback.at),
        node: Some(live.name.clone()),
    };
    let components = rollback.components.keys().cloned().collect();
    draft.fail(
        wait,
        FailureReason::RolledBack { components, message: rollback.reason.to_string() },
        FailureArea::Health,
    );
}

fn await_turn(
    draft: &mut Draft<'_>,
    live: &ReachableNode<'_>,
    refusal: &ScheduleHold,
    update: &NodeUpdate<'_>,
) {
    if let Some(at) = refusal.wake {
        draft.wake(at);
    }
    if !refusal.can_progress && refusal.waits_for.condition() == Condition::Turn {
        let differing = update.differing.iter().map(|name| (*name).clone()).collect();
        draft.defer(DeferredChange { node: live.name.clone(), differing });
    }
    let at = || format!("{} is at generation {}", live.name, live.heartbeat.status.generation);
    let wait = Wait {
        subject: Subject::Change { node: live.name.clone() },
        waits_for: refusal.waits_for.clone(),
        last_seen: refusal.last_seen.clone().unwrap_or_else(at),
        since: refusal.failing_since.unwrap_or(draft.observed.taken_at),
        node: Some(live.name.clone()),
    };
    if let (Some(since), false) = (refusal.failing_since, refusal.can_progress) {
        if let WaitReason::FailedCanary { node, .. } = &refusal.waits_for {
            // Many nodes wait for the same canary, so report it only once.
            let reason = FailureReason::UnreachableAfterChange;
            draft.add_failure_once(
                Subject::Change { node: node.clone() },
                reason,
                since,
                FailureArea::Health,
            );
        } else {
            let reason = FailureReason::Blocked {
                waits_for: wait.waits_for.clone(),
                last_seen: wait.last_seen.clone(),
            };
            draft.add_failure(wait.subject.clone(), reason, since, FailureArea::Health);
        }
    }
    draft.wait_or_stall(wait, refusal.can_progress);
}

/// The reason for publishing a manifest that contains `operation`.
fn operation_reason(operation: &MemberOperation) -> StepReason {
    StepReason::MemberOperation { change: operation.kind, node: operation.node.clone() }
}

/// A master's current manifest plus the additions that must not wait for its turn, because the turn may
/// depend on them: member operations, and newly enabled components whose dependencies are unchanged. Also
/// withdraws an unfinished operation that was reassigned.
fn non_disruptive_update(live: &ReachableNode<'_>, target: &Manifest) -> Option<(Manifest, StepReason)> {
    let current = live.node_state.observed?.manifest.as_ref().filter(|current| !current.is_placeholder())?;
    let done = |(name, operation): (&ComponentName, &MemberOperation)| {
        let status = live.heartbeat.status.components.get(name);
        status.is_some_and(|status| status.last_member_operation == Some(operation.serial))
    };
    let added = independent_new_components(current, target);
    let reason = match target.member_operations.values().next() {
        Some(operation) if current.member_operations != target.member_operations => {
            operation_reason(operation)
        }
        None if !current.member_operations.iter().all(done) => StepReason::MemberOperationReassigned,
        _ if added.is_empty() => return None,
        _ => StepReason::ComponentsStarted,
    };
    let mut manifest =
        Manifest { member_operations: target.member_operations.clone(), ..(**current).clone() };
    manifest.components.extend(added);
    manifest.components.sort_by_key(|component| component.wave);
    Some((manifest.with_digest(), reason))
}

/// The components that are new on the node and depend on nothing that is about to change.
fn independent_new_components(current: &Manifest, target: &Manifest) -> Vec<Arc<ComponentManifest>> {
    if (&current.agent, &current.credentials) != (&target.agent, &target.credentials) {
        return Vec::new();
    }
    let find_current =
        |name: &ComponentName| current.components.iter().find(|component| component.name == *name);
    let stays = |other: &&Arc<ComponentManifest>| {
        find_current(&other.name).is_none_or(|find_current| find_current.digest == other.digest)
    };
    let has_unchanged_dependencies = |component: &&Arc<ComponentManifest>| {
        let below = target.with_dependencies(&component.name);
        target.components.iter().filter(|other| below.contains(&other.name)).all(|other| stays(&other))
    };
    let new = target.components.iter().filter(|component| find_current(&component.name).is_none());
    new.filter(has_unchanged_dependencies).cloned().collect()
}

/// Whether a failed, unreachable master has an unapplied manifest that would interrupt a clustered component.
pub(super) fn has_stale_disruptive_manifest(desired: &Desired, node_state: &NodeState<'_>) -> bool {
    let unreachable =
        node_state.node.role == Role::Master && node_state.failed && node_state.heartbeat.is_none();
    let observation = node_state.observed.filter(|_| unreachable && desired.state.restores().is_empty());
    let Some((observation, last, awaited)) = observation.and_then(|observation| {
        Some((observation, observation.heartbeat.as_ref()?, observation.pending_manifest()?))
    }) else {
        return false;
    };
    let status = &last.status;
    let rolled_back =
        status.rolled_back.as_ref().is_some_and(|rollback| rollback.generation >= awaited.generation);
    if rolled_back {
        return false;
    }
    let renderer = &desired.renderer;
    let mut stores =
        renderer.names().filter(|name| renderer.is_quorum(name) || renderer.has_member_list(name));
    stores.any(|name| is_interrupted(desired, status, observation.manifest.as_deref(), name))
}

/// Whether the manifest interrupts a running component. An unknown manifest is assumed to.
fn is_interrupted(
    desired: &Desired,
    status: &NodeStatus,
    manifest: Option<&Manifest>,
    name: &ComponentName,
) -> bool {
    let Some(runs) = status.components.get(name) else { return false };
    let target = |manifest: &Manifest| {
        let target = manifest.components.iter().find(|component| component.name == *name);
        target.is_none_or(|target| target.digest != runs.applied)
    };
    let requires = desired.renderer.requires(name);
    manifest.is_none_or(target)
        || requires.iter().any(|required| is_interrupted(desired, status, manifest, required))
}

/// Revokes a master's unapplied manifest. `next` can be any valid manifest for the node.
pub(super) fn revoke_manifest(draft: &mut Draft<'_>, node_state: &NodeState<'_>, next: &Manifest) {
    let published = node_state.observed.and_then(|observation| observation.published.as_ref());
    let generation = published.map_or(0, |published| published.generation) + 1;
    let manifest = Manifest { generation, ..next.clone().into_placeholder() };
    let content = manifest.content.clone();
    let reason = StepReason::ManifestRevoked;
    let action = Action::Publish { manifest: Arc::new(manifest), content };
    draft.step(action, reason);
}
