//! Waits for nodes to be cordoned, drained or uncordoned, and narrows a plan to that work for one node.

use castrum_model::availability::{Availability, AvailabilityStatus, PinnedAvailability};
use castrum_model::manifest::{Blob, Manifest};
use castrum_model::names::{NodeName, Timestamp};
use castrum_model::status::NodeStatus;

use crate::cluster::nodes::Held;
use crate::draft::{Draft, Wait};
use crate::plan::{Action, Area, FailureReason, Gate, Plan, Step, Subject, WaitReason};

/// The availability that a manifest would give a node, if that is another than the node's own.
pub(super) fn changes(status: &NodeStatus, manifest: &Manifest) -> Option<Availability> {
    let has = status.availability.as_ref().map_or(Availability::Active, |said| said.want);
    (has != manifest.availability).then_some(manifest.availability)
}

/// Records that a node has yet to become as its manifest wants it.
pub(super) fn await_it(draft: &mut Draft<'_>, held: &Held<'_>) {
    let Some(said) = held.heard.status.availability.as_ref().filter(|said| !said.reached) else { return };
    if held.standing.awaited().is_some() {
        return;
    }
    let pinned = draft.desired.state.cordons().get(held.name);
    let wait = wait(held, said, since(draft, held, pinned));
    let patience = pinned.and_then(|pinned| pinned.patience_seconds);
    if !draft.overdue(wait.since, patience.unwrap_or(draft.desired.limits.drain_seconds)) {
        return draft.wait(wait);
    }
    if pinned.is_some_and(|pinned| pinned.force) {
        return;
    }
    let reason = FailureReason::AvailabilityTimeout {
        node: held.name.clone(),
        want: said.want,
        last_seen: wait.last_seen.clone(),
    };
    draft.fail(wait, reason, Area::Platform);
}

/// Since when it could become so. A node that was just told of it is not late, nor is a machine that was made anew for what was
/// wanted of the one before.
fn since(draft: &Draft<'_>, held: &Held<'_>, pinned: Option<&PinnedAvailability>) -> Timestamp {
    let wanted = pinned.map_or_else(|| published_at(held), |pinned| pinned.since);
    let components = &held.heard.status.components;
    let asked_of = draft.desired.availability_of(held.standing.node.role);
    let there = asked_of.filter_map(|name| Some(held.heard.by_our_clock(components.get(name)?.since)));
    let told = held.standing.seen.and_then(|seen| seen.told_at);
    there.chain(told).fold(wanted, Timestamp::max)
}

fn wait(held: &Held<'_>, said: &AvailabilityStatus, since: Timestamp) -> Wait {
    let left = said.workload.filter(|_| said.want == Availability::Drained);
    let waits_for = WaitReason::Availability { node: held.name.clone(), want: said.want, workload: left };
    let last_seen = match (&said.note, left) {
        (Some(note), _) => note.clone(),
        (None, Some(count)) => format!("{count} run there"),
        (None, None) => "no master has said so".to_owned(),
    };
    Wait {
        subject: Subject::Workload { node: held.name.clone() },
        waits_for,
        last_seen,
        since,
        node: Some(held.name.clone()),
    }
}

fn published_at(held: &Held<'_>) -> Timestamp {
    held.published_at().unwrap_or(held.heard.at)
}

/// What of a plan is about the availability of one node: its manifest, the agent that it names in the depot, and what it waits for.
pub(crate) fn only(plan: Plan, node: &NodeName, agent: &Blob) -> Plan {
    let is_its = |step: &mut Step| match &mut step.action {
        Action::Publish { manifest, .. } => manifest.node == *node,
        Action::Fill { blobs, .. } => {
            blobs.retain(|blob| blob == agent);
            !blobs.is_empty()
        }
        _ => false,
    };
    let about = |gate: &Gate| {
        matches!(
            gate,
            Gate::Availability { .. }
                | Gate::Manifest { .. }
                | Gate::Agent { .. }
                | Gate::Machine
                | Gate::Node
                | Gate::Program
                | Gate::Turn
                | Gate::NextTry { .. }
                | Gate::Somebody
        )
    };

    let Plan { mut steps, mut blocked, mut debt, withheld: _, wake_at } = plan;
    steps.retain_mut(is_its);
    blocked.retain(|blocked| blocked.node.as_ref() == Some(node) && about(&blocked.gate));
    debt.retain(|debt| matches!(&debt.subject, Subject::Node { node: of } | Subject::Agent { node: of } | Subject::Workload { node: of } if of == node));
    Plan { steps, blocked, debt, withheld: Vec::new(), wake_at }
}
