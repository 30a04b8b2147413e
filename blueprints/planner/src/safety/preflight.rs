//! Marks new nodes as failed when their preflight checks fail.
//!
//! A failed check between two nodes can be the fault of either. The node with the most failing peers is
//! marked first, and this repeats until no failure is left. The other nodes ignore failures that involve a
//! marked node.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{NodeName, Role, Timestamp};
use castrum_model::preflight::{PreflightFailure, PreflightReport};

use crate::cluster::nodes::{NodeState, NodeStates};
use crate::draft::{Draft, Wait};
use crate::plan::{FailureArea, FailureReason, Subject, WaitReason};

/// How many preflight attempts a node gets before it is marked as failed, so that transient problems are
/// tolerated.
const TRIES: u32 = 3;

/// How long to wait for a fresh preflight report before the previous one is used. A blocked node rechecks
/// every few seconds.
const FRESH_REPORT_SECONDS: u32 = 20;

/// Marks the nodes that failed preflight as failed, and records waits for those that are still retrying.
pub(crate) fn evaluate(draft: &mut Draft<'_>, node_states: &NodeStates<'_>) {
    let blocked: BTreeMap<&NodeName, &PreflightReport> = node_states
        .iter()
        .filter_map(|(name, node_state)| Some((*name, blocking_report(draft, node_state)?)))
        .collect();
    let mut conclusive = blocked.clone();
    conclusive.retain(|name, report| is_conclusive(draft, &node_states[*name], report));

    for (name, report) in &conclusive {
        if let Some(failure) = report.errors().find(|failure| failure.peer.is_none()) {
            fail_node(draft, node_states, name, reason(report, failure));
        }
    }

    // Blame no node until every report is final, or the first to report would seem the most at fault.
    let still_checking =
        blocked.keys().any(|name| !conclusive.contains_key(name) && !draft.is_node_failed(name));
    while !still_checking && let Some((name, failure)) = likeliest_culprit(draft, node_states, &blocked) {
        let is_unexcused = |failure: &&PreflightFailure| {
            failure.peer.as_ref().is_none_or(|peer| !draft.is_node_failed(peer))
        };
        let own_reason =
            blocked.get(name).and_then(|report| Some(reason(report, report.errors().find(is_unexcused)?)));
        let reason = own_reason
            .unwrap_or_else(|| FailureReason::Preflight { failure: Box::new(failure.clone()), others: 0 });
        fail_node(draft, node_states, name, reason);
    }

    for (name, report) in blocked {
        let excused = excused_peers(draft, &node_states[name]);
        let Some(failure) = report.errors_excluding(&excused).next() else { continue };
        let subject = Subject::Preflight { node: name.clone() };
        let last_seen = reason(report, failure).to_string();
        draft.wait(Wait::new(subject, WaitReason::Preflight, last_seen, reported_at(&node_states[name])));
    }
}

/// Whether the report is final: the node has tried often enough, and again since this run began, in case the
/// problem was fixed.
fn is_conclusive(draft: &mut Draft<'_>, node_state: &NodeState<'_>, report: &PreflightReport) -> bool {
    match draft.observed.listening_since {
        _ if report.attempt < TRIES => false,
        None => true,
        Some(begun) => reported_at(node_state) >= begun || draft.overdue(begun, FRESH_REPORT_SECONDS),
    }
}

/// The node's preflight report, if it is for the current requirements and blocks installation.
fn blocking_report<'a>(draft: &Draft<'_>, node_state: &NodeState<'a>) -> Option<&'a PreflightReport> {
    let required = draft.desired.preflight_of(node_state.node);
    let report = node_state.heartbeat?.status.preflight.as_ref()?;
    (report.blocks_install && report.requirements_digest == required.digest).then_some(report)
}

/// The peers whose failed checks the node may ignore: those marked as failed, or all once it is installing.
pub(crate) fn excused_peers(draft: &Draft<'_>, node_state: &NodeState<'_>) -> BTreeSet<NodeName> {
    let heartbeat = node_state.heartbeat.or_else(|| node_state.last_heartbeat());
    let Some(report) = heartbeat.and_then(|heartbeat| heartbeat.status.preflight.as_ref()) else {
        return BTreeSet::new();
    };
    // Once the node has begun to install, it does not repeat its checks, so the same peers stay excused.
    let excused = |peer: &&NodeName| !report.blocks_install || draft.is_node_failed(peer);
    report.error_peers().filter(excused).cloned().collect()
}

/// The blocked node, not yet marked as failed, that is involved in the most connectivity failures, and one of
/// those failures.
fn likeliest_culprit<'a>(
    draft: &Draft<'_>,
    node_states: &NodeStates<'a>,
    blocked: &BTreeMap<&'a NodeName, &'a PreflightReport>,
) -> Option<(&'a NodeName, &'a PreflightFailure)> {
    let mut failed_links: BTreeMap<&NodeName, (BTreeSet<&NodeName>, &PreflightFailure)> = BTreeMap::new();
    for (name, report) in blocked {
        for failure in report.errors() {
            let Some(peer) = &failure.peer else { continue };
            let Some((peer, _)) = node_states.get_key_value(peer) else { continue };
            if draft.is_node_failed(name) || draft.is_node_failed(peer) {
                continue;
            }

            for (one, other) in [(*name, *peer), (*peer, *name)] {
                failed_links.entry(one).or_insert_with(|| (BTreeSet::new(), failure)).0.insert(other);
            }
        }
    }

    let candidates = failed_links.into_iter().filter(|(name, _)| blocked.contains_key(name));
    let worst = candidates
        .max_by_key(|(name, (others, _))| (others.len(), node_states[name].node.role != Role::Master, *name));
    worst.map(|(name, (_, failure))| (name, failure))
}

fn fail_node(draft: &mut Draft<'_>, node_states: &NodeStates<'_>, name: &NodeName, reason: FailureReason) {
    draft.fail_node(name, reason, reported_at(&node_states[name]), FailureArea::Preflight);
}

/// When the node produced its preflight report, by the CLI's clock.
fn reported_at(node_state: &NodeState<'_>) -> Timestamp {
    let Some(heartbeat) = node_state.heartbeat else { return Timestamp(0) };
    heartbeat.status.preflight.as_ref().map_or(heartbeat.at, |report| heartbeat.to_local_time(report.at))
}

fn reason(report: &PreflightReport, failure: &PreflightFailure) -> FailureReason {
    FailureReason::Preflight { failure: Box::new(failure.clone()), others: report.errors().count() - 1 }
}
