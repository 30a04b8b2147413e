//! Schedules agents: one canary per group, then bounded batches.
//!
//! A batch leaves enough public agents, half of each private group, and one node per group and zone in service. While several
//! nodes are being changed, there is a margin for one more failure.

pub(crate) mod batches;
mod failures;

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::availability::Availability;
use castrum_model::names::{ComponentName, GroupName, NodeName, Role, Timestamp};
use castrum_model::status::Phase;

use super::{Schedule, ScheduleContext, ScheduleHold};
use crate::cluster::nodes::{
    AgentChange, NodeState, NodeUpdate, all_healthy, describe_health, is_healthy, is_ready, is_updating,
};
use crate::plan::{NodeList, WaitReason};
use crate::rollout::replacement::Replacements;
use crate::safety::disruption::min_serving_in_group;
use failures::UpdateFailure;

/// Schedules all agents, given the masters that must wait in `refused`.
pub(super) fn schedule<'a>(
    context: &ScheduleContext<'a>,
    mut refused: BTreeMap<&'a NodeName, ScheduleHold>,
) -> Schedule<'a> {
    let mut agents = AgentScheduler::for_updates(context, &refused);
    let batch_rollbacks = agents.schedule_rollbacks(&mut refused);
    // Healthy nodes go first, so that a failing canary points to the change and not to the node.
    let due = context.updates(|role| role != Role::Master).filter(|(_, update)| update.is_due());
    let mut due: Vec<_> = due.collect();
    due.sort_by_key(|(node, _)| (!agents.serving.contains(*node), *node));
    for (node, update) in &due {
        match agents.check_update(node, update) {
            Ok(()) => agents.begin(node),
            Err(refusal) => drop(refused.insert(node, *refusal)),
        }
    }
    due.retain(|(node, update)| !refused.contains_key(node) && !update.differing.is_empty());
    Schedule { batch: agents.batch(&due), refused, batch_rollbacks }
}

/// Schedules agent replacements like updates, except that a node counts as unavailable until its new machine
/// is healthy.
pub(super) fn schedule_replacements<'a>(
    context: &ScheduleContext<'a>,
    replaced: &Replacements<'a>,
) -> BTreeMap<&'a NodeName, ScheduleHold> {
    let mut agents = AgentScheduler::for_replacements(context, replaced);
    let masters = wait_for_masters(context, replaced);
    let mut refused = BTreeMap::new();
    let agent = |node: &&&NodeName| context.desired.nodes[**node].role != Role::Master;
    let due = replaced.due.iter().filter(agent).filter(|node| !replaced.begun.contains(*node));
    let mut due: Vec<&NodeName> = due.copied().collect();
    due.sort_by_key(|node| (!agents.serving.contains(node), *node));
    for node in due {
        let admitted = match &masters {
            Some(refusal) => Err(refusal.clone()),
            None => agents.check_disruption(node),
        };
        match admitted {
            Ok(()) => agents.begin(node),
            Err(refusal) => drop(refused.insert(node, *refusal)),
        }
    }
    refused
}

/// The wait for masters that are unhealthy or must be replaced first, if any.
fn wait_for_masters(context: &ScheduleContext<'_>, replaced: &Replacements<'_>) -> Option<Box<ScheduleHold>> {
    let masters = context.nodes(|role| role == Role::Master);
    let awaited =
        masters.filter(|(name, s)| replaced.due.contains(name) || !(s.failed || is_fully_ready(context, s)));
    let awaited: Vec<&NodeName> = awaited.map(|(name, _)| name).collect();
    let can_progress = context.any_can_progress(awaited.iter().copied());
    (!awaited.is_empty()).then(|| {
        ScheduleHold::new(WaitReason::HealthyMasters { nodes: NodeList::new(awaited) }, can_progress)
    })
}

/// How far a change has been validated in a group.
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
    /// The nodes that are updating or unhealthy. Failed nodes are excluded, so that they do not block others.
    busy: BTreeSet<&'a NodeName>,
    /// The busy nodes that already have their change and can still become healthy in this run.
    trying: BTreeSet<&'a NodeName>,
    /// The nodes that this rollout has taken out of service and that should return.
    taken_down: BTreeSet<&'a NodeName>,
    failures: Vec<UpdateFailure<'a>>,
    canary_states: BTreeMap<(Role, &'a GroupName), CanaryState<'a>>,
    /// The nodes that are serving.
    serving: BTreeSet<&'a NodeName>,
    parts: BTreeMap<CapacityScope<'a>, Capacity<'a>>,
    /// The masters that are not up to date, each with whether it can be updated in this run.
    masters: Vec<(&'a NodeName, &'a NodeUpdate<'a>, bool)>,
    /// The minimum number of public agents that must keep serving.
    min_public: usize,
}

impl<'n, 'a> AgentScheduler<'n, 'a> {
    fn for_updates(context: &'n ScheduleContext<'a>, refused: &BTreeMap<&'a NodeName, ScheduleHold>) -> Self {
        let all = || context.nodes(|role| role != Role::Master);
        let busy = all().filter(|(_, s)| s.heartbeat.is_some() && !s.failed && !is_ready(context.desired, s));
        let mut canary_states = BTreeMap::new();
        for (name, node_state) in all() {
            let canary_state = canary_states
                .entry((node_state.node.next_role, &node_state.node.group))
                .or_insert(CanaryState::Untried);
            *canary_state = furthest(*canary_state, canary_state_of(context, name));
        }
        let can_update = |node: &NodeName| {
            refused.get(node).map_or_else(|| !context.progress.is_stuck(node), |r| r.can_progress)
        };
        let behind = context.updates(|role| role == Role::Master).filter(|(_, update)| update.is_behind());
        let masters = behind.map(|(node, update)| (node, update, can_update(node))).collect();
        let (busy, serving): (BTreeSet<_>, _) = (
            busy.map(|(name, _)| name).collect(),
            all().filter(|(name, s)| serves(context, name, s) && !is_starting_components(context, name)),
        );
        let serving = serving.map(|(name, _)| name).collect();
        let trying = busy.iter().copied().filter(|name| is_trying(context, name)).collect();
        let (parts, min_public) = (BTreeMap::new(), min_public_agents(context));
        let taken_down = busy.iter().copied().filter(|name| is_taken_down(context, name)).collect();
        let failures = failures::all(context);
        let mut agents = Self {
            context,
            busy,
            trying,
            taken_down,
            failures,
            canary_states,
            serving,
            parts,
            masters,
            min_public,
        };
        agents.count_capacity();
        agents
    }

    /// The scheduler for replacements. Nodes that are missing or being decommissioned count as unavailable. A
    /// failed node blocks the others if its machine is newer than theirs, because their new machines would
    /// fail too.
    fn for_replacements(context: &'n ScheduleContext<'a>, replaced: &Replacements<'a>) -> Self {
        let all = || context.nodes(|role| role != Role::Master);
        let is_available =
            |(name, s): &(&NodeName, &NodeState<'_>)| serves(context, name, s) && is_fully_ready(context, s);
        let blocks_others = |(name, s): &(&NodeName, &NodeState<'_>)| {
            !is_available(&(name, s)) && (!s.failed || replaced.newer.contains(name))
        };
        let serving = all().filter(is_available).map(|(name, _)| name).collect();
        let busy: BTreeSet<_> = all().filter(blocks_others).map(|(name, _)| name).collect();
        let mut canary_states = BTreeMap::new();
        for (name, node_state) in all() {
            let canary_state = canary_states
                .entry((node_state.node.next_role, &node_state.node.group))
                .or_insert(CanaryState::Untried);
            *canary_state = furthest(*canary_state, replacement_canary_state(context, name, replaced));
        }
        let (parts, masters, trying, failures) = (BTreeMap::new(), Vec::new(), BTreeSet::new(), Vec::new());
        // Also wait for the new machine of a node that was already deleted.
        let returning =
            busy.iter().filter(|name| replaced.newer.contains(*name) && !context.progress.is_stuck(name));
        let (min_public, taken_down) =
            (min_public_agents(context), replaced.begun.iter().chain(returning).copied().collect());
        let mut agents = Self {
            context,
            busy,
            trying,
            taken_down,
            failures,
            canary_states,
            serving,
            parts,
            masters,
            min_public,
        };
        agents.count_capacity();
        agents
    }

    fn count_capacity(&mut self) {
        for (name, _) in self.context.nodes(|role| role != Role::Master) {
            let serves = self.serving.contains(name);
            let awaited = !serves && self.context.can_return(name);
            for part in self.scopes_of(name) {
                let capacity = self.parts.entry(part).or_default();
                capacity.all += 1;
                capacity.serving += usize::from(serves);
                capacity.returning.extend(awaited.then_some(name));
            }
        }
    }

    /// The node's two capacity scopes: its group, and its zone within the group.
    fn scopes_of(&self, node: &NodeName) -> [CapacityScope<'a>; 2] {
        let node = self.context.node_states[node].node;
        [(&node.group, None), (&node.group, Some(self.context.desired.zone_of(node).unwrap_or_default()))]
    }

    fn begin(&mut self, node: &'a NodeName) {
        let served = usize::from(self.serving.remove(node));
        self.taken_down.extend((served > 0).then_some(node));
        for part in self.scopes_of(node) {
            let capacity = self.parts.entry(part).or_default();
            capacity.serving -= served;
            capacity.returning.insert(node);
        }
        self.busy.insert(node);
        let canary_state = self.canary_states.entry(self.key(node)).or_insert(CanaryState::Untried);
        *canary_state = furthest(*canary_state, CanaryState::Baking(node, None));
    }

    fn key(&self, node: &NodeName) -> (Role, &'a GroupName) {
        let node = self.context.node_states[node].node;
        (node.next_role, &node.group)
    }

    fn check_update(&self, node: &NodeName, update: &NodeUpdate<'_>) -> Result<(), Box<ScheduleHold>> {
        self.check_masters_first(update)?;
        let failed = |failure: &&UpdateFailure<'_>| failure.blocks(self.context, node, update);
        if let Some(failure) = self.failures.iter().find(failed) {
            return Err(failure.refusal(self.context));
        }
        // Wait for the result of the previous batch before starting the next, because a failure can take time
        // to show.
        let trying = self.trying.iter().any(|other| shares_change(self.context, other, update));
        if trying && !self.busy.contains(node) {
            return Err(self.wait_for_others());
        }
        self.check_disruption(node)
    }

    fn check_disruption(&self, node: &NodeName) -> Result<(), Box<ScheduleHold>> {
        self.check_canary(node)?;
        let room = self.context.desired.limits.max_unavailable as usize;
        if !self.busy.contains(node) && self.busy.len() >= room {
            return Err(self.wait_for_others());
        }
        self.check_group_capacity(node)?;
        self.check_public_capacity(node)
    }

    fn wait_for_others(&self) -> Box<ScheduleHold> {
        ScheduleHold::new(WaitReason::OtherNodes, self.context.any_can_progress(self.busy.iter().copied()))
    }

    /// Masters must have the change, and any change of its dependencies, before agents get it.
    fn check_masters_first(&self, update: &NodeUpdate<'_>) -> Result<(), Box<ScheduleHold>> {
        let differing = &update.differing;
        let below =
            |name: &&ComponentName| differing.iter().any(|changed| self.context.depends_on(changed, name));
        let agents =
            |master: &NodeUpdate<'_>| update.agent != AgentChange::None && master.agent != AgentChange::None;
        let behind =
            self.masters.iter().filter(|(_, master, _)| master.differing.iter().any(below) || agents(master));
        let behind: Vec<_> = behind.collect();
        if !behind.is_empty() {
            let waits_for =
                WaitReason::MasterRollout { nodes: NodeList::new(behind.iter().map(|(node, ..)| *node)) };
            return Err(ScheduleHold::new(waits_for, behind.iter().any(|(.., can_update)| *can_update)));
        }
        let runs_on_masters =
            |name: &ComponentName| self.context.desired.role_components[&Role::Master].contains(name);
        let reachable =
            self.context.nodes(|role| role == Role::Master).filter(|(_, s)| s.heartbeat.is_some());
        let unhealthy = reachable
            .filter(|(_, s)| differing.iter().any(|name| runs_on_masters(name) && !is_healthy(s, name)));
        let unhealthy: Vec<&NodeName> = unhealthy.map(|(node, _)| node).collect();
        if unhealthy.is_empty() {
            return Ok(());
        }
        let can_progress = self.context.any_can_progress(unhealthy.iter().copied());
        Err(ScheduleHold::new(
            WaitReason::MasterRolloutHealth { nodes: NodeList::new(unhealthy) },
            can_progress,
        ))
    }

    fn check_canary(&self, node: &NodeName) -> Result<(), Box<ScheduleHold>> {
        let (role, group) = self.key(node);
        let own = self.canary_states.get(&(role, group)).copied().unwrap_or(CanaryState::Untried);
        let tried = |canary_state: &CanaryState<'a>| match canary_state {
            CanaryState::Baking(node, at) => Some((*node, *at)),
            CanaryState::Untried | CanaryState::Passed => None,
        };
        let others = || self.canary_states.iter().filter(|((other_role, _), _)| *other_role == role);
        let awaited = match own {
            CanaryState::Passed => None,
            CanaryState::Baking(..) => tried(&own),
            // Only one canary per role runs at a time.
            CanaryState::Untried => others().find_map(|(_, canary_state)| tried(canary_state)),
        };
        let Some((canary, wake)) = awaited.filter(|(canary, _)| *canary != node) else { return Ok(()) };
        let seconds = self.context.desired.limits.min_ready_seconds;
        Err(Box::new(ScheduleHold {
            wake,
            last_seen: self.context.node_states[canary]
                .heartbeat
                .map(|heartbeat| describe_health(&self.context.desired.renderer, heartbeat)),
            ..*ScheduleHold::new(
                WaitReason::Canary { node: canary.clone(), seconds },
                !self.context.progress.is_stuck(canary),
            )
        }))
    }

    /// The extra node that must stay in service while several nodes are down, to tolerate one more failure.
    fn margin(&self, node: &NodeName, counts: impl Fn(&NodeName) -> bool) -> usize {
        usize::from(self.taken_down.iter().any(|other| *other != node && counts(other)))
    }

    /// Checks that another node of the group keeps serving in the zone, and that half of a private group
    /// does. Only waits if an unavailable node can still return.
    fn check_group_capacity(&self, node: &NodeName) -> Result<(), Box<ScheduleHold>> {
        let private = self.context.node_states[node].node.role == Role::Agent;
        for part in self.scopes_of(node).into_iter().filter(|_| self.serving.contains(node)) {
            let capacity = &self.parts[&part];
            let minimum = match part.1 {
                None if private => {
                    min_serving_in_group(capacity.all)
                        + self.margin(node, |other| self.scopes_of(other)[0] == part)
                }
                None | Some("") => continue,
                Some(_) => 1,
            };
            if capacity.serving > minimum || capacity.returning.iter().all(|other| *other == node) {
                continue;
            }
            let waits_for = match part {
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
    fn check_public_capacity(&self, node: &NodeName) -> Result<(), Box<ScheduleHold>> {
        if self.context.node_states[node].node.role != Role::PublicAgent || !self.serving.contains(node) {
            return Ok(());
        }
        let all: Vec<&NodeName> =
            self.context.nodes(|role| role == Role::PublicAgent).map(|(name, _)| name).collect();
        let minimum = self.min_public + self.margin(node, |other| all.contains(&other));
        let left = all.iter().filter(|name| self.serving.contains(*name)).count() - 1;
        if left >= minimum {
            return Ok(());
        }
        let away = all.into_iter().filter(|name| !self.serving.contains(name));
        let becoming_public = self.context.nodes(|role| role == Role::Agent);
        let becoming_public =
            becoming_public.filter(|(_, s)| s.node.next_role == Role::PublicAgent).map(|(name, _)| name);
        let waits_for = WaitReason::PublicCapacity { minimum, serving: left };
        Err(ScheduleHold::new(waits_for, self.context.any_can_progress(away.chain(becoming_public))))
    }
}

/// The minimum number of public agents that must keep serving. A node that is leaving the role waits for its
/// successors.
fn min_public_agents(context: &ScheduleContext<'_>) -> usize {
    let is_public = |role: Role| role == Role::PublicAgent;
    let nodes = || context.node_states.values().map(|node_state| node_state.node);
    let declared = nodes().filter(|node| is_public(node.next_role)).count();
    let all = nodes().filter(|node| is_public(node.role) || is_public(node.next_role)).count();
    match declared {
        0 => 0,
        _ => context.desired.limits.min_public_agents(declared).max(usize::from(all > 1)),
    }
}

/// Whether the fully updated `node` received any part of the change that is still pending in `still`.
fn shares_change(context: &ScheduleContext<'_>, node: &NodeName, still: &NodeUpdate<'_>) -> bool {
    let components = &context.desired.role_components[&context.node_states[node].node.role];
    still.agent != AgentChange::None || still.differing.iter().any(|name| components.contains(name))
}

/// Whether an unhealthy node has its change and can still become healthy in this run. A node that is still
/// draining has not changed anything yet.
fn is_trying(context: &ScheduleContext<'_>, name: &NodeName) -> bool {
    let status = context.node_states[name].heartbeat.map(|heartbeat| &heartbeat.status);
    let availability = status.and_then(|status| status.availability.as_ref());
    // A container engine that fails to start cannot report that the drain is complete either.
    let mut phases = status.into_iter().flat_map(|status| status.components.values()).map(|it| it.phase);
    let untouched = phases.all(|phase| phase <= Phase::Waiting || phase == Phase::Healthy);
    let drains = untouched
        && availability.is_some_and(|availability| {
            availability.desired == Availability::Drained && !availability.reached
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

/// Whether the node counts as capacity. A node that rolled back or never applied its change still serves with
/// its old release.
fn serves(context: &ScheduleContext<'_>, name: &NodeName, node_state: &NodeState<'_>) -> bool {
    let idle = !is_updating(node_state) || context.progress.is_stuck(name);
    !node_state.failed && idle && all_healthy(node_state) && !context.departing.contains(name)
}

/// Whether the node has a machine, is ready, and runs all components of its role. The heartbeat alone is not
/// enough, because it outlives a deleted machine.
fn is_fully_ready(context: &ScheduleContext<'_>, node_state: &NodeState<'_>) -> bool {
    let runs = |name: &ComponentName| {
        node_state.heartbeat.is_some_and(|heartbeat| heartbeat.status.components.contains_key(name))
    };
    node_state.address.is_some()
        && is_ready(context.desired, node_state)
        && context.desired.role_components[&node_state.node.role].iter().all(runs)
}

/// The more advanced of two canary states.
fn furthest<'a>(one: CanaryState<'a>, other: CanaryState<'a>) -> CanaryState<'a> {
    match (one, other) {
        (CanaryState::Passed, _) | (_, CanaryState::Passed) => CanaryState::Passed,
        (CanaryState::Baking(..), _) => one,
        _ => other,
    }
}

/// The canary state of one node. A node that is still booting validates nothing.
fn canary_state_of<'a>(context: &ScheduleContext<'a>, name: &'a NodeName) -> CanaryState<'a> {
    let (node_state, update) = (&context.node_states[name], context.updates.get(name));
    if update.is_some_and(|update| update.failed.is_some()) {
        return CanaryState::Baking(name, None);
    }
    let Some(update) = update.filter(|update| update.is_fully_published()) else {
        return CanaryState::Untried;
    };
    let healthy_period = node_state
        .observed
        .and_then(|observation| observation.healthy_period.as_ref())
        .filter(|healthy_period| healthy_period.content == update.content);
    let passes_at = healthy_period.map(|healthy_period| {
        healthy_period.since.plus(u64::from(context.desired.limits.min_ready_seconds) * 1000)
    });
    // For an unreachable node, only the time until its last heartbeat counts.
    let last_heartbeat_at = node_state
        .observed
        .and_then(|observation| observation.heartbeat.as_ref())
        .map(|heartbeat| heartbeat.at);
    let until =
        if node_state.heartbeat.is_some() { context.now } else { last_heartbeat_at.unwrap_or_default() };
    match passes_at {
        Some(at) if at <= until => CanaryState::Passed,
        at => CanaryState::Baking(name, at.filter(|_| node_state.heartbeat.is_some())),
    }
}

/// The canary state of a node for replacements. An unmarked machine passes once it has been healthy for the
/// bake time. A machine that is newer than the marked ones is baking even while unhealthy.
fn replacement_canary_state<'a>(
    context: &ScheduleContext<'a>,
    name: &'a NodeName,
    replaced: &Replacements<'a>,
) -> CanaryState<'a> {
    if replaced.due.contains(name) {
        return if replaced.begun.contains(name) {
            CanaryState::Baking(name, None)
        } else {
            CanaryState::Untried
        };
    }
    let node_state = &context.node_states[name];
    let healthy_period = node_state
        .observed
        .and_then(|observation| observation.healthy_period.as_ref())
        .filter(|_| is_fully_ready(context, node_state));
    let passes_at = healthy_period.map(|healthy_period| {
        healthy_period.since.plus(u64::from(context.desired.limits.min_ready_seconds) * 1000)
    });
    match passes_at {
        Some(at) if at <= context.now => CanaryState::Passed,
        None if !replaced.newer.contains(name) => CanaryState::Untried,
        at => CanaryState::Baking(name, at),
    }
}
