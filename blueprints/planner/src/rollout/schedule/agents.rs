//! Schedules agent nodes: one canary per group, then bounded batches.
//!
//! A batch leaves enough public agents, half of each private group, and one node per group and zone in service. While several
//! nodes are being changed, there is a margin for one more failure.

mod batches;
mod failures;

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::availability::Availability;
use castrum_model::names::{ComponentName, GroupName, NodeName, Role, Timestamp};
use castrum_model::status::{FailureOnset, Phase};

use super::{Admission, Holds, Schedule, ScheduleContext, ScheduleHold};
use crate::cluster::known_failures::{failed_before_change, has_failure};
use crate::cluster::nodes::{
    AgentChange, NodeState, NodeUpdate, all_healthy, component_status, is_healthy, is_ready, is_uncordoning,
    is_updating,
};
use crate::plan::{NodeList, WaitReason};
use crate::rollout::replacement::Replacements;
use crate::safety::disruption::min_serving_in_group;
use failures::UpdateFailure;

/// Schedules the updates of all agent nodes. `holds` already has the masters that must wait.
pub(super) fn schedule<'a>(context: &ScheduleContext<'a>, mut holds: Holds<'a>) -> Schedule<'a> {
    let mut agents = AgentScheduler::for_updates(context, &holds);
    let batch_rollbacks = agents.schedule_rollbacks(&mut holds);
    // Healthy nodes go first, so that a failing canary points to the change and not to the node.
    let updates = context.updates(|role| role != Role::Master);
    let mut due: Vec<_> = updates.filter(|(_, update)| update.is_due()).collect();
    due.sort_by_key(|(node, _)| (!agents.serving.contains(*node), *node));
    for (node, update) in &due {
        match agents.check_update(node, update) {
            Ok(()) => agents.begin(node),
            Err(hold) => drop(holds.insert(node, hold)),
        }
    }
    due.retain(|(node, update)| !holds.contains_key(node) && !update.differing.is_empty());
    Schedule { batch: agents.batch(&due), holds, repairs: BTreeSet::new(), batch_rollbacks }
}

/// Schedules the replacement of agent nodes like updates, except that a node counts as unavailable until its
/// new machine is healthy. Returns the nodes that must wait before their replacement begins.
pub(in crate::rollout) fn schedule_replacements<'a>(
    context: &ScheduleContext<'a>,
    replaced: &Replacements<'a>,
) -> Holds<'a> {
    let mut agents = AgentScheduler::for_replacements(context, replaced);
    let masters = check_masters_ready(context, replaced);
    let mut holds = BTreeMap::new();
    let agent = |node: &&&NodeName| context.desired.nodes[**node].role != Role::Master;
    let due = replaced.due.iter().filter(agent).filter(|node| !replaced.begun.contains(*node));
    let mut due: Vec<&NodeName> = due.copied().collect();
    due.sort_by_key(|node| (!agents.serving.contains(node), *node));
    for node in due {
        match masters.clone().and_then(|()| agents.check_disruption(node)) {
            Ok(()) => agents.begin(node),
            Err(hold) => drop(holds.insert(node, hold)),
        }
    }
    holds
}

/// Holds agent node replacements until no master awaits replacement and each is healthy or marked as failed.
fn check_masters_ready(context: &ScheduleContext<'_>, replaced: &Replacements<'_>) -> Admission {
    let awaited = context.masters().filter(|(name, state)| {
        replaced.due.contains(name) || !(state.failed || is_fully_ready(context, state))
    });
    context.wait_for(awaited, |nodes| WaitReason::HealthyMasters { nodes })
}

/// How far a change has been validated in a group. A node is "baking" until it has stayed healthy with the
/// change for the bake time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CanaryState<'a> {
    /// No node has the change yet.
    Untried,
    /// This node has the change and is still baking. If it is healthy, the timestamp is the end of its bake
    /// time.
    Baking(&'a NodeName, Option<Timestamp>),
    /// A node has stayed healthy with the change for the bake time.
    Passed,
}

/// A whole group, or its nodes in one zone.
type CapacityScope<'a> = (&'a GroupName, Option<&'a str>);

/// The node counts of a group or zone: all nodes, the serving ones, and the unavailable ones that can return
/// in this run.
#[derive(Debug, Default)]
struct Capacity<'a> {
    all: usize,
    serving: usize,
    returning: BTreeSet<&'a NodeName>,
}

struct AgentScheduler<'n, 'a> {
    context: &'n ScheduleContext<'a>,
    /// The agent nodes that are updating or have a new failure. Failed ones are excluded, unless newly replaced.
    busy: BTreeSet<&'a NodeName>,
    /// The busy nodes that already have their change and can still become healthy in this run.
    trying: BTreeSet<&'a NodeName>,
    /// The nodes that this rollout has taken out of service and that should return.
    taken_down: BTreeSet<&'a NodeName>,
    failures: Vec<UpdateFailure<'a>>,
    canary_states: BTreeMap<(Role, &'a GroupName), CanaryState<'a>>,
    serving: BTreeSet<&'a NodeName>,
    capacities: BTreeMap<CapacityScope<'a>, Capacity<'a>>,
    /// The masters that are not up to date, each with whether it can be updated in this run.
    masters: Vec<(&'a NodeName, &'a NodeUpdate<'a>, bool)>,
}

impl<'n, 'a> AgentScheduler<'n, 'a> {
    fn for_updates(context: &'n ScheduleContext<'a>, holds: &Holds<'a>) -> Self {
        let fails_with_due_change = |name: &NodeName| {
            let mut due = context.updates(|role| role != Role::Master).filter(|(_, update)| update.is_due());
            context.fails_with_change(name) && due.any(|(_, update)| shares_change(context, name, update))
        };
        let busy = context.agent_names(|name, state| {
            state.heartbeat.is_some()
                && !state.failed
                && (!is_ready(context.desired, state) || is_uncordoning(state) || fails_with_due_change(name))
        });
        let serving = context.agent_names(|name, state| {
            serves(context, name, state) && !is_starting_components(context, name)
        });

        let can_update = |node: &NodeName| {
            holds.get(node).map_or_else(|| !context.progress.is_stuck(node), |hold| hold.can_progress)
        };
        let behind = context.updates(|role| role == Role::Master).filter(|(_, update)| update.is_behind());

        Self {
            trying: busy.iter().copied().filter(|name| is_trying(context, name)).collect(),
            taken_down: busy.iter().copied().filter(|name| is_taken_down(context, name)).collect(),
            failures: failures::all(context),
            masters: behind.map(|(node, update)| (node, update, can_update(node))).collect(),
            ..Self::new(context, serving, busy, |name| canary_state_of(context, name))
        }
    }

    /// The scheduler for replacements. Nodes that are missing or being decommissioned count as unavailable. A
    /// failed node blocks the others if its machine is newer than theirs, because their new machines would
    /// fail too.
    fn for_replacements(context: &'n ScheduleContext<'a>, replaced: &Replacements<'a>) -> Self {
        let serving =
            context.agent_names(|name, state| serves(context, name, state) && is_fully_ready(context, state));
        let busy = context.agent_names(|name, state| {
            let is_excused = state.failed || (context.stays_degraded(name) && !replaced.due.contains(name));
            !serving.contains(name) && (!is_excused || replaced.newer.contains(name))
        });
        // Also wait for the new machine of a node that was already deleted.
        let returning =
            busy.iter().filter(|name| replaced.newer.contains(*name) && !context.progress.is_stuck(name));
        Self {
            taken_down: replaced.begun.iter().chain(returning).copied().collect(),
            ..Self::new(context, serving, busy, |name| replacement_canary_state(context, name, replaced))
        }
    }

    fn new(
        context: &'n ScheduleContext<'a>,
        serving: BTreeSet<&'a NodeName>,
        busy: BTreeSet<&'a NodeName>,
        canary_state: impl Fn(&'a NodeName) -> CanaryState<'a>,
    ) -> Self {
        let mut agents = Self {
            context,
            busy,
            serving,
            trying: BTreeSet::new(),
            taken_down: BTreeSet::new(),
            failures: Vec::new(),
            canary_states: BTreeMap::new(),
            capacities: BTreeMap::new(),
            masters: Vec::new(),
        };

        for (name, _) in context.agents() {
            agents.advance_canary(name, canary_state(name));

            let serves = agents.serving.contains(name);
            let returns = !serves && context.can_return(name);
            for scope in agents.scopes_of(name) {
                let capacity = agents.capacities.entry(scope).or_default();
                capacity.all += 1;
                capacity.serving += usize::from(serves);
                capacity.returning.extend(returns.then_some(name));
            }
        }
        agents
    }

    /// The node's two capacity scopes: its group, and its zone within the group.
    fn scopes_of(&self, node: &NodeName) -> [CapacityScope<'a>; 2] {
        let node = self.context.node_states[node].node;
        [(&node.group, None), (&node.group, Some(self.context.desired.zone_of(node).unwrap_or_default()))]
    }

    fn begin(&mut self, node: &'a NodeName) {
        let served = usize::from(self.serving.remove(node));
        self.taken_down.extend((served > 0).then_some(node));
        for scope in self.scopes_of(node) {
            let capacity = self.capacities.entry(scope).or_default();
            capacity.serving -= served;
            capacity.returning.insert(node);
        }
        self.busy.insert(node);
        self.advance_canary(node, CanaryState::Baking(node, None));
    }

    /// Makes `state` the canary state of the node's group, if it is `Passed` or the group is still `Untried`.
    fn advance_canary(&mut self, node: &NodeName, state: CanaryState<'a>) {
        let node = self.context.node_states[node].node;
        let group = self.canary_states.entry((node.next_role, &node.group)).or_insert(state);
        if *group == CanaryState::Untried || state == CanaryState::Passed {
            *group = state;
        }
    }

    fn check_update(&self, node: &NodeName, update: &NodeUpdate<'_>) -> Admission {
        self.check_masters_first(update)?;
        let failed = |failure: &&UpdateFailure<'_>| failure.blocks(self.context, node, update);
        if let Some(failure) = self.failures.iter().find(failed) {
            return Err(failure.hold(self.context));
        }
        // Wait for the result of the previous batch before starting the next, because a failure can take time
        // to show.
        let trying = self.trying.iter().any(|other| shares_change(self.context, other, update));
        if trying && !self.busy.contains(node) {
            return Err(self.wait_for_others());
        }
        self.check_last_worker(node, update)?;
        self.check_disruption(node)
    }

    /// Holds a change that drains the last serving node of a group while another has a known failure, because the
    /// workloads may have nowhere to go.
    fn check_last_worker(&self, node: &NodeName, update: &NodeUpdate<'_>) -> Admission {
        let context = self.context;
        let declared = context.node_states[node].node;
        if !self.serving.contains(node) || self.capacities[&(&declared.group, None)].serving > 1 {
            return Ok(());
        }

        let mut drainable = context.desired.drainable_components(declared);
        let drains =
            drainable.any(|name| update.differing.iter().any(|changed| context.depends_on(name, changed)));
        let mut group = context.agents().filter(|(_, state)| state.node.group == declared.group);
        if drains && group.any(|(name, _)| context.stays_degraded(name)) {
            let waits_for = WaitReason::GroupCapacity { group: declared.group.clone(), minimum: 1 };
            return Err(ScheduleHold::new(waits_for, false));
        }
        Ok(())
    }

    fn check_disruption(&self, node: &NodeName) -> Admission {
        self.check_canary(node)?;
        let limit = self.context.desired.limits.max_unavailable as usize;
        if !self.busy.contains(node) && self.busy.len() >= limit {
            return Err(self.wait_for_others());
        }
        self.check_group_capacity(node)?;
        self.check_public_capacity(node)
    }

    fn wait_for_others(&self) -> ScheduleHold {
        ScheduleHold::new(WaitReason::OtherNodes, self.context.any_can_progress(self.busy.iter().copied()))
    }

    /// Holds an agent node until the masters have its change, dependencies included, and are healthy with it.
    fn check_masters_first(&self, update: &NodeUpdate<'_>) -> Admission {
        let differing = &update.differing;
        let is_dependency =
            |name: &&ComponentName| differing.iter().any(|changed| self.context.depends_on(changed, name));
        let must_go_first = |master: &NodeUpdate<'_>| {
            master.differing.iter().any(is_dependency)
                || (update.agent != AgentChange::None && master.agent != AgentChange::None)
        };
        let behind: Vec<_> = self.masters.iter().filter(|(_, master, _)| must_go_first(master)).collect();
        if !behind.is_empty() {
            let waits_for =
                WaitReason::MasterRollout { nodes: NodeList::new(behind.iter().map(|(node, ..)| *node)) };
            return Err(ScheduleHold::new(waits_for, behind.iter().any(|(.., can_update)| *can_update)));
        }
        let renderer = &self.context.desired.renderer;
        let reachable = self.context.masters().filter(|(_, state)| state.heartbeat.is_some());
        let unhealthy = reachable.filter(|(_, state)| {
            differing.iter().any(|name| {
                renderer.runs_on(name, state.node.kind())
                    && !is_healthy(state, name)
                    && !failed_before_change(state, name)
            })
        });
        self.context.wait_for(unhealthy, |nodes| WaitReason::MasterRolloutHealth { nodes })
    }

    fn check_canary(&self, node: &NodeName) -> Admission {
        let context = self.context;
        let declared = self.context.node_states[node].node;
        let in_role = self.canary_states.iter().filter(|((role, _), _)| *role == declared.next_role);
        let awaited = match &self.canary_states[&(declared.next_role, &declared.group)] {
            // Only one canary per role runs at a time.
            CanaryState::Untried => {
                in_role.map(|(_, state)| state).find(|state| matches!(state, CanaryState::Baking(..)))
            }
            state => Some(state),
        };
        match awaited {
            Some(&CanaryState::Baking(canary, wake)) if canary != node => {
                let seconds = context.desired.limits.min_ready_seconds;
                let waits_for = WaitReason::Canary { node: canary.clone(), seconds };
                let hold = ScheduleHold::new(waits_for, !context.progress.is_stuck(canary));
                Err(ScheduleHold { wake, last_seen: context.describe_health(canary).map(Into::into), ..hold })
            }
            _ => Ok(()),
        }
    }

    /// The number of spare nodes (0 or 1) that must stay in service, to tolerate one more failure. A spare is
    /// needed if the rollout has already taken down another node that `is_in_scope` selects.
    fn margin(&self, node: &NodeName, is_in_scope: impl Fn(&NodeName) -> bool) -> usize {
        usize::from(self.taken_down.iter().any(|other| *other != node && is_in_scope(other)))
    }

    /// Checks that another node of the group keeps serving in the zone, and that half of a private group
    /// does. Only waits if an unavailable node can still return.
    fn check_group_capacity(&self, node: &NodeName) -> Admission {
        if !self.serving.contains(node) {
            return Ok(());
        }

        let private = self.context.node_states[node].node.role == Role::Agent;
        for scope in self.scopes_of(node) {
            let capacity = &self.capacities[&scope];
            let minimum = match scope.1 {
                None if private => {
                    min_serving_in_group(capacity.all)
                        + self.margin(node, |other| self.scopes_of(other)[0] == scope)
                }
                None | Some("") => continue,
                Some(_) => 1,
            };
            if capacity.serving > minimum || capacity.returning.iter().all(|other| *other == node) {
                continue;
            }

            let waits_for = match scope {
                (group, Some(zone)) => {
                    WaitReason::ZoneCapacity { group: group.clone(), zone: zone.to_owned() }
                }
                (group, None) => WaitReason::GroupCapacity { group: group.clone(), minimum },
            };
            return Err(ScheduleHold::new(waits_for, true));
        }
        Ok(())
    }

    /// Checks that enough public agents keep serving without this node.
    fn check_public_capacity(&self, node: &NodeName) -> Admission {
        let is_public = |state: &NodeState<'_>| state.node.kind().counts_as_public_agent();
        if !is_public(&self.context.node_states[node]) || !self.serving.contains(node) {
            return Ok(());
        }
        let all = self.context.agent_names(|_, state| is_public(state));
        let minimum = min_public_agents(self.context) + self.margin(node, |other| all.contains(other));
        let left = all.iter().filter(|name| self.serving.contains(*name)).count() - 1;
        if left >= minimum {
            return Ok(());
        }
        let away = all.into_iter().filter(|name| !self.serving.contains(name));
        let becoming_public =
            self.context.agent_names(|_, state| !is_public(state) && state.node.will_be_public());
        let waits_for = WaitReason::PublicCapacity { minimum, serving: left };
        Err(ScheduleHold::new(waits_for, self.context.any_can_progress(away.chain(becoming_public))))
    }
}

/// The minimum number of public agents that must keep serving. At least one if an old public agent is
/// changing its role while a new one takes over.
fn min_public_agents(context: &ScheduleContext<'_>) -> usize {
    let nodes = || context.node_states.values().map(|node_state| node_state.node);
    let declared = nodes().filter(|node| node.will_be_public()).count();
    let all = nodes().filter(|node| node.kind().counts_as_public_agent() || node.will_be_public()).count();
    if declared == 0 { 0 } else { context.desired.limits.min_public_agents(declared).max((all > 1).into()) }
}

/// Whether `pending` updates the node agent, or a component that `node` also runs.
fn shares_change(context: &ScheduleContext<'_>, node: &NodeName, pending: &NodeUpdate<'_>) -> bool {
    let components = context.desired.components(context.node_states[node].node.kind());
    pending.agent != AgentChange::None || pending.differing.iter().any(|name| components.contains(name))
}

/// Whether an unhealthy node has its change and can still become healthy in this run. A node that is still
/// draining has not changed anything yet.
fn is_trying(context: &ScheduleContext<'_>, name: &NodeName) -> bool {
    let drains = context.node_states[name].heartbeat.is_some_and(|heartbeat| {
        // Check the phases too: a container engine that fails to restart also reports an unfinished drain.
        let mut phases = heartbeat.status.components.values().map(|component| component.phase);
        let is_unchanged = phases.all(|phase| phase <= Phase::Waiting || phase == Phase::Healthy);
        let availability = heartbeat.status.availability.as_ref();
        is_unchanged
            && availability.is_some_and(|status| status.desired == Availability::Drained && !status.reached)
    });
    let published = context.updates.get(name).is_some_and(NodeUpdate::is_fully_published);
    published && !drains && !context.progress.is_stuck(name)
}

/// Whether this rollout took the node out of service, and it can return in this run.
fn is_taken_down(context: &ScheduleContext<'_>, name: &NodeName) -> bool {
    let published = context.updates.get(name).is_some_and(NodeUpdate::is_fully_published);
    (published || is_updating(&context.node_states[name])) && !context.progress.is_stuck(name)
}

/// Whether the node is about to start more components, as a booting node is.
fn is_starting_components(context: &ScheduleContext<'_>, name: &NodeName) -> bool {
    context.updates.get(name).is_some_and(|update| !update.published && !update.is_behind())
}

/// Whether the node counts as available. A node that rolled back or never applied its change still serves with
/// its old release.
fn serves(context: &ScheduleContext<'_>, name: &NodeName, node_state: &NodeState<'_>) -> bool {
    let idle = !is_updating(node_state) || context.progress.is_stuck(name);
    let accepts_workloads = all_healthy(node_state) && !is_uncordoning(node_state);
    !node_state.failed && idle && accepts_workloads && !context.departing.contains(name)
}

/// Whether the node has a machine, is ready, and runs all components of its role. The heartbeat alone is not
/// enough, because it outlives a deleted machine.
fn is_fully_ready(context: &ScheduleContext<'_>, node_state: &NodeState<'_>) -> bool {
    let runs = |name| component_status(node_state.heartbeat, name).is_some();
    node_state.address.is_some()
        && is_ready(context.desired, node_state)
        && context.desired.components(node_state.node.kind()).iter().all(runs)
}

/// The canary state of one node. A node that is still booting validates nothing.
fn canary_state_of<'a>(context: &ScheduleContext<'a>, name: &'a NodeName) -> CanaryState<'a> {
    let node_state = &context.node_states[name];
    let update = context.updates.get(name);
    if update.is_some_and(|update| update.failed.is_some()) {
        return CanaryState::Baking(name, None);
    }
    let Some(update) = update.filter(|update| update.is_fully_published()) else {
        return CanaryState::Untried;
    };

    let healthy_period = node_state.observed.and_then(|observation| observation.healthy_period.as_ref());
    let passes_at = healthy_period
        .filter(|period| period.content == update.content)
        .map(|period| context.bake_end(period.since));
    // For an unreachable node, only the time until its last heartbeat counts.
    let last_seen = node_state.last_heartbeat().map_or_default(|heartbeat| heartbeat.at);
    let until = if node_state.heartbeat.is_some() { context.now } else { last_seen };

    match passes_at {
        // A known failure may hide one that the change caused, so the next node is a canary too.
        Some(at) if at <= until && has_failure(node_state, FailureOnset::BeforeChange) => {
            CanaryState::Untried
        }
        Some(at) if at <= until => CanaryState::Passed,
        _ if node_state.heartbeat.is_none() => CanaryState::Baking(name, None),
        at => CanaryState::Baking(name, at),
    }
}

/// The canary state of a node for replacements. An unmarked machine passes once it has been healthy for long
/// enough. While it is unhealthy, it blocks its group only if it is newer than the marked ones.
fn replacement_canary_state<'a>(
    context: &ScheduleContext<'a>,
    name: &'a NodeName,
    replaced: &Replacements<'a>,
) -> CanaryState<'a> {
    let node_state = &context.node_states[name];
    let healthy_period = node_state.observed.and_then(|observation| observation.healthy_period.as_ref());
    let healthy_period = if is_fully_ready(context, node_state) { healthy_period } else { None };
    match healthy_period.map(|period| context.bake_end(period.since)) {
        _ if replaced.begun.contains(name) => CanaryState::Baking(name, None),
        _ if replaced.due.contains(name) => CanaryState::Untried,
        Some(at) if at <= context.now => CanaryState::Passed,
        None if !replaced.newer.contains(name) => CanaryState::Untried,
        at => CanaryState::Baking(name, at),
    }
}
