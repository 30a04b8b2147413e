//! Schedules one round's updates: first the masters, then the agents.

use std::collections::BTreeMap;

use super::{Schedule, ScheduleContext, agents, masters};
use crate::cluster::nodes::{NodeStates, NodeUpdates};
use crate::draft::Draft;
use crate::safety::progress::ProgressAnalysis;

/// Decides for each node with a pending update or rollback whether it may proceed.
pub(in crate::rollout) fn schedule_updates<'n, 'a: 'n>(
    draft: &Draft<'a>,
    node_states: &'n NodeStates<'n>,
    progress: &'n ProgressAnalysis<'n>,
    updates: &'n NodeUpdates<'n>,
    members_change: bool,
) -> Schedule<'n> {
    if !updates.values().any(|update| update.is_due() || update.failed.is_some()) {
        return Schedule::default();
    }
    let mut holds = BTreeMap::new();
    let context = ScheduleContext::new(draft, node_states, progress, updates);
    masters::schedule(&context, members_change, &mut holds);
    agents::schedule(&context, holds)
}
