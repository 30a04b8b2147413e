//! Batch rollback: when an agent node rolls a change back and recovers, the rest of its batch rolls back too.
//!
//! No batch rollback is triggered by a node that stays unhealthy without the change, is unreachable, or did not drain in time.

use std::collections::BTreeMap;

use castrum_model::manifest::Batch;
use castrum_model::names::{NodeName, Role};
use castrum_model::status::{RollbackTarget, RolledBack};

use super::AgentScheduler;
use crate::cluster::known_failures::has_no_new_failure;
use crate::cluster::nodes::{NodeUpdate, is_ready, next_generation};
use crate::rollout::schedule::{BatchRollback, Holds, ScheduleContext};

impl<'a> AgentScheduler<'_, 'a> {
    /// The rollback batch for these nodes, named after the first node and its next generation. `None` for an
    /// irreversible change, because healthy nodes have already migrated their data.
    pub(super) fn batch(&self, admitted: &[(&NodeName, &NodeUpdate<'_>)]) -> Option<Batch> {
        let context = self.context;
        let mut differing = admitted.iter().flat_map(|(_, update)| &update.differing);
        if differing.any(|name| !context.desired.renderer.retired_bundles(name).is_empty()) {
            return None;
        }
        let (first, _) = admitted.first()?;
        let is_published =
            |node: &&&NodeName| context.updates.get(**node).is_some_and(NodeUpdate::is_fully_published);
        let in_progress =
            self.taken_down.iter().filter(is_published).filter_map(|node| rollback_target(context, node));
        let overlapping = in_progress.map(|target| target.batch.name.clone()).collect();
        Some(Batch {
            name: format!("{first}@{}", next_generation(&context.node_states[*first])),
            overlapping,
        })
    }

    /// Returns the nodes that must roll back, and adds those that must wait for their turn to `holds`.
    pub(super) fn schedule_rollbacks(
        &mut self,
        holds: &mut Holds<'a>,
    ) -> BTreeMap<&'a NodeName, BatchRollback<'a>> {
        let context = self.context;
        let rollbacks = due_rollbacks(context);
        let others_updating = self.busy.iter().any(|node| !context.progress.is_stuck(node));
        for node in rollbacks.keys().copied() {
            let unavailable = self.busy.difference(&self.serving).count();
            let full = unavailable >= context.desired.limits.max_unavailable as usize;
            let admission = if others_updating || full || self.busy.contains(node) {
                Err(self.wait_for_others())
            } else {
                self.check_group_capacity(node).and_then(|()| self.check_public_capacity(node))
            };
            match admission {
                Ok(()) => self.begin(node),
                Err(hold) => drop(holds.insert(node, hold)),
            }
        }
        rollbacks
    }
}

/// The nodes that run a change which failed on another node of their batch.
fn due_rollbacks<'a>(context: &ScheduleContext<'a>) -> BTreeMap<&'a NodeName, BatchRollback<'a>> {
    let desired = context.desired;
    let failures = failures_by_batch(context);
    if failures.is_empty() || desired.only.is_some() || !desired.state.restores().is_empty() {
        return BTreeMap::new();
    }
    let runs_change = |(node, update): &(&NodeName, &NodeUpdate<'_>)| {
        let node_state = &context.node_states[*node];
        let idle = update.published && is_ready(desired, node_state) && !context.progress.is_stuck(node);
        // A node that has not applied its rollback yet still runs the desired release. Keep it listed, or its
        // rollback would be withdrawn at once.
        let has_pending_rollback = node_state.pending_manifest().is_some() && !update.is_behind();
        (idle || has_pending_rollback) && !desired.state.is_replaced(node)
    };
    let to_rollback = |(node, _)| {
        let RollbackTarget { batch, before } = rollback_target(context, node)?;
        let names = batch.overlapping.iter().chain([&batch.name]);
        let mut failures = names.filter_map(|name| failures.get(name)).flatten();
        let (cause, _) =
            failures.find(|(_, rollback)| rollback.at_fault().any(|(name, _)| before.contains_key(name)))?;
        Some((node, BatchRollback { cause, to: before }))
    };
    context.updates(|role| role != Role::Master).filter(runs_change).filter_map(to_rollback).collect()
}

/// For each batch, the nodes that were unhealthy with the change and recovered after rolling back.
fn failures_by_batch<'a>(
    context: &ScheduleContext<'a>,
) -> BTreeMap<&'a String, Vec<(&'a NodeName, &'a RolledBack)>> {
    let mut failures: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (node, update) in context.updates(|role| role != Role::Master) {
        let rollback = update.failed.filter(|rollback| {
            rollback.reason.component().is_some()
                && has_no_new_failure(context.desired, &context.node_states[node])
        });
        if let Some((rollback, target)) = rollback.zip(rollback_target(context, node)) {
            failures.entry(&target.batch.name).or_default().push((node, rollback));
        }
    }
    failures
}

fn rollback_target<'a>(context: &ScheduleContext<'a>, node: &NodeName) -> Option<&'a RollbackTarget> {
    context.node_states[node].heartbeat?.status.rollback_target.as_ref()
}
