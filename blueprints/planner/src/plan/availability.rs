//! Availability: waiting until a node is as somebody wants it, and plans that are about nothing else.

use castrum_model::availability::{Availability, AvailabilityStatus, PinnedAvailability};
use castrum_model::manifest::{Blob, Manifest};
use castrum_model::names::{NodeName, Timestamp};
use castrum_model::status::NodeStatus;

use super::components::Held;
use super::draft::{Draft, Wait};
use super::{Action, Area, Gate, Plan, Step};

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
    let pinned = draft.desired.availability.get(held.name);
    let wait = wait(held, said, since(draft, held, pinned));
    let patience = pinned.and_then(|pinned| pinned.patience_seconds);
    if !draft.overdue(wait.since, patience.unwrap_or(draft.desired.limits.drain_seconds)) {
        return draft.wait(wait);
    }
    if pinned.is_some_and(|pinned| pinned.force) {
        return;
    }
    let reason = format!("{} is not {} yet: {}", held.name, said.want, wait.last_seen);
    draft.debt(wait.subject.clone(), reason, wait.since, Area::Platform);
    draft.blocked_by_debt(wait);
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
    let waits_for = match left {
        Some(0) | None => format!("a master to make it {}", said.want),
        Some(1) => format!("1 task to end on {}", held.name),
        Some(count) => format!("{count} tasks to end on {}", held.name),
    };
    let last_seen = match (&said.note, left) {
        (Some(note), _) => note.clone(),
        (None, Some(count)) => format!("{count} run there"),
        (None, None) => "no master has said so".to_owned(),
    };
    Wait {
        subject: format!("workload on {}", held.name),
        waits_for,
        gate: Gate::Availability { workload: left },
        last_seen,
        since,
        node: Some(held.name.clone()),
    }
}

fn published_at(held: &Held<'_>) -> Timestamp {
    held.published_at().unwrap_or(held.heard.at)
}

/// What of a plan is about the availability of one node: its manifest, the agent that it names in the depot, and what it waits for.
pub(super) fn only(plan: Plan, (node, agent): (&NodeName, &Blob)) -> Plan {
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
    let publish = format!("publish {node}@");
    let Plan { mut steps, mut blocked, mut debt, withheld: _, wake_at } = plan;
    steps.retain_mut(is_its);
    blocked.retain(|blocked| blocked.node.as_ref() == Some(node) && about(&blocked.gate));
    let subjects = [node.to_string(), format!("node {node}"), format!("workload on {node}")];
    debt.retain(|debt| subjects.contains(&debt.subject) || debt.subject.starts_with(&publish));
    Plan { steps, blocked, debt, withheld: Vec::new(), wake_at }
}
