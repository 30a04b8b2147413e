//! Starts components in dependency order, and waits for them to become healthy.
//!
//! A component starts once its dependencies are healthy: on the same node if they run there, else on the
//! nodes that run them. A quorum store also needs a majority. A later failure stops no dependent.

use castrum_model::names::{ComponentName, Timestamp};
use castrum_model::status::Phase;

use crate::cluster::members::membership_wait_reason;
use crate::cluster::nodes::{self, ReachableNode};
use crate::cluster::readiness::{ClusterReadiness, dependency_wait_reason};
use crate::draft::{Draft, Wait};
use crate::plan::{FailureArea, FailureReason, Subject, WaitReason};
use crate::safety::crash_loop;
use crate::safety::progress::ProgressAnalysis;

/// The components to enable on a node, in boot order. Records a wait for each of the others.
pub(super) fn enabled_components<'a>(
    draft: &mut Draft<'a>,
    readiness: &ClusterReadiness<'_>,
    progress: &ProgressAnalysis<'_>,
    live: &ReachableNode<'_>,
) -> Vec<&'a ComponentName> {
    let desired = draft.desired;
    let mut enabled = Vec::new();
    for name in desired.components(live.node_state.node.kind()) {
        if nodes::is_enabled(live.node_state, name) {
            enabled.push(name);
            continue;
        }
        let dependency = dependency_wait_reason(draft, readiness, live, name);
        let Some(waits_for) = dependency.or_else(|| membership_wait_reason(desired, live, name)) else {
            enabled.push(name);
            continue;
        };

        let phase_changes = desired.renderer.requires(name).iter().map(|required| readiness.since(required));
        let since = phase_changes.fold(live.heartbeat.status.started_at, Ord::max);
        let subject = Subject::Component { component: name.clone(), node: live.name.clone() };
        let wait = Wait::new(subject, waits_for, describe_dependencies(draft, live, name), since);
        draft.wait_or_stall(wait, !progress.is_component_stalled(name, live.name));
    }
    enabled
}

/// Describes the state of the component's dependencies on this node, or else the node's generation.
fn describe_dependencies(draft: &Draft<'_>, live: &ReachableNode<'_>, component: &ComponentName) -> String {
    let renderer = &draft.desired.renderer;
    let describe = |name| Some(nodes::describe(renderer, name, live.heartbeat.status.components.get(name)?));
    let descriptions: Vec<_> = renderer.requires(component).iter().filter_map(describe).collect();
    if descriptions.is_empty() { describe_generation(live) } else { descriptions.join("; ") }
}

pub(super) fn describe_generation(live: &ReachableNode<'_>) -> String {
    format!("{} is at generation {}", live.name, live.heartbeat.status.generation)
}

/// Waits for a node's manifest and components. Fails on a timeout, crash loop or failed node agent update.
pub(super) fn await_health(
    draft: &mut Draft<'_>,
    live: &ReachableNode<'_>,
    enabled: &[&ComponentName],
    rolled_back: bool,
) {
    if let Some(failed_update) = nodes::failed_agent_update(draft.desired, live.heartbeat) {
        let reason = FailureReason::AgentRolledBack {
            node: live.name.clone(),
            agent: failed_update.agent.clone(),
            message: failed_update.reason.clone(),
        };
        let subject = Subject::AgentUpdate { node: live.name.clone() };
        let wait = Wait::new(subject, WaitReason::WorkingAgent, reason.to_string(), live.heartbeat.at);
        draft.fail(wait, reason, FailureArea::Platform);
    }
    let already_failed = !rolled_back && await_manifest(draft, live);
    await_agent_problem(draft, live, already_failed);
    for &name in enabled {
        let status = live.heartbeat.status.components.get(name);
        if status.is_some_and(|status| status.phase == Phase::Healthy) {
            continue;
        }
        let last_seen = match status {
            Some(status) => nodes::describe(&draft.desired.renderer, name, status),
            None => format!("the agent has not started {name} yet"),
        };

        let mut since = nodes::waiting_since(live.node_state, name, draft.now);
        // The time spent waiting for dependencies does not count. A server may take far longer to install.
        if !nodes::is_enabled(live.node_state, name) && draft.publishes_to(live.name) {
            since = draft.now;
        }
        if live.node_state.observed.is_some_and(|observed| observed.initial_failures.contains(name)) {
            since = since.max(last_possible_repair(draft, live));
        }
        let subject = Subject::Component { component: name.clone(), node: live.name.clone() };
        let wait =
            Wait::new(subject, WaitReason::Checks { component: name.clone() }, last_seen.clone(), since);
        let crashing = crash_loop::crashing_since(draft, live.node_state, name);
        if crashing.is_some_and(|since| draft.overdue(since, crash_loop::GRACE_SECONDS))
            || draft.overdue(since, nodes::ready_timeout_seconds(draft.desired, live.heartbeat))
        {
            let reason =
                FailureReason::Unhealthy { component: name.clone(), node: live.name.clone(), last_seen };
            draft.fail(wait, reason, FailureArea::Platform);
        } else {
            draft.wait(wait);
        }
    }
}

/// When this run last changed the node or a master. A failure that the run found gets the ready timeout from then on.
fn last_possible_repair(draft: &Draft<'_>, live: &ReachableNode<'_>) -> Timestamp {
    let nodes = draft.masters().map(|(name, _)| name).chain([live.name]);
    nodes.filter_map(|name| draft.observed.nodes.get(name)?.republished_at).max().unwrap_or_default()
}

/// Waits for the node to apply its published manifest, since its status describes an older one until then.
/// Returns whether the wait timed out and was recorded as a failure.
fn await_manifest(draft: &mut Draft<'_>, live: &ReachableNode<'_>) -> bool {
    let Some(published) = live.node_state.pending_manifest() else { return false };
    let status = &live.heartbeat.status;
    let since = live.node_state.published_at().unwrap_or(draft.now);
    let node = live.name.clone();
    let generation = published.generation;
    let last_seen = format!("the node is at generation {}", status.generation);
    let subject = Subject::Agent { node: node.clone() };
    let wait = Wait::new(subject, WaitReason::Manifest { generation }, last_seen, since);
    let reason = FailureReason::ManifestTimeout { node, generation, message: status.problem.clone() };
    draft.wait_or_time_out(wait, reason)
}

/// Waits up to the ready timeout for the agent to recover from a problem that it reports. `already_failed`
/// avoids a second failure for the same node.
fn await_agent_problem(draft: &mut Draft<'_>, live: &ReachableNode<'_>, already_failed: bool) {
    let Some(problem) = &live.heartbeat.status.problem else { return };
    let since =
        live.node_state.observed.and_then(|observed| observed.problem_since).unwrap_or(live.heartbeat.at);
    let subject = Subject::Agent { node: live.name.clone() };
    let wait = Wait::new(subject, WaitReason::AgentProblem, problem.clone(), since);
    let overdue = draft.overdue(since, draft.desired.limits.ready_seconds);
    if overdue && !already_failed {
        let reason = FailureReason::AgentProblem { node: live.name.clone(), message: problem.clone() };
        draft.add_failure(wait.subject.clone(), reason, since, FailureArea::Platform);
    }
    draft.wait_or_stall(wait, !(overdue || already_failed));
}
