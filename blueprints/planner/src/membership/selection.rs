//! Selects the next membership change, or the condition that it has to wait for.

use castrum_model::membership::{Member, MemberChange, MemberList, MemberOrigin, PendingMemberChange};
use castrum_model::names::{ComponentName, NodeName, Role};

use super::{can_execute, unhealthy_reason};
use crate::cluster::members::{self, MemberHealth};
use crate::cluster::nodes::{NodeState, NodeStates, NodeUpdates, ReachableNode, is_updating, masters};
use crate::cluster::readiness::{ClusterReadiness, dependency_wait_reason};
use crate::desired::DesiredNode;
use crate::draft::{Draft, Wait};
use crate::infra::resources;
use crate::plan::{BlockedMemberChange, FailureReason, MemberCondition, StepReason, Subject, WaitReason};
use crate::safety::progress::ProgressAnalysis;

/// The inputs for selecting the next membership change.
pub(super) struct ChangeSelector<'n, 'a> {
    pub(super) draft: &'n Draft<'a>,
    pub(super) node_states: &'n NodeStates<'a>,
    pub(super) progress: &'n ProgressAnalysis<'n>,
    pub(super) readiness: &'n ClusterReadiness<'n>,
    pub(super) updates: &'n NodeUpdates<'n>,
    /// The components with changeable membership, in boot order.
    pub(super) names: Vec<&'a ComponentName>,
}

/// The next membership action.
pub(super) enum Selection<'a> {
    /// A change begins by recording this member list.
    Begin { component: &'a ComponentName, member_list: MemberList, reason: StepReason },
    /// A change must wait. The flag says whether the wait can end in this run.
    Wait(Wait, bool),
    /// A change is impossible until an operator intervenes.
    Impossible(Wait, FailureReason),
}

/// A required membership change.
struct RequiredChange<'a> {
    component: &'a ComponentName,
    operation: MemberChange,
    node: NodeName,
    entry: Member,
}

impl<'a> ChangeSelector<'_, 'a> {
    pub(super) fn next(&self) -> Option<Selection<'a>> {
        // Select nothing if all members are dead: none could execute it. Another pass reports them.
        if self.all_members().all(|(name, node, entry)| self.health(name, node, entry) == MemberHealth::Dead)
        {
            return None;
        }
        if let Some(dead) = self.dead_member_removal() {
            return Some(self.remove_unhealthy(&dead));
        }
        let promotion = || self.first_change(MemberChange::Promote, |_, _, entry| entry.is_learner);
        let change = self
            .learner_removal()
            .or_else(|| self.removal(true))
            .or_else(promotion)
            .or_else(|| self.addition())
            .or_else(|| self.removal(false))?;
        if let Some(next) = self.blocker(&change).or_else(|| self.live_config_wait(&change)) {
            return Some(next);
        }
        if self.removes_unhealthy_member(&change) {
            return Some(self.remove_unhealthy(&change));
        }
        self.upgrade_gate_wait(&change).or_else(|| Some(self.begin(&change)))
    }

    /// Delays the replacement of a working master while a node has not been sent its live config. That node may not
    /// know the masters that were replaced earlier, and could be left without any.
    fn live_config_wait(&self, change: &RequiredChange<'a>) -> Option<Selection<'a>> {
        let desired = self.draft.desired;
        let master = desired.nodes.get(&change.node)?;
        // Never delay the removal of a lost master, one that has begun, or one that the rollout waits for.
        let begins = change.operation == MemberChange::Remove
            && !self.is_lost(&change.node)
            && members::is_listed_to_peers(desired, &change.node, master)
            && self.all_members().all(|(_, node, _)| self.node_states.contains_key(node));
        let (node, _) = self.updates.iter().find(|(_, update)| begins && update.withholds_live_config())?;
        let detail = format!("{node} receives it together with a change that has not been rolled out to it");
        // The rollout keeps the run going, if it can.
        Some(Selection::Wait(self.wait(change, MemberCondition::LiveConfig, detail), false))
    }

    fn all_members(&self) -> impl Iterator<Item = (&'a ComponentName, &'a NodeName, &'a Member)> {
        let desired = self.draft.desired;
        let member_lists =
            self.names.iter().filter_map(move |name| Some((*name, members::member_list(desired, name)?)));
        member_lists.flat_map(|(name, member_list)| {
            member_list.members.iter().map(move |(node, entry)| (name, node, entry))
        })
    }

    fn health(&self, component: &ComponentName, node: &NodeName, entry: &Member) -> MemberHealth {
        members::health(self.draft, self.node_states, component, node, entry)
    }

    /// The change that applies `operation` to the first member that matches.
    fn first_change(
        &self,
        operation: MemberChange,
        matches: impl Fn(&ComponentName, &NodeName, &Member) -> bool,
    ) -> Option<RequiredChange<'a>> {
        let (component, node, entry) =
            self.all_members().find(|(name, node, entry)| matches(name, node, entry))?;
        Some(RequiredChange { component, operation, node: node.clone(), entry: entry.clone() })
    }

    fn dead_member_removal(&self) -> Option<RequiredChange<'a>> {
        self.first_change(MemberChange::Remove, |name, node, entry| {
            self.health(name, node, entry) == MemberHealth::Dead
        })
    }

    /// Whether the change removes an unhealthy member. The stack's pre-change checks cannot pass then.
    fn removes_unhealthy_member(&self, change: &RequiredChange<'a>) -> bool {
        change.operation == MemberChange::Remove
            && self.health(change.component, &change.node, &change.entry) != MemberHealth::Healthy
    }

    /// Begins to remove a dead or unhealthy member if a majority of voters is healthy. Else waits or fails.
    fn remove_unhealthy(&self, change: &RequiredChange<'a>) -> Selection<'a> {
        let member_list = &self.draft.desired.state.members()[change.component];
        let health = |node, entry| self.health(change.component, node, entry);
        let healthy =
            member_list.voters().filter(|(node, entry)| health(node, entry) == MemberHealth::Healthy).count();
        let total = member_list.voters().count();
        if healthy > total / 2 {
            return self.begin(change);
        }
        let machine_gone = health(&change.node, &change.entry) == MemberHealth::Dead;
        let reason = FailureReason::NoMajority { node: change.node.clone(), machine_gone, healthy, total };
        let wait = self.wait(change, MemberCondition::Majority, reason.to_string());
        let dead =
            member_list.members.iter().filter(|(node, entry)| health(node, entry) == MemberHealth::Dead);
        if dead.count() * 2 >= total {
            return Selection::Impossible(wait, reason);
        }
        // The wait can end only if some voter is unhealthy but neither dead nor lost, and so may recover.
        let may_recover =
            |(node, entry)| matches!(health(node, entry), MemberHealth::Unhealthy(_)) && !self.is_lost(node);
        Selection::Wait(wait, member_list.voters().any(may_recover))
    }

    /// The removal of a learner that should no longer be a member. It may never catch up enough to be
    /// promoted.
    fn learner_removal(&self) -> Option<RequiredChange<'a>> {
        let is_leaving = |node: &NodeName| !members::remains_master(self.draft.desired, node);
        self.first_change(MemberChange::Remove, |_, node, entry| entry.is_learner && is_leaving(node))
    }

    /// The addition of a declared master that is ready to become a member.
    fn addition(&self) -> Option<RequiredChange<'a>> {
        let desired = self.draft.desired;
        let is_joining = |state: &NodeState<'_>| !state.failed && !desired.is_replaced(&state.node.machine);
        let masters = || masters(self.node_states).filter(|(_, state)| is_joining(state));
        self.names.iter().find_map(|component| {
            let member_list = members::member_list(self.draft.desired, component)?;
            let mut non_members = masters().filter(|(node, _)| !member_list.members.contains_key(*node));
            non_members.find_map(|(name, node_state)| {
                let live = ReachableNode { name, node_state, heartbeat: node_state.heartbeat? };
                let entry =
                    Member { address: node_state.address?, origin: MemberOrigin::Added, is_learner: true };
                let ready = dependency_wait_reason(self.draft, self.readiness, &live, component).is_none();
                let node = name.clone();
                ready.then_some(RequiredChange { component, operation: MemberChange::Add, node, entry })
            })
        })
    }

    /// The removal of a member that is undeclared or marked for replacement, once all other declared masters
    /// are members. Replacements run one at a time. With `only_lost`, selects only members that cannot
    /// become healthy, and does not wait for the other masters, because such members would block additions.
    fn removal(&self, only_lost: bool) -> Option<RequiredChange<'a>> {
        let desired = self.draft.desired;
        let missing =
            || desired.masters().filter(|(name, node)| !members::is_listed_to_peers(desired, name, node));
        // Continue with the replacement that is furthest along: a node that has left all member lists is
        // about to be re-created.
        let replaced = missing().filter(|(_, node)| desired.is_replaced(&node.machine));
        let begun = replaced.min_by_key(|(name, _)| !members::is_non_member(desired, name));

        // Ignore masters that are being replaced, since they cannot rejoin until they have left every
        // component.
        let complete = missing().all(|(_, node)| desired.is_replaced(&node.machine));
        if !(complete || only_lost) {
            return None;
        }

        let is_leaving = |name: &NodeName| match desired.nodes.get(name) {
            _ if only_lost => self.is_due_for_removal(name),
            Some(node) if node.role == Role::Master => {
                desired.is_replaced(&node.machine) && begun.is_none_or(|(begun, _)| begun == name)
            }
            _ => true,
        };

        // Remove the node from dependent components before removing it from their dependencies.
        self.names.iter().rev().find_map(|component| {
            let member_list = members::member_list(desired, component)?;
            // Remove unhealthy members first, because the others must be healthy during a removal.
            let is_unhealthy = |(node, entry): &(&'a NodeName, &'a Member)| {
                self.health(component, node, entry) != MemberHealth::Healthy
            };
            let lost = |member: &(&'a NodeName, &'a Member)| self.is_lost(member.0) && is_unhealthy(member);
            let leaving = member_list.members.iter().filter(|(node, _)| is_leaving(node));
            let mut candidates = leaving.filter(|member| !only_lost || lost(member));
            let (node, entry) = candidates.clone().find(is_unhealthy).or_else(|| candidates.next_back())?;

            let operation = MemberChange::Remove;
            let node = node.clone();
            let entry = entry.clone();
            Some(RequiredChange { component, operation, node, entry })
        })
    }

    /// What `change` must wait for: replacement resources, an unhealthy member or an updating master.
    fn blocker(&self, change: &RequiredChange<'a>) -> Option<Selection<'a>> {
        if change.operation == MemberChange::Remove
            && let Some((wait, can_progress)) = resources::replacement_blocker(self.draft, &change.node)
        {
            return Some(Selection::Wait(wait, can_progress));
        }

        // Lost members that are all due for removal must not block each other.
        let lost = self.removes_unhealthy_member(change) && self.is_lost(&change.node);
        let is_leaving = |node: &NodeName| {
            *node == change.node && change.operation == MemberChange::Remove
                || lost && self.is_lost(node) && self.is_due_for_removal(node)
        };
        // On the joining node, ignore dependents of the joined component: they cannot be healthy yet.
        let renderer = &self.draft.desired.renderer;
        let is_expected_unhealthy = |member: &ComponentName, node: &NodeName| {
            let is_joining = change.operation == MemberChange::Add && *node == change.node;
            is_joining && renderer.requires(member).contains(change.component)
        };

        let mut others = self
            .all_members()
            .filter(|(member, node, _)| !is_leaving(node) && !is_expected_unhealthy(member, node));
        let unhealthy = others
            .find_map(|(name, node, entry)| Some((node, unhealthy_reason(self.health(name, node, entry))?)));
        if let Some((node, reason)) = unhealthy {
            // Give up for this run if the unhealthy member cannot recover, or any site could not be listed.
            let can_progress = self.draft.observed.unobserved.is_empty() && !self.is_lost(node);
            let wait = self.wait(change, MemberCondition::OtherMembers, reason);
            return Some(Selection::Wait(wait, can_progress));
        }

        if let Some((node, _)) = masters(self.node_states).find(|(_, state)| is_updating(state)) {
            let detail = format!("{node} has not applied its latest manifest");
            return Some(Selection::Wait(self.wait(change, MemberCondition::MasterRollout, detail), true));
        }
        None
    }

    /// Whether the node must stop being a member on its current machine. This includes masters that only stay
    /// until new ones have joined.
    fn is_due_for_removal(&self, node: &NodeName) -> bool {
        let desired = self.draft.desired;
        let is_undeclared = |node: &DesiredNode| !desired.resources.contains_key(&node.machine);
        !members::remains_master(desired, node) || desired.nodes.get(node).is_some_and(is_undeclared)
    }

    /// Whether the node cannot become healthy in this run.
    fn is_lost(&self, node: &NodeName) -> bool {
        self.progress.is_stuck(node) || !self.may_report(node)
    }

    /// Whether the node may still send a heartbeat in this run: its machine is declared, or the heartbeat
    /// timeout has not passed since its last heartbeat or since listening began.
    fn may_report(&self, node: &NodeName) -> bool {
        let observed = self.draft.observed;
        let declared = &self.draft.desired.resources;
        let is_declared = |node_state: &NodeState<'_>| declared.contains_key(&node_state.node.machine);
        let timeout_ms = u64::from(self.draft.desired.limits.heartbeat_seconds) * 1000;
        let listens = observed.listening_since.is_none_or(|since| self.draft.now.since(since) < timeout_ms);
        let recent = observed.recent_heartbeat(node, &self.draft.desired.limits, self.draft.now).is_some();
        self.node_states.get(node).is_some_and(is_declared) || listens || recent
    }

    /// The wait for a pre-change check (upgrade gate) that a voting member has not passed, if any.
    fn upgrade_gate_wait(&self, change: &RequiredChange<'a>) -> Option<Selection<'a>> {
        let unmet =
            members::unmet_upgrade_gate(self.draft, self.node_states, change.component, Some(&change.node))?;
        let timeout_ms = u64::from(self.draft.desired.limits.ready_seconds) * 1000;
        let can_progress = unmet.since.plus(timeout_ms) > self.draft.now;
        let wait = self.wait(change, MemberCondition::UpgradeGate { gate: unmet.gate }, unmet.detail);
        Some(Selection::Wait(wait, can_progress))
    }

    /// Begins the change on an executor, or stalls without one.
    fn begin(&self, change: &RequiredChange<'a>) -> Selection<'a> {
        let &RequiredChange { component, operation, ref node, ref entry } = change;
        let member_list = &self.draft.desired.state.members()[component];
        let Some(executor) = self.choose_executor(change) else {
            let detail = format!("no member is available to {operation} {node}");
            return Selection::Wait(self.wait(change, MemberCondition::Executor, detail), false);
        };
        let reason = StepReason::MemberChangeRequested {
            executor: executor.clone(),
            change: operation,
            node: node.clone(),
        };
        let node = node.clone();
        let address = entry.address;
        let member_list =
            member_list.begin_change(PendingMemberChange { executor, kind: operation, node, address });
        Selection::Begin { component, member_list, reason }
    }

    /// Chooses another healthy voter to run the change. It must not have rolled back, since the manifest that
    /// carries the operation would retry the rolled-back change.
    fn choose_executor(&self, change: &RequiredChange<'a>) -> Option<NodeName> {
        let is_eligible = |(node, entry): &(&NodeName, &Member)| {
            **node != change.node
                && self.node_states.get(*node).is_some_and(can_execute)
                && self.health(change.component, node, entry) == MemberHealth::Healthy
        };
        let member_list = &self.draft.desired.state.members()[change.component];
        member_list.voters().find(is_eligible).map(|(node, _)| node.clone())
    }

    fn wait(&self, change: &RequiredChange<'_>, condition: MemberCondition, last_seen: String) -> Wait {
        let component = change.component.clone();
        let node = change.node.clone();
        let subject = Subject::Members { component: component.clone() };
        let blocked =
            BlockedMemberChange { component, condition, change: change.operation, node: node.clone() };
        let waits_for = WaitReason::BeforeMemberChange(blocked);
        Wait { subject, waits_for, last_seen, since: self.draft.observed.taken_at, node: Some(node) }
    }
}
