//! Schedules masters: one at a time, the leader last, and only while quorum and the upgrade gates hold.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, NodeName, Role, Timestamp};
use castrum_model::status::Phase;

use super::{Around, Refusal};
use crate::cluster::members;
use crate::cluster::nodes::{Standing, all_healthy, has_taken_up, is_healthy, is_well, lacking};
use crate::desired::Desired;
use crate::observed::Observed;
use crate::plan::{NodeList, UpgradeGate, WaitReason};

pub(super) fn refuse<'a>(
    around: &Around<'a>,
    members_change: bool,
    refused: &mut BTreeMap<&'a NodeName, Refusal>,
) {
    let mut masters = Masters::of(around, members_change);
    let mut due: Vec<_> = around.prospects(|role| role == Role::Master).filter(|(_, p)| p.is_due()).collect();
    // Each change of who leads is a moment without a leader. Nobody is waited for on account of that.
    due.sort_by_key(|(node, _)| (leads(around, node), *node));
    for (node, prospect) in due {
        match masters.admit(node, &prospect.differing) {
            Ok(()) if members::is_outside(around.desired, node) => {}
            Ok(()) => masters.begin(node),
            Err(refusal) => drop(refused.insert(node, *refusal)),
        }
    }
}

/// Whether a master leads what is replicated, by its last word.
fn leads(around: &Around<'_>, node: &NodeName) -> bool {
    let heard = around.standings[node].heard;
    let components = heard.into_iter().flat_map(|heard| heard.status.components.values());
    components.flat_map(|component| component.checks.values()).any(|result| result.leads)
}

struct Masters<'n, 'a> {
    around: &'n Around<'a>,
    /// Those that are not well, or have not taken up their manifest. One that is set aside counts: a quorum misses it.
    unwell: BTreeSet<&'a NodeName>,
    /// Those whose change is under way.
    changing: BTreeSet<&'a NodeName>,
    /// Whether somebody is being let in, given a vote, or expelled.
    members_change: bool,
}

impl<'n, 'a> Masters<'n, 'a> {
    fn of(around: &'n Around<'a>, members_change: bool) -> Self {
        let (mut unwell, mut changing) = (BTreeSet::new(), BTreeSet::new());
        let masters = around.nodes(|role| role == Role::Master);
        for (name, standing) in masters.filter(|(name, _)| !members::is_outside(around.desired, name)) {
            if !is_well(around.desired, standing) {
                unwell.insert(name);
            }
            if !has_taken_up(standing) && standing.heard.is_some() {
                changing.insert(name);
            }
        }
        Self { around, unwell, changing, members_change }
    }

    fn begin(&mut self, node: &'a NodeName) {
        self.unwell.insert(node);
        self.changing.insert(node);
    }

    fn admit(&self, node: &NodeName, differing: &[&ComponentName]) -> Result<(), Box<Refusal>> {
        if members::is_outside(self.around.desired, node) {
            return Ok(());
        }
        if self.members_change {
            let hope = !self.around.hope.are_members_stuck();
            return Err(Refusal::new(WaitReason::MembershipChange, hope));
        }
        let others: Vec<&NodeName> = self.unwell.iter().copied().filter(|other| *other != node).collect();
        let other_changes = self.changing.iter().any(|other| *other != node);
        // One that is only about to take up what it was given serves all the same.
        let standing = &self.around.standings[node];
        let serves = || all_healthy(standing) && !has_taken_up(standing);
        let harmless = || self.unwell.contains(node) && !serves() && !self.is_missed(node, differing);
        if other_changes || !(others.is_empty() || harmless()) {
            return Err(Refusal::new(WaitReason::OtherNodes, self.around.any_hope(others)));
        }
        self.after_members(node, differing)?;
        self.others_stay(node, differing)?;
        self.replicas_are_well(differing)
    }

    /// Once the last master leaves a version for good, no other may go back to that any more: their changes are to be good by then.
    fn others_stay(&self, node: &NodeName, differing: &[&ComponentName]) -> Result<(), Box<Refusal>> {
        let around = self.around;
        let held = |other: &NodeName| around.standings.get(other)?.seen?.manifest.as_deref();
        if last_to_leave(around.desired, node, differing.iter().copied(), held).is_empty() {
            return Ok(());
        }
        let (seconds, settle) = (around.desired.limits.canary_seconds, around.desired.limits.settle_seconds);
        let others = around.nodes(|role| role == Role::Master).filter(|(name, _)| *name != node);
        let after = |since: Timestamp, seconds: u32| since.plus(u64::from(seconds) * 1000);
        let proven = others.filter_map(|(name, standing)| {
            let seen = standing.seen?;
            // One that is ill again and again would be waited for for ever.
            let last = after(seen.published_at?, settle + 3 * seconds);
            Some((after(seen.well.as_ref()?.since, seconds).min(last), name))
        });
        let Some((at, other)) = proven.max().filter(|(at, _)| *at > around.now) else { return Ok(()) };
        let waits_for = WaitReason::FinalBake { node: other.clone(), seconds, last: node.clone() };
        Err(Box::new(Refusal { wake: Some(at), ..*Refusal::new(waits_for, true) }))
    }

    /// Members come and go before what has members is interrupted on one that is well: with one more nobody misses it, and of one
    /// that is declared no more it is not known here how it is.
    fn after_members(&self, node: &NodeName, differing: &[&ComponentName]) -> Result<(), Box<Refusal>> {
        let (desired, around) = (self.around.desired, self.around);
        let mut interrupted = around.interrupted(Role::Master, differing).into_iter();
        let outside = !members::is_counted(desired, node, around.standings[node].node);
        if outside
            || self.unwell.contains(node)
            || !interrupted.any(|name| desired.renderer.has_charter(name))
        {
            return Ok(());
        }
        let mut seated = desired.state.members().values().flat_map(|charter| charter.seats.keys());
        if let Some(leaving) = seated.find(|name| !around.standings.contains_key(*name)) {
            // Whether that may come is said by what its members wait for.
            return Err(Refusal::new(WaitReason::LeavingMember { node: leaving.clone() }, false));
        }
        let masters = around.nodes(|role| role == Role::Master);
        let awaited: Vec<&NodeName> = masters
            .filter(|(name, standing)| !members::is_counted(desired, name, standing.node))
            .map(|(name, _)| name)
            .collect();
        if awaited.is_empty() {
            return Ok(());
        }
        let hope = !around.hope.are_members_stuck() && around.any_hope(awaited.iter().copied());
        Err(Refusal::new(WaitReason::JoiningMembers { nodes: NodeList::of(awaited) }, hope))
    }

    /// Whether some other master lacks what a change of a master that is not well itself would interrupt on it, or is in the midst
    /// of its own.
    fn is_missed(&self, node: &NodeName, differing: &[&ComponentName]) -> bool {
        let (standings, all) = (self.around.standings, self.around.interrupted(Role::Master, differing));
        let in_use =
            |name: &&ComponentName| is_healthy(&standings[node], name) || self.around.may_serve(node, name);
        let interrupted = all.into_iter().filter(in_use);
        // Nobody misses anything on one that is a member of nothing yet, nor what is not to be there yet.
        let counts = |name: &NodeName| name != node && !members::is_outside(self.around.desired, name);
        let others = || self.around.nodes(|role| role == Role::Master).filter(|(name, _)| counts(name));
        let lacks = |other: &NodeName, standing: &Standing<'_>, name: &ComponentName| {
            !is_healthy(standing, name)
                && !members::is_kept_out(self.around.desired, other, standing.node, name)
        };
        interrupted.into_iter().any(|name| {
            others().any(|(other, standing)| lacks(other, standing, name) || self.comes_up(other, node))
        })
    }

    /// Whether a master was given something in this run, and may still become healthy with it in time. What does not come up on the
    /// one that waits either may need the change of both, unless it was only just opened there.
    fn comes_up(&self, node: &NodeName, waiting: &NodeName) -> bool {
        let (standing, waiting) = (&self.around.standings[node], self.around.standings[waiting].seen);
        let Some(told_at) = standing.seen.and_then(|seen| seen.told_at) else { return false };
        let starts = |phase: Phase| matches!(phase, Phase::Starting | Phase::Settling);
        let was_ill = |name: &ComponentName| {
            let Some(seen) = waiting else { return false };
            let before = |(phase, since): &(Phase, Timestamp)| *phase == Phase::Failing || *since <= told_at;
            seen.since.get(name).is_some_and(|(phase, _)| starts(*phase))
                && (seen.told_at.is_none() || seen.striving.get(name).is_some_and(before))
        };
        let mut all = standing.heard.into_iter().flat_map(|heard| &heard.status.components);
        all.any(|(name, it)| starts(it.phase) && !was_ill(name)) && !self.around.hope.is_stuck(node)
    }

    /// Asks the checks for changes of all that would be interrupted, on every master where it is healthy. Where it is not,
    /// it was judged already. What was found before the last change of a master says nothing of the next.
    fn replicas_are_well(&self, differing: &[&ComponentName]) -> Result<(), Box<Refusal>> {
        let after = self.last_change();
        for name in self.around.interrupted(Role::Master, differing) {
            for (check, holds) in self.around.desired.renderer.checks_for_changes(name) {
                for (node, standing) in self.around.nodes(|role| role == Role::Master) {
                    let Some(heard) = standing.heard.filter(|_| is_healthy(standing, name)) else { continue };
                    let result =
                        heard.status.components.get(name).and_then(|status| status.checks.get(check));
                    let Some((since, seen)) = lacking(heard, result, after, self.around.listening) else {
                        continue;
                    };
                    let gate = Box::new(UpgradeGate {
                        node: node.clone(),
                        component: name.clone(),
                        check: check.to_owned(),
                        description: holds.to_owned(),
                    });
                    let over = u64::from(self.around.desired.limits.settle_seconds) * 1000;
                    return Err(Box::new(Refusal {
                        waits_for: WaitReason::UpgradeGate { gate },
                        last_seen: Some(seen),
                        hope: since.plus(over) > self.around.now,
                        wake: Some(since.plus(over)).filter(|at| *at > self.around.now),
                        owed: Some(since),
                    }));
                }
            }
        }
        Ok(())
    }

    /// When the last change of a master had come to its end.
    fn last_change(&self) -> Timestamp {
        let masters = self.around.nodes(|role| role == Role::Master);
        let since = masters.filter_map(|(_, standing)| Some(standing.seen?.well.as_ref()?.since));
        since.max().unwrap_or_default()
    }
}

/// A manifest that tells its master what it does not go back from: versions that no other master runs the one before of. Those let
/// nobody in who comes back with that.
pub(crate) fn with_terms(
    observed: &Observed,
    desired: &Desired,
    node: &NodeName,
    manifest: &Manifest,
) -> Manifest {
    let mut manifest = manifest.clone();
    let Some(terms) = manifest.probation.as_mut().filter(|_| desired.nodes[node].role == Role::Master) else {
        return manifest;
    };
    let held = |other: &NodeName| observed.nodes.get(other)?.manifest.as_deref();
    // Also what this manifest leaves as it is: the one before may be on probation still, with what was before that.
    let names = manifest.components.iter().map(|component| &component.name);
    terms.for_good = last_to_leave(desired, node, names, held);
    manifest
}

/// Those of `names` that are left for good by some version, and that no other master runs the one before of, by what it holds.
fn last_to_leave<'n, 'm>(
    desired: &Desired,
    node: &NodeName,
    names: impl Iterator<Item = &'n ComponentName>,
    held: impl Fn(&NodeName) -> Option<&'m Manifest>,
) -> BTreeSet<ComponentName> {
    let renderer = &desired.renderer;
    let others = || desired.nodes.iter().filter(|(name, other)| other.role == Role::Master && *name != node);
    let runs = |other: &NodeName, name: &ComponentName| {
        let bundle = held(other)?.components.iter().find(|held| held.name == *name)?.bundle.as_ref()?;
        Some(renderer.left_for_good(name).contains(&bundle.digest))
    };
    let is_last = |name: &&ComponentName| {
        !renderer.left_for_good(name).is_empty()
            && !others().any(|(other, _)| runs(other, name) == Some(true))
    };
    names.filter(is_last).cloned().collect()
}
