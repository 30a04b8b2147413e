//! The member list of a replicated store, with etcd's rules for refusing a change.
//!
//! The store adds no member while a voter is disconnected, promotes no learner that is disconnected, and removes no voter if
//! that would lose the quorum. Without a quorum it changes nothing.

use std::collections::BTreeSet;
use std::net::IpAddr;

use castrum_model::manifest::MemberOperation;
use castrum_model::membership::MemberChange;
use castrum_model::names::NodeName;
use serde::{Deserialize, Serialize};

/// A member's name and address. A replacement machine with the same name is a different member.
pub(crate) type MemberId = (NodeName, IpAddr);

/// The members of one component.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Quorum {
    voters: BTreeSet<MemberId>,
    learners: BTreeSet<MemberId>,
    /// Members that have ever started. One that starts without having been added is an initial member.
    started: BTreeSet<MemberId>,
    /// The ID of the restore that re-created this cluster.
    restored: Option<String>,
}

impl Quorum {
    /// Records that a member's process has started. A first start makes it a voter, unless it is a learner.
    pub(crate) fn record_start(&mut self, member: MemberId) {
        if self.started.insert(member.clone()) && !self.learners.contains(&member) {
            self.voters.insert(member);
        }
    }

    /// Records that a member has restored a backup. The restored cluster contains only the members that do
    /// so.
    pub(crate) fn record_restore(&mut self, id: &str, member: MemberId) {
        if self.restored.as_deref() != Some(id) {
            *self = Self { restored: Some(id.to_owned()), ..Self::default() };
        }
        self.record_start(member);
    }

    /// The error with which the store rejects `operation` while only `connected` masters are reachable;
    /// `None` if it accepts.
    pub(crate) fn rejection(
        &self,
        operation: &MemberOperation,
        connected: &BTreeSet<NodeName>,
    ) -> Option<&'static str> {
        let member = (operation.node.clone(), operation.address);
        let reachable = self.voters.iter().filter(|(name, _)| connected.contains(name)).count();
        let all = self.voters.len();
        let is_voter = self.voters.contains(&member);
        let is_learner = self.learners.contains(&member);
        let is_reachable = connected.contains(&member.0);

        if reachable <= all / 2 {
            return Some("no leader");
        }
        match operation.kind {
            MemberChange::Add if is_voter || is_learner => None,
            MemberChange::Add if reachable < all => Some("unhealthy cluster"),
            MemberChange::Add if !self.learners.is_empty() => Some("too many learner members in cluster"),
            MemberChange::Promote if !is_voter && !is_learner => Some("member not found"),
            MemberChange::Promote if !is_voter && !is_reachable => {
                Some("the learner is not in sync with the leader")
            }
            MemberChange::Remove if is_voter && is_reachable && reachable - 1 <= (all - 1) / 2 => {
                Some("unhealthy cluster")
            }
            _ => None,
        }
    }

    /// Applies `operation`. Idempotent.
    pub(crate) fn change(&mut self, operation: &MemberOperation) {
        let member = (operation.node.clone(), operation.address);
        match operation.kind {
            MemberChange::Add if !self.voters.contains(&member) => drop(self.learners.insert(member)),
            MemberChange::Add => {}
            MemberChange::Promote => {
                self.learners.remove(&member);
                self.voters.insert(member);
            }
            MemberChange::Remove => {
                self.voters.remove(&member);
                self.learners.remove(&member);
            }
        }
    }
}
