//! Recognizes the updates that repair an outage.
//!
//! Turns, upgrade gates, hooks, drains and rollbacks protect a service that works, and most of them need it. A repair
//! changes a service that is already down, so it is published at once, and the node applies it without them.

use std::collections::BTreeSet;

use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, Role};
use castrum_model::status::{CertificateUse, Verdict};

use crate::cluster::members;
use crate::cluster::nodes::{
    self, AgentChange, NodeState, NodeStates, NodeUpdate, NodeUpdates, ReachableNode,
};
use crate::draft::Draft;

/// A shorter failure may be a leader election or a restart.
const LASTING_FAILURE_SECONDS: u32 = 30;

/// The control plane components that are down: they work on no master, and a majority reports a lasting failure.
/// An unreachable master is no evidence of an outage.
#[derive(Default)]
pub(super) struct Outage<'a> {
    down: BTreeSet<&'a ComponentName>,
}

impl<'a> Outage<'a> {
    pub(super) fn observe(
        draft: &mut Draft<'a>,
        node_states: &NodeStates<'_>,
        updates: &NodeUpdates<'_>,
    ) -> Self {
        let desired = draft.desired;
        let masters =
            || nodes::masters(node_states).filter(|(node, _)| !members::is_non_member(desired, node));
        let master_updates = || masters().filter_map(|(node, _)| updates.get(node));

        // A change that a master has rolled back may be the cause, so it spreads only with `--retry`.
        let is_suspect = master_updates().any(|update| update.failed.is_some());
        if is_suspect || !master_updates().any(NodeUpdate::is_due) {
            return Self::default();
        }

        let mut down = BTreeSet::new();
        for name in desired.components(Role::Master.into()) {
            let is_control_plane = desired.renderer.roles(name).iter().eq([&Role::Master]);
            if !is_control_plane || masters().any(|(_, state)| nodes::is_healthy(state, name)) {
                continue;
            }

            let failed = masters().filter(|(_, state)| has_lasting_failure(draft, state, name)).count();
            if failed > masters().count() / 2 {
                down.insert(name);
            }
        }
        Self { down }
    }

    /// Whether the `update` to the manifest `next` may end the outage, and stops no service that still works.
    pub(super) fn is_repaired_by(&self, draft: &Draft<'_>, update: &NodeUpdate<'_>, next: &Manifest) -> bool {
        if self.down.is_empty() {
            return false;
        }

        let mut interrupted: BTreeSet<&ComponentName> = update.differing.iter().copied().collect();
        interrupted.extend(update.differing.iter().flat_map(|name| next.dependents(name)));
        if interrupted.is_disjoint(&self.down) {
            return false;
        }

        // No member recovers until a majority is repaired, so the masters cannot take turns, whatever else changes.
        let stores = || interrupted.iter().filter(|name| draft.desired.renderer.is_quorum(name));
        if stores().next().is_some() {
            return stores().all(|name| self.down.contains(name));
        }

        let is_out_of_service = |name: &&ComponentName| !next.with_dependencies(name).is_disjoint(&self.down);
        update.agent == AgentChange::None && update.differing.iter().all(is_out_of_service)
    }
}

/// Whether the update replaces expired certificates that the node's components still use. Health alone does not show
/// that, because a quorum store keeps working over the connections that it opened before the expiry.
pub(super) fn replaces_expired_certificates(draft: &Draft<'_>, live: &ReachableNode<'_>) -> bool {
    let in_use = live.heartbeat.status.certificates.get(&CertificateUse::Components);
    nodes::needs_expired_certificate_replaced(draft.desired, live.name, Some(live.heartbeat))
        && in_use.is_some_and(|validity| validity.until <= draft.now)
}

/// Whether the update changes a failed component that a drain of the node would need.
pub(super) fn repairs_drain(
    draft: &mut Draft<'_>,
    live: &ReachableNode<'_>,
    update: &NodeUpdate<'_>,
    next: &Manifest,
) -> bool {
    let is_needed = |name: &ComponentName| {
        let mut drainable = next.components.iter().filter(|component| component.availability.is_some());
        drainable.any(|component| next.with_dependencies(&component.name).contains(name))
    };
    update.differing.iter().any(|name| has_lasting_failure(draft, live.node_state, name) && is_needed(name))
}

/// Whether the component keeps crashing, or has a failure that preceded this run and has lasted. A component whose
/// checks only warn still serves.
fn has_lasting_failure(draft: &mut Draft<'_>, node_state: &NodeState<'_>, name: &ComponentName) -> bool {
    let Some((heartbeat, observed)) = node_state.heartbeat.zip(node_state.observed) else { return false };
    let Some(status) = heartbeat.status.components.get(name) else { return false };
    if status.crash_loop {
        return true;
    }

    let preceded_run = status.failure_onset.is_some() && observed.initial_failures.contains(name);
    let only_warns = status.checks.values().map(|check| check.verdict).max() == Some(Verdict::Warning);
    preceded_run
        && !only_warns
        && draft.overdue(heartbeat.to_local_time(status.since), LASTING_FAILURE_SECONDS)
}
