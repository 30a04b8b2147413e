//! Selects the next membership change, or the condition that it has to wait for.

use castrum_model::membership::{Charter, MemberChange, Pending, Seat};
use castrum_model::names::{ComponentName, NodeName, Role};
use castrum_model::planted;

use super::can_be_asked;
use crate::cluster::members::{self, Health};
use crate::cluster::nodes::{Held, Standing, Standings, is_giving_or_changing};
use crate::cluster::readiness::{Survey, waits_for_others};
use crate::desired::DesiredNode;
use crate::draft::{Draft, Wait};
use crate::infra::resources;
use crate::plan::{FailureReason, MemberCondition, StepReason, Subject, WaitReason};
use crate::safety::progress::Hope;

/// What is looked at.
pub(super) struct Members<'n, 'a> {
    pub(super) draft: &'n Draft<'a>,
    pub(super) standings: &'n Standings<'a>,
    pub(super) hope: &'n Hope<'n>,
    pub(super) survey: &'n Survey<'n>,
    /// What has members that can be changed, in boot order.
    pub(super) names: Vec<&'a ComponentName>,
}

/// What is to be done about members.
pub(super) enum Next<'a> {
    /// A change begins.
    Begin { component: &'a ComponentName, charter: Charter, reason: StepReason },
    /// One has to wait, and whether that may end in this run.
    Wait(Wait, bool),
    /// One cannot be made, and somebody has to look.
    Never(Wait, FailureReason),
}

/// A change that is wanted.
struct Wanted<'a> {
    component: &'a ComponentName,
    what: MemberChange,
    node: NodeName,
    seat: Seat,
}

impl<'a> Members<'_, 'a> {
    pub(super) fn next(&self) -> Option<Next<'a>> {
        // Where nobody is left, each of them is told of by itself, and none could let others in.
        if self.seats().all(|(name, node, seat)| self.health(name, node, seat) == Health::Dead) {
            return None;
        }
        if let Some(dead) = self.dead().filter(|_| !planted!(DeadLast) || self.admission().is_none()) {
            return Some(self.bury(&dead));
        }
        let comes = || self.promotion().or_else(|| self.admission());
        let lost = || self.farewell(true);
        let wanted = self.stranded().or_else(lost).or_else(comes).or_else(|| self.farewell(false))?;
        if let Some(next) = self.unready(&wanted) {
            return Some(next);
        }
        Some(if self.is_ill(&wanted) { self.bury(&wanted) } else { self.begin(&wanted) })
    }

    fn seats(&self) -> impl Iterator<Item = (&'a ComponentName, &'a NodeName, &'a Seat)> {
        let desired = self.draft.desired;
        let charters =
            self.names.iter().filter_map(move |name| Some((*name, members::charter(desired, name)?)));
        charters.flat_map(|(name, charter)| charter.seats.iter().map(move |(node, seat)| (name, node, seat)))
    }

    fn health(&self, component: &ComponentName, node: &NodeName, seat: &Seat) -> Health {
        members::health(self.draft, self.standings, component, node, seat)
    }

    fn dead(&self) -> Option<Wanted<'a>> {
        let (component, node, seat) =
            self.seats().find(|(name, node, seat)| self.health(name, node, seat) == Health::Dead)?;
        let (what, node, seat) = (MemberChange::Expel, node.clone(), seat.clone());
        Some(Wanted { component, what, node, seat })
    }

    /// Whether somebody goes who is not well: then it is no use to ask what holds only with it.
    fn is_ill(&self, wanted: &Wanted<'a>) -> bool {
        wanted.what == MemberChange::Expel
            && self.health(wanted.component, &wanted.node, &wanted.seat) != Health::Well
    }

    /// Expels a member that is dead or not well, as long as the others are a majority.
    fn bury(&self, wanted: &Wanted<'a>) -> Next<'a> {
        let charter = &self.draft.desired.state.members()[wanted.component];
        let well =
            |(node, seat): &(&NodeName, &Seat)| self.health(wanted.component, node, seat) == Health::Well;
        let (there, all) = (charter.voters().filter(well).count(), charter.voters().count());
        if there <= all / 2 {
            let machine_gone = self.health(wanted.component, &wanted.node, &wanted.seat) == Health::Dead;
            let reason = FailureReason::NoMajority {
                node: wanted.node.clone(),
                machine_gone,
                healthy: there,
                total: all,
            };
            let wait = self.wait(wanted, MemberCondition::Majority, reason.to_string());
            let gone = charter
                .seats
                .iter()
                .filter(|(node, seat)| self.health(wanted.component, node, seat) == Health::Dead);
            // Those that are not well may be again, unless they are set aside; those that are gone will not.
            let may_be = |(node, seat): (&NodeName, &Seat)| {
                let unwell = matches!(self.health(wanted.component, node, seat), Health::Unwell(_));
                unwell && !self.hope.is_stuck(node) && self.may_come(node)
            };
            let hope = charter.voters().any(may_be);
            return if gone.count() * 2 >= all { Next::Never(wait, reason) } else { Next::Wait(wait, hope) };
        }
        self.begin(wanted)
    }

    /// Who was let in without a vote and is not to be a member any more: it may never learn enough to have one.
    fn stranded(&self) -> Option<Wanted<'a>> {
        let goes = |node: &NodeName| !members::stays(self.draft.desired, node);
        let (component, node, seat) = self.seats().find(|(_, node, seat)| seat.learning && goes(node))?;
        let (what, node, seat) = (MemberChange::Expel, node.clone(), seat.clone());
        Some(Wanted { component, what, node, seat })
    }

    /// Who learns has a vote next.
    fn promotion(&self) -> Option<Wanted<'a>> {
        let (component, node, seat) = self.seats().find(|(_, _, seat)| seat.learning)?;
        let (what, node, seat) = (MemberChange::Promote, node.clone(), seat.clone());
        Some(Wanted { component, what, node, seat })
    }

    /// A declared master that is no member, and could be now.
    fn admission(&self) -> Option<Wanted<'a>> {
        let desired = self.draft.desired;
        let comes = |s: &Standing<'_>| {
            s.node.role == Role::Master && !s.set_aside && !desired.is_replaced(&s.node.machine)
        };
        let masters = || self.standings.iter().filter(|(_, s)| comes(s));
        self.names.iter().find_map(|component| {
            let charter = members::charter(self.draft.desired, component)?;
            masters().filter(|(node, _)| !charter.seats.contains_key(**node)).find_map(|(name, standing)| {
                let held = Held { name, standing, heard: standing.heard? };
                let (address, learning) = (standing.address?, true);
                let ready = waits_for_others(self.draft, self.survey, &held, component).is_none();
                let seat = Seat { address, since: castrum_model::membership::Since::Admission, learning };
                let (what, node) = (MemberChange::Admit, (*name).clone());
                ready.then_some(Wanted { component, what, node, seat })
            })
        })
    }

    /// A member that is not declared any more, or whose machine is to go, once all others that are declared are members. Of
    /// those whose machine is to go, one at a time: the next when that one has come back. Whoever is lost would hold up those that
    /// come, and goes before them, as many as there are.
    fn farewell(&self, only_lost: bool) -> Option<Wanted<'a>> {
        let desired = self.draft.desired;
        let masters = || desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
        let mut missing = masters().filter(|(name, node)| !members::is_counted(desired, name, node));
        // The one that is furthest: who is a member of nothing any more is about to come back.
        let replaced = missing.clone().filter(|(_, node)| desired.is_replaced(&node.machine));
        let begun = replaced.min_by_key(|(name, _)| !members::is_outside(desired, name));
        // Of several that come back on other machines, none can before it has gone from all.
        let complete = !missing.any(|(_, node)| !desired.is_replaced(&node.machine));
        if !(complete || only_lost) {
            return None;
        }
        let goes = |name: &NodeName| match desired.nodes.get(name) {
            _ if only_lost => self.is_to_go(name),
            Some(node) if node.role == Role::Master => {
                desired.is_replaced(&node.machine) && begun.is_none_or(|(begun, _)| begun == name)
            }
            _ => true,
        };
        // What stands on something is left before that is.
        self.names.iter().rev().find_map(|component| {
            let charter = members::charter(desired, component)?;
            // Who is not well goes first: the others are to be well meanwhile.
            let ill =
                |(node, seat): &(&'a NodeName, &'a Seat)| self.health(component, node, seat) != Health::Well;
            let lost = |it: &(&'a NodeName, &'a Seat)| self.is_lost(it.0) && ill(it);
            let mut those = charter.seats.iter().filter(|it| goes(it.0) && (!only_lost || lost(it)));
            let (node, seat) = those.clone().find(ill).or_else(|| those.next_back())?;
            let (what, node, seat) = (MemberChange::Expel, node.clone(), seat.clone());
            Some(Wanted { component, what, node, seat })
        })
    }

    /// What a change has to wait for; `None` if it may begin.
    fn unready(&self, wanted: &Wanted<'a>) -> Option<Next<'a>> {
        if wanted.what == MemberChange::Expel
            && let Some((wait, hope)) = resources::replacement_blocker(self.draft, &wanted.node)
        {
            return Some(Next::Wait(wait, hope));
        }
        // Those that are lost and to go as well would hold up each other.
        let lost = self.is_ill(wanted) && self.is_lost(&wanted.node);
        let goes = |node: &NodeName| {
            *node == wanted.node && (wanted.what == MemberChange::Expel || planted!(VoteEarly))
                || lost && self.is_lost(node) && self.is_to_go(node)
        };
        // What stands on that which it is admitted to cannot be well before.
        let renderer = &self.draft.desired.renderer;
        let lacks = |member: &ComponentName, node: &NodeName| {
            let admits = wanted.what == MemberChange::Admit && *node == wanted.node;
            admits && renderer.requires(member).contains(wanted.component)
        };
        let mut others = self.seats().filter(|(member, node, _)| !goes(node) && !lacks(member, node));
        let unwell = others.find_map(|(name, node, seat)| match self.health(name, node, seat) {
            Health::Unwell(why) => Some((node, why)),
            Health::Well | Health::Dead => None,
        });
        if let Some((node, why)) = unwell {
            // Of one that is not declared, and is not heard, nothing may ever be heard.
            let hidden = !self.draft.observed.blind.is_empty();
            let hope = !hidden && !self.hope.is_stuck(node) && self.may_come(node);
            let wait = self.wait(wanted, MemberCondition::OtherMembers, why);
            return Some(Next::Wait(wait, hope));
        }
        if let Some(node) =
            self.standings.iter().find(|(_, s)| s.node.role == Role::Master && is_giving_or_changing(s))
        {
            let seen = format!("{} has not taken up what it was given", node.0);
            return Some(Next::Wait(self.wait(wanted, MemberCondition::MasterRollout, seen), true));
        }
        self.replication(wanted)
    }

    /// Whether a node is not to be a member on the machine that it has: also one that stays only until others have come.
    fn is_to_go(&self, node: &NodeName) -> bool {
        let desired = self.draft.desired;
        let only_stays = |node: &DesiredNode| !desired.resources.contains_key(&node.machine);
        !members::stays(desired, node) || desired.nodes.get(node).is_some_and(only_stays)
    }

    /// Whether a node will not become well in this run.
    fn is_lost(&self, node: &NodeName) -> bool {
        self.hope.is_stuck(node) || !self.may_come(node)
    }

    /// Whether a word of a node may still come in this run: its machine is declared, so that it is switched on, or it has not been
    /// listened to for long.
    fn may_come(&self, node: &NodeName) -> bool {
        let (observed, declared) = (self.draft.observed, &self.draft.desired.resources);
        let is_declared = |standing: &Standing<'_>| declared.contains_key(&standing.node.machine);
        let patience = u64::from(self.draft.desired.limits.silence_seconds) * 1000;
        let listens = observed.listening_since.is_none_or(|since| self.draft.now.since(since) < patience);
        let heard = observed.nodes.get(node).and_then(|seen| seen.heard.as_ref());
        let recent = heard.is_some_and(|heard| self.draft.now.since(heard.at) < patience);
        self.standings.get(node).is_some_and(is_declared) || listens || recent
    }

    /// The checks for changes of what the member is of, on those with a vote.
    fn replication(&self, wanted: &Wanted<'a>) -> Option<Next<'a>> {
        if self.is_ill(wanted) {
            return None;
        }
        let lacks = members::unreplicated(self.draft, self.standings, wanted.component, Some(&wanted.node))?;
        let over = u64::from(self.draft.desired.limits.settle_seconds) * 1000;
        let hope = lacks.since.plus(over) > self.draft.now;
        Some(Next::Wait(
            self.wait(wanted, MemberCondition::UpgradeGate { gate: lacks.gate }, lacks.seen),
            hope,
        ))
    }

    /// Begins the change: one member is asked, or none where the node sees to it itself.
    fn begin(&self, wanted: &Wanted<'a>) -> Next<'a> {
        let &Wanted { component, what, ref node, ref seat } = wanted;
        let charter = &self.draft.desired.state.members()[component];
        if !self.draft.desired.renderer.is_asked_for(component, what) {
            let reason = StepReason::MemberJoins { node: node.clone() };
            return Next::Begin { component, charter: charter.seating(node.clone(), seat.address), reason };
        }
        let Some(asked) = self.asked(wanted) else {
            let seen = format!("nobody can be asked to {} {node}", what.as_str());
            return Next::Wait(self.wait(wanted, MemberCondition::Executor, seen), false);
        };
        let reason =
            StepReason::MemberChangeRequested { executor: asked.clone(), change: what, node: node.clone() };
        let (node, address) = (node.clone(), seat.address);
        let charter = charter.asking(Pending { asked, what, node, address });
        Next::Begin { component, charter, reason }
    }

    /// The member that is asked: one that is declared and well, and would not try again by that what it went back from.
    fn asked(&self, wanted: &Wanted<'a>) -> Option<NodeName> {
        let able = |(node, seat): &(&NodeName, &Seat)| {
            **node != wanted.node
                && self.standings.get(*node).is_some_and(can_be_asked)
                && self.health(wanted.component, node, seat) == Health::Well
        };
        self.draft.desired.state.members()[wanted.component].voters().find(able).map(|(node, _)| node.clone())
    }

    fn wait(&self, wanted: &Wanted<'_>, condition: MemberCondition, last_seen: String) -> Wait {
        let Wanted { component, what, node, .. } = wanted;
        Wait {
            subject: Subject::Members { component: (*component).clone() },
            waits_for: WaitReason::BeforeMemberChange {
                component: (*component).clone(),
                condition,
                change: *what,
                node: node.clone(),
            },
            last_seen,
            since: self.draft.observed.taken_at,
            node: Some(node.clone()),
        }
    }
}
