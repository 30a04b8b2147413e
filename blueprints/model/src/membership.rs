//! Charters: who the members of a quorum store, or of another thing that masters are members of, are now.
//!
//! ```text
//! (pinned at the founding) ──▶ seats ──change pinned──▶ asked of one sitting member ──done──▶ seats as they are then ──▶ ...
//!
//!   a seat:  (none) ──admit──▶ learning ──promote──▶ voting ──expel──▶ (none)
//! ```
//!
//! A charter is written to the lock file before a change is asked for, so that a run that dies goes on with the same change, and
//! nobody ever begins a second one beside it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::names::{ComponentName, NodeName};

/// The charters of a cluster, by component.
pub type Charters = BTreeMap<ComponentName, Charter>;

/// The members of one component.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Charter {
    /// Grows with everything that is written to it.
    pub serial: u64,
    /// The members, by the name of their node.
    pub seats: BTreeMap<NodeName, Seat>,
    /// The change that is under way.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<Pending>,
}

/// One member. Another machine of the same name has another address, and is another member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Seat {
    /// The address that the others know it by.
    pub address: IpAddr,
    /// How it came to be a member.
    pub since: Since,
    /// Whether it follows without a vote.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub learning: bool,
}

/// How a node came to be a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Since {
    /// It was there when what it is a member of was founded.
    Founding,
    /// It was admitted later: it joins what is there.
    Admission,
}

/// A change of the members that one of them is asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pending {
    /// The member that is asked.
    pub asked: NodeName,
    /// What for.
    pub what: MemberChange,
    /// The node that it is about.
    pub node: NodeName,
    /// That node's address.
    pub address: IpAddr,
}

/// What becomes of a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MemberChange {
    /// It is let in, without a vote where there is such a thing.
    Admit,
    /// It is given a vote.
    Promote,
    /// It is a member no more.
    Expel,
}

impl MemberChange {
    /// The word for it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Admit => "admit",
            Self::Promote => "promote",
            Self::Expel => "expel",
        }
    }
}

impl Charter {
    /// The members with a vote.
    pub fn voters(&self) -> impl Iterator<Item = (&NodeName, &Seat)> {
        self.seats.iter().filter(|(_, seat)| !seat.learning)
    }

    /// The same with a change that `pending` asks for under way.
    #[must_use]
    pub fn asking(&self, pending: Pending) -> Self {
        Self { serial: self.serial + 1, seats: self.seats.clone(), change: Some(pending) }
    }

    /// The same once the change that is under way is done.
    #[must_use]
    pub fn done(&self) -> Self {
        let mut next = Self { serial: self.serial + 1, seats: self.seats.clone(), change: None };
        let Some(Pending { what, node, address, .. }) = self.change.clone() else { return next };
        let since = Since::Admission;
        match what {
            MemberChange::Admit => drop(next.seats.insert(node, Seat { address, since, learning: true })),
            MemberChange::Promote => {
                if let Some(seat) = next.seats.get_mut(&node) {
                    seat.learning = false;
                }
            }
            MemberChange::Expel => drop(next.seats.remove(&node)),
        }
        next
    }

    /// The same members of what all of them begin anew together: nobody only learns, and nothing is asked for any more.
    #[must_use]
    pub fn begun_anew(&self) -> Self {
        let anew = |seat: &Seat| Seat { address: seat.address, since: Since::Founding, learning: false };
        let seats = self.seats.iter().map(|(node, seat)| (node.clone(), anew(seat))).collect();
        Self { serial: self.serial + 1, seats, change: None }
    }

    /// The same without members that are lost, where they take nobody's vote along.
    #[must_use]
    pub fn without(&self, lost: &BTreeSet<NodeName>) -> Self {
        let mut next = Self { serial: self.serial + 1, ..self.clone() };
        next.seats.retain(|node, _| !lost.contains(node));
        next
    }

    /// The same with a member that becomes one by itself.
    #[must_use]
    pub fn seating(&self, node: NodeName, address: IpAddr) -> Self {
        let mut next = Self { serial: self.serial + 1, ..self.clone() };
        next.seats.insert(node, Seat { address, since: Since::Admission, learning: false });
        next
    }

    /// The seat of a node at an address.
    pub fn seat_at(&self, node: &NodeName, address: IpAddr) -> Option<&Seat> {
        self.seats.get(node).filter(|seat| seat.address == address)
    }
}

/// Takes a next charter down, if nothing else was written since the one that it was made from. False if something was.
pub fn pinned(charters: &mut Charters, component: &ComponentName, next: &Charter) -> bool {
    let held = charters.get(component);
    let follows = held.map_or(next.serial == 0, |held| held.serial + 1 == next.serial);
    if !follows {
        return held == Some(next);
    }
    charters.insert(component.clone(), next.clone());
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> NodeName {
        text.parse().expect("a name")
    }

    #[test]
    fn a_member_goes_from_admission_over_its_vote_to_its_end() {
        let component: ComponentName = "store".parse().expect("a name");
        let address: IpAddr = "10.0.0.2".parse().expect("an address");
        let ask = |what| Pending { asked: name("a-1"), what, node: name("a-2"), address };
        let mut charters = Charters::new();
        let first = Charter::default();
        assert!(pinned(&mut charters, &component, &first) && pinned(&mut charters, &component, &first));
        let asked = first.asking(ask(MemberChange::Admit));
        assert!(pinned(&mut charters, &component, &asked));
        assert!(!pinned(&mut charters, &component, &first.asking(ask(MemberChange::Expel))), "another run's");
        let learning = asked.done();
        assert!(pinned(&mut charters, &component, &learning));
        assert_eq!((learning.voters().count(), learning.seats.len(), learning.change.clone()), (0, 1, None));
        let voting = learning.asking(ask(MemberChange::Promote)).done();
        assert_eq!(voting.voters().count(), 1);
        assert!(voting.seat_at(&name("a-2"), "10.0.0.3".parse().expect("an address")).is_none());
        assert_eq!(voting.asking(ask(MemberChange::Expel)).done().seats, BTreeMap::new());
        assert!(!pinned(&mut charters, &component, &voting.done()), "something is missing in between");
    }
}
