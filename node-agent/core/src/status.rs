//! Carries a node's status over a restart of the agent, and decides which changes are worth reporting.

use castrum_model::names::Timestamp;
use castrum_model::status::NodeStatus;

/// The first status of a new node agent process. It keeps the manifest and component state of `last`, the
/// previous process's status, unless the machine has rebooted since.
pub fn resume_status(initial: NodeStatus, last: Option<NodeStatus>) -> NodeStatus {
    let same_boot = |last: &NodeStatus| {
        (&last.boot_id, &last.cluster, &last.node, &last.incarnation)
            == (&initial.boot_id, &initial.cluster, &initial.node, &initial.incarnation)
    };
    match last.filter(same_boot) {
        Some(last) => NodeStatus {
            generation: last.generation,
            content: last.content,
            rolled_back: last.rolled_back,
            rollback_target: last.rollback_target,
            components: last.components,
            preflight: last.preflight,
            availability: last.availability,
            updating_os: last.updating_os,
            ..initial
        },
        None => initial,
    }
}

/// Applies `change`, and sets the problem, the time and the sequence number. Returns whether the status should be reported
/// now, instead of with the next heartbeat.
pub fn update_status(
    status: &mut NodeStatus,
    problem: Option<String>,
    now: Timestamp,
    change: impl FnOnce(&mut NodeStatus),
) -> bool {
    let mut before = status.clone();
    // The first status of a process is always reported, because the CLI may be waiting for it.
    let is_first = before.sequence == 0;
    change(status);
    status.problem_since = problem.as_ref().map(|_| before.problem_since.unwrap_or(now));
    status.problem = problem;
    status.at = now;
    status.sequence += 1;

    // Leave out of the comparison the fields that change even if nothing happens.
    before.at = status.at;
    before.sequence = status.sequence;
    for (old, new) in before.components.values_mut().zip(status.components.values()) {
        for (old, new) in old.checks.values_mut().zip(new.checks.values()) {
            old.at = new.at;
        }
    }
    is_first || before != *status
}
