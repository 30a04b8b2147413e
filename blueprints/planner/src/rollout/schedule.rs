//! Decides which nodes may be changed in this round.
//!
//! Masters go first, one at a time, so that no agent is newer than the masters that it depends on. Then one canary per group is
//! changed, and then batches of agents. The schedule keeps no state: it is derived from the observed manifests and health.

pub(super) mod agents;
pub(super) mod masters;

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::manifest::Batch;
use castrum_model::names::{ComponentName, NodeName, ResourcePath, Role, Timestamp};
use castrum_model::status::Phase;

use super::replacement::{Replacements, is_replacement_stalled};
use crate::cluster::nodes::{NodeState, NodeStates, NodeUpdate, NodeUpdates};
use crate::desired::Desired;
use crate::draft::Draft;
use crate::infra::resources::unobserved_reason;
use crate::plan::WaitReason;
use crate::safety::progress::ProgressAnalysis;
use agents::batches::BatchRollback;

/// Why the schedule does not change a node in this round.
#[derive(Debug, Clone)]
pub(crate) struct ScheduleHold {
    /// The condition that the node waits for.
    pub(crate) waits_for: WaitReason,
    /// The last observation of that condition, if it concerns another node.
    pub(crate) last_seen: Option<String>,
    /// Whether the condition can still be met in this run.
    pub(crate) can_progress: bool,
    /// The latest time to plan again.
    pub(crate) wake: Option<Timestamp>,
    /// When the problem began, if the wait should be reported as a failure once it stalls.
    pub(crate) failing_since: Option<Timestamp>,
}

impl ScheduleHold {
    fn new(waits_for: WaitReason, can_progress: bool) -> Box<Self> {
        Box::new(Self { waits_for, last_seen: None, can_progress, wake: None, failing_since: None })
    }
}

/// The scheduling decisions of one round.
#[derive(Default)]
pub(crate) struct Schedule<'a> {
    /// The nodes that must wait. All others may be changed now.
    pub(crate) refused: BTreeMap<&'a NodeName, ScheduleHold>,
    /// The batch of the agents that are changed in this round.
    pub(crate) batch: Option<Batch>,
    /// The nodes that must roll back with their batch.
    pub(crate) batch_rollbacks: BTreeMap<&'a NodeName, BatchRollback<'a>>,
}

/// Decides for each node with a pending update or rollback whether it may proceed.
pub(super) fn schedule_updates<'n, 'a: 'n>(
    draft: &Draft<'a>,
    node_states: &'n NodeStates<'n>,
    progress: &'n ProgressAnalysis<'n>,
    updates: &'n NodeUpdates<'n>,
    members_change: bool,
) -> Schedule<'n> {
    if !updates.values().any(|update| update.is_due() || update.failed.is_some()) {
        return Schedule::default();
    }
    let mut refused = BTreeMap::new();
    let context = ScheduleContext::new(draft, node_states, progress, updates);
    masters::schedule(&context, members_change, &mut refused);
    agents::schedule(&context, refused)
}

/// Schedules the agents whose replacement has not begun. Returns those that must wait.
pub(super) fn schedule_replacements<'n, 'a: 'n>(
    draft: &Draft<'a>,
    node_states: &'n NodeStates<'n>,
    progress: &'n ProgressAnalysis<'n>,
    updates: &'n NodeUpdates<'n>,
    replaced: &Replacements<'n>,
) -> BTreeMap<&'n NodeName, ScheduleHold> {
    agents::schedule_replacements(&ScheduleContext::new(draft, node_states, progress, updates), replaced)
}

/// The nodes whose machine is being decommissioned for replacement or is already gone. Their last heartbeat
/// may still look recent.
fn departing_nodes<'a>(draft: &Draft<'a>) -> BTreeSet<&'a NodeName> {
    let (desired, observed) = (draft.desired, draft.observed);
    let leaves = |name: &NodeName, machine: &ResourcePath| {
        desired.is_replaced(machine) && observed.decommissioning.contains_key(name)
    };
    let gone = |machine: &ResourcePath| {
        !observed.resources.contains_key(machine) && unobserved_reason(draft, machine).is_none()
    };
    let all = desired.nodes.iter();
    all.filter(|(name, node)| leaves(name, &node.machine) || gone(&node.machine))
        .map(|(name, _)| name)
        .collect()
}

/// The inputs of the scheduling decisions.
struct ScheduleContext<'a> {
    desired: &'a Desired,
    node_states: &'a NodeStates<'a>,
    progress: &'a ProgressAnalysis<'a>,
    updates: &'a NodeUpdates<'a>,
    now: Timestamp,
    /// When the CLI began to receive check results.
    listening: Timestamp,
    /// The nodes whose machine is about to be deleted or is gone.
    departing: BTreeSet<&'a NodeName>,
    /// The nodes whose replacement cannot finish in this run.
    stalled_replacements: BTreeSet<&'a NodeName>,
}

impl<'a> ScheduleContext<'a> {
    fn new<'b: 'a>(
        draft: &Draft<'b>,
        node_states: &'a NodeStates<'a>,
        progress: &'a ProgressAnalysis<'a>,
        updates: &'a NodeUpdates<'a>,
    ) -> Self {
        let (desired, now, departing) = (draft.desired, draft.now, departing_nodes(draft));
        let replaced =
            desired.state.replaced_nodes().into_iter().filter(|name| node_states.contains_key(*name));
        let stalled_replacements = replaced.filter(|name| is_replacement_stalled(draft, name)).collect();
        let listening = draft.observed.listening_since();
        Self { desired, node_states, progress, updates, now, listening, departing, stalled_replacements }
    }

    fn nodes(
        &self,
        has_role: impl Fn(Role) -> bool,
    ) -> impl Iterator<Item = (&'a NodeName, &'a NodeState<'a>)> {
        let nodes = self.node_states.iter().filter(move |(_, node_state)| has_role(node_state.node.role));
        nodes.map(|(name, node_state)| (*name, node_state))
    }

    /// Whether an unavailable node can serve again in this run, on its current or its new machine.
    fn can_return(&self, node: &NodeName) -> bool {
        if self.desired.state.is_replaced(node) {
            !self.stalled_replacements.contains(node)
        } else {
            !self.progress.is_stuck(node)
        }
    }

    /// The updates of the nodes with a matching role, in order of name.
    fn updates(
        &self,
        has_role: impl Fn(Role) -> bool,
    ) -> impl Iterator<Item = (&'a NodeName, &'a NodeUpdate<'a>)> {
        let all = self.updates.iter().filter(move |(name, _)| has_role(self.node_states[*name].node.role));
        all.map(|(name, update)| (*name, update))
    }

    /// Whether a component may be in use although its checks have not passed yet, as after an agent restart.
    fn may_serve(&self, node: &NodeName, name: &ComponentName) -> bool {
        let status =
            self.node_states[node].heartbeat.and_then(|heartbeat| heartbeat.status.components.get(name));
        status.is_some_and(|status| status.phase == Phase::Settling) && !self.progress.is_stuck(node)
    }

    /// Whether `name` is `below` or depends on it, directly or transitively.
    fn depends_on(&self, name: &ComponentName, below: &ComponentName) -> bool {
        let renderer = &self.desired.renderer;
        name == below || renderer.requires(name).iter().any(|required| self.depends_on(required, below))
    }

    /// The components of `role` that a change of `differing` interrupts.
    fn interrupted(&self, role: Role, differing: &[&ComponentName]) -> Vec<&'a ComponentName> {
        let components = self.desired.role_components[&role].iter();
        components.filter(|name| differing.iter().any(|changed| self.depends_on(name, changed))).collect()
    }

    /// Whether any of these nodes can still become ready in this run.
    fn any_can_progress<'n>(&self, nodes: impl IntoIterator<Item = &'n NodeName>) -> bool {
        nodes.into_iter().any(|node| !self.progress.is_stuck(node))
    }
}
