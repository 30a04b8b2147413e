//! Selects the next membership change, or the condition that it has to wait for.

use castrum_model::membership::{Member, MemberChange, MemberList, PendingMemberChange};
use castrum_model::names::{ComponentName, NodeName, Role};

use super::can_execute;
use crate::cluster::members::{self, MemberHealth};
use crate::cluster::nodes::{NodeState, NodeStates, ReachableNode, is_updating};
use crate::cluster::readiness::{ClusterReadiness, dependency_wait_reason};
use crate::desired::DesiredNode;
use crate::draft::{Draft, Wait};
use crate::infra::resources;
use crate::plan::{FailureReason, MemberCondition, StepReason, Subject, WaitReason};
use crate::safety::progress::ProgressAnalysis;

/// The inputs for selecting the next membership change.
pub(super) struct ChangeSelector<'n, 'a> {
    pub(super) draft: &'n Draft<'a>,
    pub(super) node_states: &'n NodeStates<'a>,
    pub(super) progress: &'n ProgressAnalysis<'n>,
    pub(super) readiness: &'n ClusterReadiness<'n>,
    /// The components with changeable membership, in boot order.
    pub(super) names: Vec<&'a ComponentName>,
}

/// The next membership action.
pub(super) enum Selection<'a> {
    /// A change begins.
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
        // If all members are dead, none can add others. Each one is reported separately.
        if self.all_members().all(|(name, node, entry)| self.health(name, node, entry) == MemberHealth::Dead)
        {
            return None;
        }
        if let Some(dead) = self.dead_member_removal() {
            return Some(self.remove_unhealthy(&dead));
        }
        let growth = || self.promotion().or_else(|| self.addition());
        let lost = || self.removal(true);
        let change = self.learner_removal().or_else(lost).or_else(growth).or_else(|| self.removal(false))?;
        if let Some(next) = self.blocker(&change) {
            return Some(next);
        }
        Some(if self.removes_unhealthy_member(&change) {
            self.remove_unhealthy(&change)
        } else {
            self.begin(&change)
        })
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

    fn dead_member_removal(&self) -> Option<RequiredChange<'a>> {
        let (component, node, entry) = self
            .all_members()
            .find(|(name, node, entry)| self.health(name, node, entry) == MemberHealth::Dead)?;
        let (operation, node, entry) = (MemberChange::Remove, node.clone(), entry.clone());
        Some(RequiredChange { component, operation, node, entry })
    }

    /// Whether the change removes an unhealthy member. Upgrade gates cannot pass then, so they are skipped.
    fn removes_unhealthy_member(&self, change: &RequiredChange<'a>) -> bool {
        change.operation == MemberChange::Remove
            && self.health(change.component, &change.node, &change.entry) != MemberHealth::Healthy
    }

    /// Removes a dead or unhealthy member, provided that a majority is healthy.
    fn remove_unhealthy(&self, change: &RequiredChange<'a>) -> Selection<'a> {
        let member_list = &self.draft.desired.state.members()[change.component];
        let is_healthy = |(node, entry): &(&NodeName, &Member)| {
            self.health(change.component, node, entry) == MemberHealth::Healthy
        };
        let (healthy, all) = (member_list.voters().filter(is_healthy).count(), member_list.voters().count());
        if healthy <= all / 2 {
            let machine_gone =
                self.health(change.component, &change.node, &change.entry) == MemberHealth::Dead;
            let reason =
                FailureReason::NoMajority { node: change.node.clone(), machine_gone, healthy, total: all };
            let wait = self.wait(change, MemberCondition::Majority, reason.to_string());
            let gone = member_list
                .members
                .iter()
                .filter(|(node, entry)| self.health(change.component, node, entry) == MemberHealth::Dead);
            // Unhealthy members may recover unless they are stalled. Dead members cannot.
            let may_recover = |(node, entry): (&NodeName, &Member)| {
                let unhealthy =
                    matches!(self.health(change.component, node, entry), MemberHealth::Unhealthy(_));
                unhealthy && !self.progress.is_stuck(node) && self.may_report(node)
            };
            let can_progress = member_list.voters().any(may_recover);
            return if gone.count() * 2 >= all {
                Selection::Impossible(wait, reason)
            } else {
                Selection::Wait(wait, can_progress)
            };
        }
        self.begin(change)
    }

    /// The removal of a learner that should no longer be a member. It may never catch up enough to be
    /// promoted.
    fn learner_removal(&self) -> Option<RequiredChange<'a>> {
        let is_leaving = |node: &NodeName| !members::remains_master(self.draft.desired, node);
        let (component, node, entry) =
            self.all_members().find(|(_, node, entry)| entry.is_learner && is_leaving(node))?;
        let (operation, node, entry) = (MemberChange::Remove, node.clone(), entry.clone());
        Some(RequiredChange { component, operation, node, entry })
    }

    /// The promotion of a learner to a voting member.
    fn promotion(&self) -> Option<RequiredChange<'a>> {
        let (component, node, entry) = self.all_members().find(|(_, _, entry)| entry.is_learner)?;
        let (operation, node, entry) = (MemberChange::Promote, node.clone(), entry.clone());
        Some(RequiredChange { component, operation, node, entry })
    }

    /// The addition of a declared master that is ready to become a member.
    fn addition(&self) -> Option<RequiredChange<'a>> {
        let desired = self.draft.desired;
        let is_joining = |s: &NodeState<'_>| {
            s.node.role == Role::Master && !s.failed && !desired.is_replaced(&s.node.machine)
        };
        let masters = || self.node_states.iter().filter(|(_, s)| is_joining(s));
        self.names.iter().find_map(|component| {
            let member_list = members::member_list(self.draft.desired, component)?;
            masters().filter(|(node, _)| !member_list.members.contains_key(**node)).find_map(
                |(name, node_state)| {
                    let live = ReachableNode { name, node_state, heartbeat: node_state.heartbeat? };
                    let (address, learning) = (node_state.address?, true);
                    let ready =
                        dependency_wait_reason(self.draft, self.readiness, &live, component).is_none();
                    let entry = Member {
                        address,
                        origin: castrum_model::membership::MemberOrigin::Added,
                        is_learner: learning,
                    };
                    let (operation, node) = (MemberChange::Add, (*name).clone());
                    ready.then_some(RequiredChange { component, operation, node, entry })
                },
            )
        })
    }

    /// The removal of a member that is undeclared or marked for replacement, once all other declared masters
    /// are members. Replacements run one at a time. With `only_lost`, selects lost members without waiting,
    /// because they would block additions.
    fn removal(&self, only_lost: bool) -> Option<RequiredChange<'a>> {
        let desired = self.draft.desired;
        let masters = || desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
        let mut missing = masters().filter(|(name, node)| !members::is_listed_to_peers(desired, name, node));
        // Continue with the replacement that is furthest along: a node that has left all member lists is
        // about to be re-created.
        let replaced = missing.clone().filter(|(_, node)| desired.is_replaced(&node.machine));
        let begun = replaced.min_by_key(|(name, _)| !members::is_non_member(desired, name));
        // Ignore masters that are being replaced, since they cannot rejoin until they have left every
        // component.
        let complete = !missing.any(|(_, node)| !desired.is_replaced(&node.machine));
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
        // Leave dependent components before their dependencies.
        self.names.iter().rev().find_map(|component| {
            let member_list = members::member_list(desired, component)?;
            // Remove unhealthy members first, because the others must be healthy during a removal.
            let is_unhealthy = |(node, entry): &(&'a NodeName, &'a Member)| {
                self.health(component, node, entry) != MemberHealth::Healthy
            };
            let lost = |it: &(&'a NodeName, &'a Member)| self.is_lost(it.0) && is_unhealthy(it);
            let mut candidates =
                member_list.members.iter().filter(|it| is_leaving(it.0) && (!only_lost || lost(it)));
            let (node, entry) = candidates.clone().find(is_unhealthy).or_else(|| candidates.next_back())?;
            let (operation, node, entry) = (MemberChange::Remove, node.clone(), entry.clone());
            Some(RequiredChange { component, operation, node, entry })
        })
    }

    /// The wait before `change` can begin, or `None` if it can begin now.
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
        // A component that depends on the one being joined cannot be healthy on the node yet.
        let renderer = &self.draft.desired.renderer;
        let is_expected_unhealthy = |member: &ComponentName, node: &NodeName| {
            let admits = change.operation == MemberChange::Add && *node == change.node;
            admits && renderer.requires(member).contains(change.component)
        };
        let mut others = self
            .all_members()
            .filter(|(member, node, _)| !is_leaving(node) && !is_expected_unhealthy(member, node));
        let unhealthy = others.find_map(|(name, node, entry)| match self.health(name, node, entry) {
            MemberHealth::Unhealthy(why) => Some((node, why)),
            MemberHealth::Healthy | MemberHealth::Dead => None,
        });
        if let Some((node, why)) = unhealthy {
            // An undeclared, unreachable node may never report again.
            let hidden = !self.draft.observed.unobserved.is_empty();
            let can_progress = !hidden && !self.progress.is_stuck(node) && self.may_report(node);
            let wait = self.wait(change, MemberCondition::OtherMembers, why);
            return Some(Selection::Wait(wait, can_progress));
        }
        if let Some(node) =
            self.node_states.iter().find(|(_, s)| s.node.role == Role::Master && is_updating(s))
        {
            let detail = format!("{} has not applied its latest manifest", node.0);
            return Some(Selection::Wait(self.wait(change, MemberCondition::MasterRollout, detail), true));
        }
        self.upgrade_gate_wait(change)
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

    /// Whether the node may still send a heartbeat in this run: its machine is declared and will be powered
    /// on, or the heartbeat timeout has not passed yet.
    fn may_report(&self, node: &NodeName) -> bool {
        let (observed, declared) = (self.draft.observed, &self.draft.desired.resources);
        let is_declared = |node_state: &NodeState<'_>| declared.contains_key(&node_state.node.machine);
        let timeout_ms = u64::from(self.draft.desired.limits.heartbeat_seconds) * 1000;
        let listens = observed.listening_since.is_none_or(|since| self.draft.now.since(since) < timeout_ms);
        let heartbeat = observed.nodes.get(node).and_then(|observation| observation.heartbeat.as_ref());
        let recent = heartbeat.is_some_and(|heartbeat| self.draft.now.since(heartbeat.at) < timeout_ms);
        self.node_states.get(node).is_some_and(is_declared) || listens || recent
    }

    /// The wait for the component's upgrade gates on its voting members, if any is unmet.
    fn upgrade_gate_wait(&self, change: &RequiredChange<'a>) -> Option<Selection<'a>> {
        if self.removes_unhealthy_member(change) {
            return None;
        }
        let unmet =
            members::unmet_upgrade_gate(self.draft, self.node_states, change.component, Some(&change.node))?;
        let timeout_ms = u64::from(self.draft.desired.limits.ready_seconds) * 1000;
        let can_progress = unmet.since.plus(timeout_ms) > self.draft.now;
        Some(Selection::Wait(
            self.wait(change, MemberCondition::UpgradeGate { gate: unmet.gate }, unmet.detail),
            can_progress,
        ))
    }

    /// Begins the change. One member executes it, unless the new node joins by itself.
    fn begin(&self, change: &RequiredChange<'a>) -> Selection<'a> {
        let &RequiredChange { component, operation, ref node, ref entry } = change;
        let member_list = &self.draft.desired.state.members()[component];
        if !self.draft.desired.renderer.has_member_script(component, operation) {
            let reason = StepReason::MemberJoins { node: node.clone() };
            return Selection::Begin {
                component,
                member_list: member_list.with_member(node.clone(), entry.address),
                reason,
            };
        }
        let Some(executor) = self.choose_executor(change) else {
            let detail = format!("no member is available to {} {node}", operation.as_str());
            return Selection::Wait(self.wait(change, MemberCondition::Executor, detail), false);
        };
        let reason = StepReason::MemberChangeRequested {
            executor: executor.clone(),
            change: operation,
            node: node.clone(),
        };
        let (node, address) = (node.clone(), entry.address);
        let member_list =
            member_list.begin_change(PendingMemberChange { executor, kind: operation, node, address });
        Selection::Begin { component, member_list, reason }
    }

    /// Chooses the executor: a declared, healthy member that has not rolled back, since a new manifest would
    /// retry the rolled-back change.
    fn choose_executor(&self, change: &RequiredChange<'a>) -> Option<NodeName> {
        let is_eligible = |(node, entry): &(&NodeName, &Member)| {
            **node != change.node
                && self.node_states.get(*node).is_some_and(can_execute)
                && self.health(change.component, node, entry) == MemberHealth::Healthy
        };
        self.draft.desired.state.members()[change.component]
            .voters()
            .find(is_eligible)
            .map(|(node, _)| node.clone())
    }

    fn wait(&self, change: &RequiredChange<'_>, condition: MemberCondition, last_seen: String) -> Wait {
        let RequiredChange { component, operation, node, .. } = change;
        Wait {
            subject: Subject::Members { component: (*component).clone() },
            waits_for: WaitReason::BeforeMemberChange {
                component: (*component).clone(),
                condition,
                change: *operation,
                node: node.clone(),
            },
            last_seen,
            since: self.draft.observed.taken_at,
            node: Some(node.clone()),
        }
    }
}
