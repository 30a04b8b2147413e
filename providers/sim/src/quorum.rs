//! The member list of a replicated store, with etcd's rules for refusing a change.
//!
//! The store adds no member while a voter is disconnected, promotes no learner that is disconnected, and removes no voter if
//! that would lose the quorum. Without a quorum it changes nothing.

use std::collections::BTreeSet;
use std::net::IpAddr;

use castrum_model::manifest::MemberOrder;
use castrum_model::membership::MemberChange;
use castrum_model::names::NodeName;
use serde::{Deserialize, Serialize};

/// One member: another machine of the name is another.
pub(crate) type Member = (NodeName, IpAddr);

/// The members of one component.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Bench {
    voters: BTreeSet<Member>,
    learners: BTreeSet<Member>,
    /// Those that have begun at some time. Who was not let in before has founded it with the others.
    begun: BTreeSet<Member>,
    /// The backup that all of it began anew from.
    restored: Option<String>,
}

impl Bench {
    /// A member's process was started.
    pub(crate) fn begins(&mut self, member: Member) {
        if self.begun.insert(member.clone()) && !self.learners.contains(&member) {
            self.voters.insert(member);
        }
    }

    /// A member has laid down a backup: only those that do are members of what begins with that.
    pub(crate) fn restored(&mut self, id: &str, member: Member) {
        if self.restored.as_deref() != Some(id) {
            *self = Self { restored: Some(id.to_owned()), ..Self::default() };
        }
        self.begins(member);
    }

    /// Why the store does not do what it is asked for, if it does not, while those that are `connected` are.
    pub(crate) fn refuses(
        &self,
        order: &MemberOrder,
        connected: &BTreeSet<NodeName>,
    ) -> Option<&'static str> {
        let member = (order.node.clone(), order.address);
        let there = self.voters.iter().filter(|(name, _)| connected.contains(name)).count();
        let all = self.voters.len();
        let (votes, learns) = (self.voters.contains(&member), self.learners.contains(&member));
        let is_there = connected.contains(&member.0);
        if there <= all / 2 {
            return Some("no leader");
        }
        match order.what {
            MemberChange::Admit if votes || learns => None,
            MemberChange::Admit if there < all => Some("unhealthy cluster"),
            MemberChange::Admit if !self.learners.is_empty() => Some("too many learner members in cluster"),
            MemberChange::Promote if !votes && !learns => Some("it is no member"),
            MemberChange::Promote if !votes && !is_there => {
                Some("the learner is not in sync with the leader")
            }
            MemberChange::Expel if votes && is_there && there - 1 <= (all - 1) / 2 => {
                Some("unhealthy cluster")
            }
            _ => None,
        }
    }

    /// Does what it is asked for. Whoever is asked twice finds it done.
    pub(crate) fn change(&mut self, order: &MemberOrder) {
        let member = (order.node.clone(), order.address);
        match order.what {
            MemberChange::Admit if !self.voters.contains(&member) => drop(self.learners.insert(member)),
            MemberChange::Admit => {}
            MemberChange::Promote => {
                self.learners.remove(&member);
                self.voters.insert(member);
            }
            MemberChange::Expel => {
                self.voters.remove(&member);
                self.learners.remove(&member);
            }
        }
    }
}
