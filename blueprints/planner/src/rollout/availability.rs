//! Waits for nodes to be cordoned, drained or uncordoned, and narrows a plan to that work for one node.

use castrum_model::availability::{Availability, AvailabilityStatus, PinnedAvailability};
use castrum_model::manifest::{Blob, Manifest};
use castrum_model::names::{NodeName, Timestamp};
use castrum_model::status::NodeStatus;

use crate::cluster::nodes::ReachableNode;
use crate::draft::{Draft, Wait};
use crate::plan::{Action, Condition, FailureArea, FailureReason, Plan, Step, Subject, WaitReason};

/// The availability in `manifest`, if it differs from the node's current one.
pub(super) fn availability_change(status: &NodeStatus, manifest: &Manifest) -> Option<Availability> {
    let has = status.availability.as_ref().map_or(Availability::Active, |reported| reported.desired);
    (has != manifest.availability).then_some(manifest.availability)
}

/// Records a wait if the node has not reached the availability in its manifest.
pub(super) fn await_availability(draft: &mut Draft<'_>, live: &ReachableNode<'_>) {
    let Some(reported) = live.heartbeat.status.availability.as_ref().filter(|reported| !reported.reached)
    else {
        return;
    };
    if live.node_state.pending_manifest().is_some() {
        return;
    }
    let pinned = draft.desired.state.cordons().get(live.name);
    let wait = wait(live, reported, wait_start(draft, live, pinned));
    let timeout = pinned.and_then(|pinned| pinned.timeout_seconds);
    if !draft.overdue(wait.since, timeout.unwrap_or(draft.desired.limits.drain_seconds)) {
        return draft.wait(wait);
    }
    if pinned.is_some_and(|pinned| pinned.force) {
        return;
    }
    let reason = FailureReason::AvailabilityTimeout {
        node: live.name.clone(),
        want: reported.desired,
        last_seen: wait.last_seen.clone(),
    };
    draft.fail(wait, reason, FailureArea::Platform);
}

/// When the availability timeout starts. It restarts when the node gets a new manifest or its components
/// restart on a new machine.
fn wait_start(draft: &Draft<'_>, live: &ReachableNode<'_>, pinned: Option<&PinnedAvailability>) -> Timestamp {
    let requested_at = pinned.map_or_else(|| published_at(live), |pinned| pinned.since);
    let components = &live.heartbeat.status.components;
    let drainable = draft.desired.drainable_components(live.node_state.node.role);
    let phase_changes =
        drainable.filter_map(|name| Some(live.heartbeat.to_local_time(components.get(name)?.since)));
    let republished_at = live.node_state.observed.and_then(|observation| observation.republished_at);
    phase_changes.chain(republished_at).fold(requested_at, Timestamp::max)
}

fn wait(live: &ReachableNode<'_>, reported: &AvailabilityStatus, since: Timestamp) -> Wait {
    let left = reported.workload.filter(|_| reported.desired == Availability::Drained);
    let waits_for =
        WaitReason::Availability { node: live.name.clone(), want: reported.desired, workload: left };
    let last_seen = match (&reported.note, left) {
        (Some(note), _) => note.clone(),
        (None, Some(count)) => format!("{count} tasks still run there"),
        (None, None) => "no master has confirmed it yet".to_owned(),
    };
    Wait {
        subject: Subject::Workload { node: live.name.clone() },
        waits_for,
        last_seen,
        since,
        node: Some(live.name.clone()),
    }
}

fn published_at(live: &ReachableNode<'_>) -> Timestamp {
    live.published_at().unwrap_or(live.heartbeat.at)
}

/// Reduces a plan to the work for one node's availability: its manifest, the upload of the agent binary, and
/// its waits.
pub(crate) fn restrict_to_node(plan: Plan, node: &NodeName, agent: &Blob) -> Plan {
    let is_relevant = |step: &mut Step| match &mut step.action {
        Action::Publish { manifest, .. } => manifest.node == *node,
        Action::Upload { blobs, .. } => {
            blobs.retain(|blob| blob == agent);
            !blobs.is_empty()
        }
        _ => false,
    };
    let about = |condition: &Condition| {
        matches!(
            condition,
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
    };

    let Plan { mut steps, mut blocked, mut failures, deferred: _, wake_at } = plan;
    steps.retain_mut(is_relevant);
    blocked.retain(|blocked| blocked.node.as_ref() == Some(node) && about(&blocked.condition));
    failures.retain(|failures| matches!(&failures.subject, Subject::Node { node: subject_node } | Subject::Agent { node: subject_node } | Subject::Workload { node: subject_node } if subject_node == node));
    Plan { steps, blocked, failures, deferred: Vec::new(), wake_at }
}
