//! Membership invariants. Tracks the actual and the recorded members, and checks every membership change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use castrum_model::membership::{MemberChange, MemberList, MemberLists};
use castrum_model::names::{ComponentName, NodeName, Role};
use castrum_planner::desired::Desired;

use super::{InvariantChecker, StepContext, known_before, masters};

/// A member's name and address. A replacement machine with the same name is a different member.
type Member = (NodeName, IpAddr);

/// The members of each component.
#[derive(Debug, Default)]
pub(super) struct Members {
    /// The member lists recorded in the state file.
    member_lists: MemberLists,
    /// The actual members of each component that is changed through member operations.
    actual: BTreeMap<ComponentName, MemberSet>,
}

/// The members of one component.
#[derive(Debug, Default)]
struct MemberSet {
    voters: BTreeSet<Member>,
    learners: BTreeSet<Member>,
}

const ONE_AT_A_TIME: &str = "members are changed one at a time";
const MAJORITY: &str = "membership changes need and keep a majority";

impl Members {
    /// Finds a component that has `node` as a recorded or actual member, at any address.
    pub(super) fn membership_of(&self, node: &NodeName) -> Option<&ComponentName> {
        let written =
            self.member_lists.iter().find(|(_, member_list)| member_list.members.contains_key(node));
        written.map(|(name, _)| name).or_else(|| self.actual_membership_of(node))
    }

    fn actual_membership_of(&self, node: &NodeName) -> Option<&ComponentName> {
        let is_member =
            |set: &MemberSet| set.voters.iter().chain(&set.learners).any(|(name, _)| name == node);
        self.actual.iter().find(|(_, set)| is_member(set)).map(|(name, _)| name)
    }
}

impl MemberSet {
    /// Applies a membership change and returns whether it had an effect. Changes are idempotent.
    fn change(&mut self, change: MemberChange, member: &Member) -> bool {
        match change {
            MemberChange::Add => !self.voters.contains(member) && self.learners.insert(member.clone()),
            MemberChange::Promote => self.learners.remove(member) && self.voters.insert(member.clone()),
            MemberChange::Remove => self.voters.remove(member) | self.learners.remove(member),
        }
    }
}

impl InvariantChecker {
    /// Processes a member list that was written to the lock file.
    pub(in crate::simulation) fn on_member_list(
        &mut self,
        context: &StepContext<'_>,
        component: &ComponentName,
        member_list: &MemberList,
    ) {
        let members = &mut self.members;
        let changing =
            |(name, other): &(&ComponentName, &MemberList)| *name != component && other.change.is_some();
        let concurrent = members.member_lists.iter().find(changing).map(|(name, _)| name.clone());
        members.member_lists.insert(component.clone(), member_list.clone());

        members.actual.entry(component.clone()).or_insert_with(|| {
            let voters = member_list.members.iter().map(|(node, member)| (node.clone(), member.address));
            MemberSet { voters: voters.collect(), ..MemberSet::default() }
        });
        if let (Some(other), true, 1) = (concurrent, member_list.change.is_some(), context.cli_count) {
            self.violation(
                ONE_AT_A_TIME,
                format!("members of {component} changed at the same time as members of {other}"),
            );
        }
    }

    /// The voting members of a component, or all masters if the component has no member operations.
    pub(super) fn voters(&self, desired: &Desired, component: &ComponentName) -> Vec<NodeName> {
        match self.members.actual.get(component) {
            Some(set) => set.voters.iter().map(|(node, _)| node.clone()).collect(),
            None => masters(desired).cloned().collect(),
        }
    }

    /// Checks that no member with this name remains when a machine is created.
    pub(super) fn check_not_a_member(&mut self, node: &NodeName) {
        if let Some(component) = self.members.actual_membership_of(node) {
            let detail = format!("{node} was created while still a member of {component}");
            self.violation("dead members are removed before they are re-created", detail);
        }
    }

    /// Checks a member operation that the node `executor` completed.
    pub(super) fn on_member_operation(
        &mut self,
        context: &StepContext<'_>,
        executor: &NodeName,
        component: &ComponentName,
        change: MemberChange,
        member: &Member,
    ) {
        let known_at = known_before(context.desired, self.nodes[executor].published.1);
        let (before, all) = self.serving(context, component, known_at);
        let Some(set) = self.members.actual.get_mut(component) else { return };
        let has_vote = set.voters.iter().any(|(voter, _)| voter == executor);
        let other_learner = set.learners.iter().find(|learner| *learner != member).cloned();
        if !set.change(change, member) {
            return;
        }
        let detail = format!("{executor} ran `{change}` for {}", member.0);
        if !has_vote {
            self.violation("only voters change the membership", detail.clone());
        }
        if before * 2 <= all {
            self.violation(
                MAJORITY,
                format!("{detail} in {component} while {before} of {all} voters were serving"),
            );
        }
        match change {
            MemberChange::Add => {
                if let Some((learner, _)) = other_learner {
                    self.violation(ONE_AT_A_TIME, format!("{detail} while {learner} is a learner"));
                }
                let gone = |node: &NodeName| self.nodes.get(node)?.gone_since;
                let voters = self.voters(context.desired, component);
                if let Some(dead) = voters.iter().find(|voter| gone(voter).is_some_and(|at| at < known_at)) {
                    self.violation(
                        "dead members are removed first",
                        format!("{detail} while {dead}, whose machine is gone, is still a member"),
                    );
                }
            }
            MemberChange::Promote if !self.nodes[&member.0].was_healthy.contains(component) => {
                self.violation("learners catch up before promotion", detail);
            }
            MemberChange::Promote => {}
            MemberChange::Remove => {
                let (after, all) = self.serving(context, component, known_at);
                if after * 2 <= all {
                    self.violation(
                        MAJORITY,
                        format!("{detail} in {component}, leaving {after} of {all} voters serving"),
                    );
                }
            }
        }
    }

    /// The number of serving voters and the total number of voters.
    fn serving(
        &self,
        context: &StepContext<'_>,
        component: &ComponentName,
        known_at: castrum_model::names::Timestamp,
    ) -> (usize, usize) {
        let voters = self.voters(context.desired, component);
        (voters.iter().filter(|voter| self.serves(voter, component, known_at)).count(), voters.len())
    }

    /// Checks that the voting members are exactly the declared masters at the end of a step.
    pub(in crate::simulation) fn check_final_members(
        &mut self,
        desired: &Desired,
        member_lists: &MemberLists,
    ) {
        let declared = |role: Role| desired.nodes.iter().filter(move |(_, node)| node.role == role);
        let masters: BTreeSet<NodeName> = declared(Role::Master).map(|(name, _)| name.clone()).collect();
        for (component, member_list) in member_lists {
            let voters: BTreeSet<NodeName> = member_list.voters().map(|(node, _)| node.clone()).collect();
            let actual: BTreeSet<NodeName> = self.voters(desired, component).into_iter().collect();
            let all = member_list.members.len() == voters.len() && member_list.change.is_none();
            if !all || voters != masters || actual != masters {
                let detail =
                    format!("{component}: the lock file has {member_list:?}, but the members are {actual:?}");
                self.violation("the members are exactly the masters", detail);
            }
        }
    }
}
