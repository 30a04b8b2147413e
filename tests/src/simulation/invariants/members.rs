//! Members: who has a vote, as it is and as it is written down, and what must hold of every change of that.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use castrum_model::membership::{Charter, Charters, MemberChange};
use castrum_model::names::{ComponentName, NodeName, Role};
use castrum_planner::desired::Desired;

use super::{Ground, Watch, known_before, masters};

/// One member: another machine of the name is another.
type Member = (NodeName, IpAddr);

/// Who the members are.
#[derive(Debug, Default)]
pub(super) struct Members {
    /// As it is written down.
    charters: Charters,
    /// As it is, of what one member is asked to change.
    benches: BTreeMap<ComponentName, Bench>,
}

/// The members of one component.
#[derive(Debug, Default)]
struct Bench {
    voters: BTreeSet<Member>,
    learners: BTreeSet<Member>,
}

const ONE_AT_A_TIME: &str = "members are changed one at a time";
const MAJORITY: &str = "members are changed by a majority, and leave one";

impl Members {
    /// What a node has a seat in, at whichever address.
    pub(super) fn seat_of(&self, node: &NodeName) -> Option<&ComponentName> {
        let written = self.charters.iter().find(|(_, charter)| charter.seats.contains_key(node));
        written.map(|(name, _)| name).or_else(|| self.is_on_a_bench(node))
    }

    fn is_on_a_bench(&self, node: &NodeName) -> Option<&ComponentName> {
        let sits = |bench: &Bench| bench.voters.iter().chain(&bench.learners).any(|(name, _)| name == node);
        self.benches.iter().find(|(_, bench)| sits(bench)).map(|(name, _)| name)
    }
}

impl Bench {
    /// Changes who its members are. Whether it was otherwise before: whoever is asked twice does it once.
    fn change(&mut self, what: MemberChange, member: &Member) -> bool {
        match what {
            MemberChange::Admit => !self.voters.contains(member) && self.learners.insert(member.clone()),
            MemberChange::Promote => self.learners.remove(member) && self.voters.insert(member.clone()),
            MemberChange::Expel => self.voters.remove(member) | self.learners.remove(member),
        }
    }
}

impl Watch {
    /// It was written down who the members of a component are, or are to be.
    pub(in crate::simulation) fn chartered(
        &mut self,
        ground: &Ground<'_>,
        component: &ComponentName,
        charter: &Charter,
    ) {
        let members = &mut self.members;
        let changing =
            |(name, other): &(&ComponentName, &Charter)| *name != component && other.change.is_some();
        let beside = members.charters.iter().find(changing).map(|(name, _)| name.clone());
        members.charters.insert(component.clone(), charter.clone());
        if ground.desired.renderer.is_asked_for(component, MemberChange::Admit) {
            members.benches.entry(component.clone()).or_insert_with(|| {
                let voters = charter.seats.iter().map(|(node, seat)| (node.clone(), seat.address));
                Bench { voters: voters.collect(), ..Bench::default() }
            });
        }
        if let (Some(other), true, 1) = (beside, charter.change.is_some(), ground.hands) {
            self.find(ONE_AT_A_TIME, format!("those of {component} while those of {other} are"));
        }
    }

    /// Those with a vote in a component; where nobody is asked for it, all masters.
    pub(super) fn voters(&self, desired: &Desired, component: &ComponentName) -> Vec<NodeName> {
        match self.members.benches.get(component) {
            Some(bench) => bench.voters.iter().map(|(node, _)| node.clone()).collect(),
            None => masters(desired).cloned().collect(),
        }
    }

    /// A machine is made only when there is no member of its name any more.
    pub(super) fn made_beside_itself(&mut self, node: &NodeName) {
        if let Some(component) = self.members.is_on_a_bench(node) {
            let what = format!("{node} is made and a member of {component} already");
            self.find("the dead are expelled before their successors are made", what);
        }
    }

    /// A member did what it was asked to.
    pub(super) fn seated(
        &mut self,
        ground: &Ground<'_>,
        (asked, component): (&NodeName, &ComponentName),
        (what, member): (MemberChange, &Member),
    ) {
        let known = known_before(ground.desired, self.tracks[asked].published.1);
        let (before, all) = self.serving(ground, component, known);
        let Some(bench) = self.members.benches.get_mut(component) else { return };
        let has_vote = bench.voters.iter().any(|(voter, _)| voter == asked);
        let beside = bench.learners.iter().find(|learner| *learner != member).cloned();
        if !bench.change(what, member) {
            return;
        }
        let said = format!("{asked} was to {} {}", what.as_str(), member.0);
        if !has_vote {
            self.find("only who has a vote changes members", said.clone());
        }
        if before * 2 <= all {
            self.find(MAJORITY, format!("{said} of {component}: {before} of {all} serve"));
        }
        match what {
            MemberChange::Admit => {
                if let Some((learner, _)) = beside {
                    self.find(ONE_AT_A_TIME, format!("{said} beside {learner}"));
                }
                let gone = |node: &NodeName| self.tracks.get(node)?.gone;
                let voters = self.voters(ground.desired, component);
                if let Some(dead) = voters.iter().find(|voter| gone(voter).is_some_and(|at| at < known)) {
                    self.find("the dead are expelled first", format!("{said} beside {dead}, which is gone"));
                }
            }
            MemberChange::Promote if !self.tracks[&member.0].was_healthy.contains(component) => {
                self.find("who gets a vote has caught up", said);
            }
            MemberChange::Promote => {}
            MemberChange::Expel => {
                let (after, all) = self.serving(ground, component, known);
                if after * 2 <= all {
                    self.find(MAJORITY, format!("{said} of {component}: {after} of {all} are left"));
                }
            }
        }
    }

    /// How many of those with a vote serve, and how many there are.
    fn serving(
        &self,
        ground: &Ground<'_>,
        component: &ComponentName,
        known: castrum_model::names::Timestamp,
    ) -> (usize, usize) {
        let voters = self.voters(ground.desired, component);
        (voters.iter().filter(|voter| self.serves(voter, component, known)).count(), voters.len())
    }

    /// In the end all that are declared are members, with a vote, and nobody else is.
    pub(in crate::simulation) fn settled(&mut self, desired: &Desired, charters: &Charters) {
        let declared = |role: Role| desired.nodes.iter().filter(move |(_, node)| node.role == role);
        let masters: BTreeSet<NodeName> = declared(Role::Master).map(|(name, _)| name.clone()).collect();
        for (component, charter) in charters {
            let voters: BTreeSet<NodeName> = charter.voters().map(|(node, _)| node.clone()).collect();
            let is: BTreeSet<NodeName> = self.voters(desired, component).into_iter().collect();
            let all = charter.seats.len() == voters.len() && charter.change.is_none();
            if !all || voters != masters || is != masters {
                let what = format!("{component}: {charter:?} is written down, and {is:?} are members");
                self.find("all masters are members, and nobody else", what);
            }
        }
        let mut founders = desired.state.bootstrap_nodes().iter();
        if let Some((component, founder)) = founders.find(|(_, founder)| !masters.contains(*founder)) {
            self.find("whoever comes joins through a master", format!("{component}: {founder} is none"));
        }
    }
}
