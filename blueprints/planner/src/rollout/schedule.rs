//! Decides which nodes may be changed in this round.
//!
//! Masters go first, one at a time, so that no agent node is newer than they are. Then come one canary per
//! group and batches of agent nodes. The schedule is stateless: it follows from observed manifests and
//! health.

pub(super) mod agents;
pub(super) mod masters;
pub(super) mod round;

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::availability::DecommissionStep;
use castrum_model::manifest::Batch;
use castrum_model::names::{ComponentName, Digest, NodeName, ResourcePath, Role, Timestamp};
use castrum_model::status::FailureOnset;

use crate::cluster::known_failures::has_failure;
use crate::cluster::nodes::{self, NodeState, NodeStates, NodeUpdate, NodeUpdates, describe_health};
use crate::desired::Desired;
use crate::draft::Draft;
use crate::infra::resources::unobserved_reason;
use crate::plan::{NodeList, StepId, WaitReason};
use crate::safety::progress::ProgressAnalysis;

/// Why the schedule does not change a node in this round.
#[derive(Debug, Clone)]
pub(crate) struct ScheduleHold {
    pub(crate) waits_for: WaitReason,
    /// The last observation of the awaited condition, if it concerns another node.
    pub(crate) last_seen: Option<Box<str>>,
    /// Whether the awaited condition can still be met in this run.
    pub(crate) can_progress: bool,
    /// The time by which to plan again.
    pub(crate) wake: Option<Timestamp>,
    /// If set, the wait becomes a failure once it can no longer end. This is when the problem began.
    pub(crate) failing_since: Option<Timestamp>,
}

impl ScheduleHold {
    pub(super) fn new(waits_for: WaitReason, can_progress: bool) -> Self {
        Self { waits_for, last_seen: None, can_progress, wake: None, failing_since: None }
    }
}

pub(super) type Holds<'a> = BTreeMap<&'a NodeName, ScheduleHold>;

/// The result of a scheduling rule: `Ok` if the node may be changed now.
type Admission = Result<(), ScheduleHold>;

/// The scheduling decisions of one round.
#[derive(Default)]
pub(crate) struct Schedule<'a> {
    /// The nodes that must wait. All others may be changed now.
    pub(crate) holds: Holds<'a>,
    /// The nodes whose update is a [repair](super::repair), which no hold delays.
    pub(crate) repairs: BTreeSet<&'a NodeName>,
    /// The rollback batch of the agent nodes that are changed in this round.
    pub(crate) batch: Option<Batch>,
    /// The nodes that must roll back with their batch.
    pub(crate) batch_rollbacks: BTreeMap<&'a NodeName, BatchRollback<'a>>,
}

/// The nodes whose machine is being decommissioned for replacement or is already gone. Their last heartbeat
/// may still look recent.
fn departing_nodes<'a>(draft: &Draft<'a>) -> BTreeSet<&'a NodeName> {
    let desired = draft.desired;
    let observed = draft.observed;
    let leaves = |name: &NodeName, machine: &ResourcePath| {
        desired.is_replaced(machine) && observed.is_decommissioning(name)
    };
    let gone = |machine: &ResourcePath| {
        !observed.resources.contains_key(machine) && unobserved_reason(draft, machine).is_none()
    };
    let departing =
        desired.nodes.iter().filter(|(name, node)| leaves(name, &node.machine) || gone(&node.machine));
    departing.map(|(name, _)| name).collect()
}

/// The inputs of the scheduling decisions.
pub(super) struct ScheduleContext<'a> {
    desired: &'a Desired,
    node_states: &'a NodeStates<'a>,
    masters: Vec<(&'a NodeName, &'a NodeState<'a>)>,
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
    pub(super) fn new<'b: 'a>(
        draft: &Draft<'b>,
        node_states: &'a NodeStates<'a>,
        progress: &'a ProgressAnalysis<'a>,
        updates: &'a NodeUpdates<'a>,
    ) -> Self {
        let desired = draft.desired;
        let replaced =
            desired.state.replaced_nodes().into_iter().filter(|name| node_states.contains_key(*name));

        Self {
            desired,
            node_states,
            masters: nodes::masters(node_states).collect(),
            progress,
            updates,
            now: draft.now,
            listening: draft.observed.listening_since(),
            departing: departing_nodes(draft),
            stalled_replacements: replaced.filter(|name| is_replacement_stalled(draft, name)).collect(),
        }
    }

    fn masters(&self) -> impl Iterator<Item = (&'a NodeName, &'a NodeState<'a>)> {
        self.masters.iter().copied()
    }

    fn agents(&self) -> impl Iterator<Item = (&'a NodeName, &'a NodeState<'a>)> {
        let agents = self.node_states.iter().filter(|(_, state)| state.node.role != Role::Master);
        agents.map(|(name, state)| (*name, state))
    }

    fn agent_names(&self, matches: impl Fn(&NodeName, &NodeState<'_>) -> bool) -> BTreeSet<&'a NodeName> {
        self.agents().filter(|(name, state)| matches(name, state)).map(|(name, _)| name).collect()
    }

    /// `Ok` if `awaited` is empty, else a wait for those nodes.
    fn wait_for(
        &self,
        awaited: impl Iterator<Item = (&'a NodeName, &'a NodeState<'a>)>,
        reason: impl FnOnce(NodeList) -> WaitReason,
    ) -> Admission {
        let names: Vec<_> = awaited.map(|(name, _)| name).collect();
        if names.is_empty() {
            return Ok(());
        }
        Err(ScheduleHold::new(reason(NodeList::new(names.iter().copied())), self.any_can_progress(names)))
    }

    /// Describes a node's health, or returns `None` if the node is unreachable.
    fn describe_health(&self, node: &NodeName) -> Option<String> {
        Some(describe_health(&self.desired.renderer, self.node_states[node].heartbeat?))
    }

    /// Whether an unavailable node can serve again in this run, on its current or its new machine.
    fn can_return(&self, node: &NodeName) -> bool {
        if self.desired.state.is_replaced(node) {
            !self.stalled_replacements.contains(node)
        } else {
            !self.progress.is_stuck(node) && !self.stays_degraded(node)
        }
    }

    /// Whether the node has a known failure, and no change is left that could repair it.
    fn stays_degraded(&self, node: &NodeName) -> bool {
        let state = &self.node_states[node];
        !nodes::all_healthy(state) && nodes::is_ready(self.desired, state) && !self.is_behind(node)
    }

    /// Whether the node is up to date, and began to fail after its last change. An earlier run of this rollout may
    /// have caused that.
    fn fails_with_change(&self, node: &NodeName) -> bool {
        has_failure(&self.node_states[node], FailureOnset::AfterChange) && !self.is_behind(node)
    }

    fn is_behind(&self, node: &NodeName) -> bool {
        self.updates.get(node).is_some_and(NodeUpdate::is_behind)
    }

    /// The updates of the nodes with a matching role, in order of name.
    fn updates(
        &self,
        has_role: impl Fn(Role) -> bool,
    ) -> impl Iterator<Item = (&'a NodeName, &'a NodeUpdate<'a>)> {
        let all = self.updates.iter().filter(move |(name, _)| has_role(self.node_states[*name].node.role));
        all.map(|(name, update)| (*name, update))
    }

    /// Whether `name` is `dependency` or depends on it, directly or transitively.
    fn depends_on(&self, name: &ComponentName, dependency: &ComponentName) -> bool {
        let renderer = &self.desired.renderer;
        name == dependency
            || renderer.requires(name).iter().any(|required| self.depends_on(required, dependency))
    }

    /// The master-role components that are in `differing` or depend on one that is.
    fn interrupted(&self, differing: &[&ComponentName]) -> Vec<&'a ComponentName> {
        let components = self.desired.components(Role::Master.into()).iter();
        components.filter(|name| differing.iter().any(|changed| self.depends_on(name, changed))).collect()
    }

    /// When a node will have been healthy long enough (the bake time) for its change to count as good.
    fn bake_end(&self, healthy_since: Timestamp) -> Timestamp {
        healthy_since.plus(u64::from(self.desired.limits.min_ready_seconds) * 1000)
    }

    /// Whether any of these nodes can still become ready in this run.
    fn any_can_progress<'n>(&self, nodes: impl IntoIterator<Item = &'n NodeName>) -> bool {
        nodes.into_iter().any(|node| !self.progress.is_stuck(node))
    }
}

/// Whether the node's decommissioning or deletion has failed permanently, so that its new machine cannot come
/// in this run.
pub(super) fn is_replacement_stalled(draft: &Draft<'_>, name: &NodeName) -> bool {
    let remove = StepId::Remove { path: draft.desired.nodes[name].machine.clone() };
    let decommission_steps = [DecommissionStep::Cordon, DecommissionStep::Drain, DecommissionStep::Force]
        .map(|stage| StepId::Decommission { node: name.clone(), stage });
    draft.has_failed_permanently(&remove)
        || decommission_steps.iter().any(|id| draft.has_failed_permanently(id))
}

/// An instruction for a node to roll back with its batch.
pub(crate) struct BatchRollback<'a> {
    /// The node in the batch on which the change failed.
    pub(crate) cause: &'a NodeName,
    /// The component digests to roll back to.
    pub(crate) to: &'a BTreeMap<ComponentName, Digest>,
}
