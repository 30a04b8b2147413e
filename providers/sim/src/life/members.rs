//! The members of a store as it knows them itself, and when it refuses to change them: by the rules of etcd.
//!
//! It lets nobody in while a member with a vote is not connected, gives nobody a vote who does not follow, and lets nobody go
//! without whom those that are connected would be no majority. Without a majority it does nothing.

use std::collections::BTreeSet;
use std::net::IpAddr;

use castrum_agent_core::Action;
use castrum_model::charter::MemberChange;
use castrum_model::manifest::{ComponentManifest, Manifest, MemberOrder};
use castrum_model::names::{ComponentName, NodeName, Role};
use serde::{Deserialize, Serialize};

use super::Scene;
use crate::audit::{Happened, Joining};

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

/// Whether an action has to wait for another one about the same members: an agent does one of those at a time.
pub(super) fn exclude(running: &Action, next: &Action) -> bool {
    let of = |action: &Action| match action {
        Action::Seat { component, .. }
        | Action::Restore { component, .. }
        | Action::Join { component }
        | Action::Leave { component } => Some(component.clone()),
        _ => None,
    };
    of(running).is_some_and(|component| of(next) == Some(component))
}

impl Scene<'_> {
    /// A master is a member of what has no membership of its own as soon as it runs that.
    pub(super) fn sits(
        &mut self,
        manifest: &Manifest,
        component: &ComponentName,
        change: impl FnOnce(&mut Bench, Member),
    ) {
        let of = manifest.components.iter().find(|c| c.name == *component);
        let address = self.place.address_of(&self.node.machine);
        if let (Role::Master, Some(None), Some(address)) =
            (self.node.role, of.map(|c| c.membership.as_ref()), address)
        {
            let bench = self.around.benches.entry(component.clone()).or_default();
            change(bench, (self.name.clone(), address));
        }
    }

    /// What has a membership begins anew on this node: nobody else is a member of what it is now.
    pub(super) fn restored(&mut self, component: &ComponentName) {
        let manifest = self.node.manifest.as_ref();
        let of = manifest.and_then(|m| m.components.iter().find(|c| c.name == *component));
        if of.is_some_and(|component| component.membership.is_some()) {
            // The backup is older than all that stood on it.
            let above = manifest.iter().flat_map(|manifest| manifest.founded_on(component));
            for gone in above.chain([component]) {
                self.around.members.remove(gone);
                self.around.founders.remove(gone);
            }
            self.joined(component);
        }
    }

    pub(super) fn joined(&mut self, component: &ComponentName) {
        let manifest = self.node.manifest.as_ref();
        let of = manifest.and_then(|m| m.components.iter().find(|c| c.name == *component));
        // What was begun by a manifest before this one had the founder that there is, which this one may not know.
        let through = |c: &ComponentManifest| {
            c.membership.as_ref().is_some_and(|m| m.facts_from.is_some() || m.calls.is_empty())
        };
        let joined = of.map_or_else(|| self.around.founders.contains_key(component), |c| through(c));
        let how = if joined { Joining::Joined } else { Joining::Founded };
        // Within something that all are members of, whoever founds it once more finds it there.
        let within = manifest.is_some_and(|manifest| {
            let mut below = manifest.components.iter().filter(|below| below.membership.is_some());
            below.any(|below| manifest.founded_on(&below.name).any(|above| above == component))
        });
        if how == Joining::Founded {
            let founders = self.around.founders.entry(component.clone()).or_default();
            // Whoever is asked twice while it founds finds there what it has founded.
            if (!within || founders.is_empty()) && !founders.contains(self.name) {
                founders.push(self.name.clone());
            }
        }
        if !self.node.trouble.unreachable {
            self.around.members.entry(component.clone()).or_default().insert(self.name.clone());
        }
        self.note(|| Happened::Joined(component.clone(), how));
    }

    /// The node has done what it was asked for.
    pub(super) fn seated(&mut self, manifest: &Manifest, component: &ComponentName) {
        if let Some(order) = manifest.orders.get(component).cloned() {
            if let Some(bench) = self.around.benches.get_mut(component) {
                bench.change(&order);
            }
            self.note(|| Happened::Seated(component.clone(), order.what, order.node, order.address));
        }
    }
}
