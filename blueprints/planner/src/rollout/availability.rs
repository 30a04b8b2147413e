//! Waits for nodes to be cordoned, drained or uncordoned, and narrows a plan to that work for one node.

use castrum_model::availability::{Availability, PinnedAvailability};
use castrum_model::manifest::{Blob, Manifest};
use castrum_model::names::{NodeName, Timestamp};
use castrum_model::status::NodeStatus;

use crate::cluster::nodes::ReachableNode;
use crate::draft::{Draft, Wait};
use crate::plan::{Action, Condition, FailureArea, FailureReason, Plan, Subject, WaitReason};

/// The cordon or drain state in `manifest`, if it differs from the one that the node last applied.
pub(super) fn availability_change(status: &NodeStatus, manifest: &Manifest) -> Option<Availability> {
    let current = status.availability.as_ref().map_or(Availability::Active, |reported| reported.desired);
    (current != manifest.availability).then_some(manifest.availability)
}

/// Waits for a cordon, drain or uncordon to finish. On timeout, fails, or just stops waiting if forced.
pub(super) fn await_availability(draft: &mut Draft<'_>, live: &ReachableNode<'_>) {
    let Some(reported) = &live.heartbeat.status.availability else { return };
    if reported.reached || live.node_state.pending_manifest().is_some() {
        return;
    }

    let pinned = draft.desired.state.cordons().get(live.name);
    let node = live.name;
    let want = reported.desired;
    let workload = if want == Availability::Drained { reported.workload } else { None };
    let last_seen = match (&reported.note, workload) {
        (Some(note), _) => note.clone(),
        (None, Some(count)) => format!("{count} workloads still run there"),
        (None, None) => "no master has confirmed it yet".to_owned(),
    };
    let waits_for = WaitReason::Availability { node: node.clone(), want, workload };
    let since = wait_start(draft, live, pinned);
    let wait = Wait::new(Subject::Workload { node: node.clone() }, waits_for, last_seen.clone(), since);

    let timeout = pinned.and_then(|pinned| pinned.timeout_seconds);
    if !draft.overdue(since, timeout.unwrap_or(draft.desired.limits.drain_seconds)) {
        return draft.wait(wait);
    }
    if pinned.is_some_and(|pinned| pinned.force) {
        return;
    }

    let reason = FailureReason::AvailabilityTimeout { node: node.clone(), want, last_seen };
    draft.fail(wait, reason, FailureArea::Platform);
}

/// When the timeout of a cordon or drain starts: at the request, or later if the node got a new manifest or a
/// drainable component changed its phase.
fn wait_start(draft: &Draft<'_>, live: &ReachableNode<'_>, pinned: Option<&PinnedAvailability>) -> Timestamp {
    let published_at = live.node_state.published_at().unwrap_or(live.heartbeat.at);
    let requested_at = pinned.map_or(published_at, |pinned| pinned.since);
    let components = &live.heartbeat.status.components;
    let drainable = draft.desired.drainable_components(live.node_state.node);
    let phase_changes =
        drainable.filter_map(|name| Some(live.heartbeat.to_local_time(components.get(name)?.since)));
    let republished_at = live.node_state.observed.and_then(|observation| observation.republished_at);
    phase_changes.chain(republished_at).fold(requested_at, Timestamp::max)
}

/// Reduces a plan to the work that cordons, drains or uncordons `node`: its manifest, the upload of the agent
/// binary, and its waits.
pub(crate) fn restrict_to_node(mut plan: Plan, node: &NodeName, agent: &Blob) -> Plan {
    plan.steps.retain_mut(|step| match &mut step.action {
        Action::Publish { manifest, .. } => manifest.node == *node,
        Action::Upload { blobs, .. } => {
            blobs.retain(|blob| blob == agent);
            !blobs.is_empty()
        }
        _ => false,
    });

    plan.blocked.retain(|blocked| blocked.node.as_ref() == Some(node));
    plan.blocked.retain(|blocked| {
        matches!(
            blocked.condition,
            Condition::Availability { .. }
                | Condition::Manifest { .. }
                | Condition::Agent { .. }
                | Condition::Machine
                | Condition::NodeProblem
                | Condition::AgentBinary
                | Condition::Turn
                | Condition::Retry { .. }
                | Condition::OperatorAction
        )
    });

    plan.failures.retain(|failure| {
        matches!(failure.subject, Subject::Node { .. } | Subject::Agent { .. } | Subject::Workload { .. })
            && failure.subject.node().as_ref() == Some(node)
    });
    Plan { deferred: Vec::new(), ..plan }
}
