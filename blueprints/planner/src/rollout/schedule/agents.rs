//! Schedules agents: one canary per group, then bounded batches.
//!
//! A batch leaves enough public agents, half of each private group, and one node per group and zone in service. While several
//! nodes are being changed, there is a margin for one more failure.

pub(crate) mod batches;
mod failures;

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::availability::Availability;
use castrum_model::names::{ComponentName, GroupName, NodeName, Role, Timestamp};
use castrum_model::planted;
use castrum_model::status::Phase;

use super::{Around, Refusal, Turns};
use crate::cluster::nodes::{
    AgentChange, Prospect, Standing, all_healthy, how, is_giving_or_changing, is_healthy, is_well,
};
use crate::plan::{NodeList, WaitReason};
use crate::rollout::replacement::Replaced;
use crate::safety::disruption::least_of_group;
use failures::Failure;

/// Decides about all agents, once it is known which masters are `refused`.
pub(super) fn turns<'a>(around: &Around<'a>, mut refused: BTreeMap<&'a NodeName, Refusal>) -> Turns<'a> {
    let mut agents = Agents::of(around, &refused);
    let recalls = agents.recall(&mut refused);
    // Who is well comes first: only then does a canary that fails say something of the change.
    let due = around.prospects(|role| role != Role::Master).filter(|(_, prospect)| prospect.is_due());
    let mut due: Vec<_> = due.collect();
    due.sort_by_key(|(node, _)| (!agents.serving.contains(*node), *node));
    for (node, prospect) in &due {
        match agents.admit(node, prospect) {
            Ok(()) => agents.begin(node),
            Err(refusal) => drop(refused.insert(node, *refusal)),
        }
    }
    due.retain(|(node, prospect)| !refused.contains_key(node) && !prospect.differing.is_empty());
    Turns { batch: agents.batch(&due), refused, recalls }
}

/// Decides about those whose machine is to be replaced: as about those that are changed, but that they are away until the
/// next machine is well.
pub(super) fn refuse_replaced<'a>(
    around: &Around<'a>,
    replaced: &Replaced<'a>,
) -> BTreeMap<&'a NodeName, Refusal> {
    let mut agents = Agents::beside(around, replaced);
    let masters = masters_awaited(around, replaced);
    let mut refused = BTreeMap::new();
    let agent = |node: &&&NodeName| around.desired.nodes[**node].role != Role::Master;
    let due = replaced.due.iter().filter(agent).filter(|node| !replaced.begun.contains(*node));
    let mut due: Vec<&NodeName> = due.copied().collect();
    due.sort_by_key(|node| (!agents.serving.contains(node), *node));
    for node in due {
        let admitted = match &masters {
            Some(refusal) => Err(refusal.clone()),
            None => agents.admit_to_leave(node),
        };
        match admitted {
            Ok(()) => agents.begin(node),
            Err(refusal) => drop(refused.insert(node, *refusal)),
        }
    }
    refused
}

/// Masters that are replaced first, or not well.
fn masters_awaited(around: &Around<'_>, replaced: &Replaced<'_>) -> Option<Box<Refusal>> {
    let masters = around.nodes(|role| role == Role::Master);
    let awaited =
        masters.filter(|(name, s)| replaced.due.contains(name) || !(s.set_aside || is_whole(around, s)));
    let awaited: Vec<&NodeName> = awaited.map(|(name, _)| name).collect();
    let hope = around.any_hope(awaited.iter().copied());
    (!awaited.is_empty())
        .then(|| Refusal::new(WaitReason::HealthyMasters { nodes: NodeList::of(awaited) }, hope))
}

/// How far a group is with a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Proof<'a> {
    /// Nobody has it.
    Untried,
    /// This one has it, and has not been well with it for long enough; when it will have been, if it is well.
    Tried(&'a NodeName, Option<Timestamp>),
    /// Somebody has been well with it for long enough.
    Proven,
}

/// A group, or the part of it that is in one zone.
type Part<'a> = (&'a GroupName, Option<&'a str>);

/// How many there are of a part, how many of them serve, and who is being changed, or is to become well, and may do so in this run.
#[derive(Debug, Default)]
struct Few<'a> {
    all: usize,
    serving: usize,
    awaited: BTreeSet<&'a NodeName>,
}

struct Agents<'n, 'a> {
    around: &'n Around<'a>,
    /// Those that are being changed or are not well; who is set aside holds up no other.
    busy: BTreeSet<&'a NodeName>,
    /// Those of them that were given their change before, and may become well with it in this run.
    trying: BTreeSet<&'a NodeName>,
    /// Those that are away for what they are given, and are to come back.
    taken: BTreeSet<&'a NodeName>,
    failures: Vec<Failure<'a>>,
    proofs: BTreeMap<(Role, &'a GroupName), Proof<'a>>,
    /// Those that serve.
    serving: BTreeSet<&'a NodeName>,
    parts: BTreeMap<Part<'a>, Few<'a>>,
    /// Masters that do not run yet what they shall, and whether that may still come in this run.
    masters: Vec<(&'a NodeName, &'a Prospect<'a>, bool)>,
    /// How many public agents are to serve at the least.
    least: usize,
}

impl<'n, 'a> Agents<'n, 'a> {
    fn of(around: &'n Around<'a>, refused: &BTreeMap<&'a NodeName, Refusal>) -> Self {
        let all = || around.nodes(|role| role != Role::Master);
        let busy = all().filter(|(_, s)| s.heard.is_some() && !s.set_aside && !is_well(around.desired, s));
        let mut proofs = BTreeMap::new();
        for (name, standing) in all() {
            let proof =
                proofs.entry((standing.node.next_role, &standing.node.group)).or_insert(Proof::Untried);
            *proof = more(*proof, proof_of(around, name));
        }
        let comes =
            |node: &NodeName| refused.get(node).map_or_else(|| !around.hope.is_stuck(node), |r| r.hope);
        let behind =
            around.prospects(|role| role == Role::Master).filter(|(_, prospect)| prospect.is_behind());
        let masters = behind.map(|(node, prospect)| (node, prospect, comes(node))).collect();
        let (busy, serving): (BTreeSet<_>, _) = (
            busy.map(|(name, _)| name).collect(),
            all().filter(|(name, s)| serves(around, name, s) && !opens(around, name)),
        );
        let serving = serving.map(|(name, _)| name).collect();
        let trying = busy.iter().copied().filter(|name| is_trying(around, name)).collect();
        let (parts, least) = (BTreeMap::new(), least_public(around));
        let taken = busy.iter().copied().filter(|name| is_taken(around, name)).collect();
        let failures = failures::all(around);
        let mut agents =
            Self { around, busy, trying, taken, failures, proofs, serving, parts, masters, least };
        agents.survey();
        agents
    }

    /// How it is for those that are replaced: whoever is not there, or is on the way out, is away as well. One that is set aside
    /// holds up others if its machine is newer than theirs: theirs would be like it.
    fn beside(around: &'n Around<'a>, replaced: &Replaced<'a>) -> Self {
        let all = || around.nodes(|role| role != Role::Master);
        let is_there =
            |(name, s): &(&NodeName, &Standing<'_>)| serves(around, name, s) && is_whole(around, s);
        let holds_up = |(name, s): &(&NodeName, &Standing<'_>)| {
            !is_there(&(name, s)) && (!s.set_aside || replaced.newer.contains(name))
        };
        let serving = all().filter(is_there).map(|(name, _)| name).collect();
        let busy: BTreeSet<_> = all().filter(holds_up).map(|(name, _)| name).collect();
        let mut proofs = BTreeMap::new();
        for (name, standing) in all() {
            let proof =
                proofs.entry((standing.node.next_role, &standing.node.group)).or_insert(Proof::Untried);
            *proof = more(*proof, proof_of_machine(around, name, replaced));
        }
        let (parts, masters, trying, failures) = (BTreeMap::new(), Vec::new(), BTreeSet::new(), Vec::new());
        // The next machine of one that is gone is awaited as well.
        let comes = busy.iter().filter(|name| replaced.newer.contains(*name) && !around.hope.is_stuck(name));
        let (least, taken) = (least_public(around), replaced.begun.iter().chain(comes).copied().collect());
        let mut agents =
            Self { around, busy, trying, taken, failures, proofs, serving, parts, masters, least };
        agents.survey();
        agents
    }

    fn survey(&mut self) {
        for (name, _) in self.around.nodes(|role| role != Role::Master) {
            let serves = self.serving.contains(name);
            let awaited = !serves && self.around.comes_back(name);
            for part in self.parts_of(name) {
                let few = self.parts.entry(part).or_default();
                few.all += 1;
                few.serving += usize::from(serves);
                few.awaited.extend(awaited.then_some(name));
            }
        }
    }

    /// Its group, and the part of that which is in its zone.
    fn parts_of(&self, node: &NodeName) -> [Part<'a>; 2] {
        let node = self.around.standings[node].node;
        [(&node.group, None), (&node.group, Some(self.around.desired.zone_of(node).unwrap_or_default()))]
    }

    fn begin(&mut self, node: &'a NodeName) {
        let served = usize::from(self.serving.remove(node));
        self.taken.extend((served > 0).then_some(node));
        for part in self.parts_of(node) {
            let few = self.parts.entry(part).or_default();
            few.serving -= served;
            few.awaited.insert(node);
        }
        self.busy.insert(node);
        let proof = self.proofs.entry(self.key(node)).or_insert(Proof::Untried);
        *proof = more(*proof, Proof::Tried(node, None));
    }

    fn key(&self, node: &NodeName) -> (Role, &'a GroupName) {
        let node = self.around.standings[node].node;
        (node.next_role, &node.group)
    }

    fn admit(&self, node: &NodeName, prospect: &Prospect<'_>) -> Result<(), Box<Refusal>> {
        self.after_masters(prospect)?;
        let failed = |failure: &&Failure<'_>| failure.stops(self.around, node, prospect);
        if let Some(failure) = self.failures.iter().find(failed) {
            return Err(failure.refusal(self.around));
        }
        // How the last batch fares is known before the next begins: whoever fails may take its time.
        let trying = self.trying.iter().any(|other| has_got_some(self.around, other, prospect));
        if trying && !self.busy.contains(node) {
            return Err(self.after_others());
        }
        self.admit_to_leave(node)
    }

    fn admit_to_leave(&self, node: &NodeName) -> Result<(), Box<Refusal>> {
        self.after_canary(node)?;
        let room = self.around.desired.limits.agents_at_once as usize + usize::from(planted!(BatchOneMore));
        if !self.busy.contains(node) && self.busy.len() >= room {
            return Err(self.after_others());
        }
        self.leaves_others(node)?;
        self.leaves_enough(node)
    }

    fn after_others(&self) -> Box<Refusal> {
        Refusal::new(WaitReason::OtherNodes, self.around.any_hope(self.busy.iter().copied()))
    }

    /// What masters have of the change, or of what it stands on, they have first.
    fn after_masters(&self, prospect: &Prospect<'_>) -> Result<(), Box<Refusal>> {
        let differing = &prospect.differing;
        let below =
            |name: &&ComponentName| differing.iter().any(|changed| self.around.stands_on(changed, name));
        let agents =
            |master: &Prospect<'_>| prospect.agent != AgentChange::None && master.agent != AgentChange::None;
        let behind =
            self.masters.iter().filter(|(_, master, _)| master.differing.iter().any(below) || agents(master));
        let behind: Vec<_> = behind.collect();
        if !behind.is_empty() {
            let waits_for =
                WaitReason::MasterRollout { nodes: NodeList::of(behind.iter().map(|(node, ..)| *node)) };
            return Err(Refusal::new(waits_for, behind.iter().any(|(.., comes)| *comes)));
        }
        let carries = |name: &ComponentName| self.around.desired.carried[&Role::Master].contains(name);
        let heard = self.around.nodes(|role| role == Role::Master).filter(|(_, s)| s.heard.is_some());
        let ill = heard.filter(|(_, s)| differing.iter().any(|name| carries(name) && !is_healthy(s, name)));
        let ill: Vec<&NodeName> = ill.map(|(node, _)| node).collect();
        if ill.is_empty() {
            return Ok(());
        }
        let hope = self.around.any_hope(ill.iter().copied());
        Err(Refusal::new(WaitReason::MasterRolloutHealth { nodes: NodeList::of(ill) }, hope))
    }

    fn after_canary(&self, node: &NodeName) -> Result<(), Box<Refusal>> {
        let (role, group) = self.key(node);
        let own = self.proofs.get(&(role, group)).copied().unwrap_or(Proof::Untried);
        let tried = |proof: &Proof<'a>| match proof {
            Proof::Tried(node, at) => Some((*node, *at)),
            Proof::Untried | Proof::Proven => None,
        };
        let others = || self.proofs.iter().filter(|((of, _), _)| *of == role);
        let awaited = match own {
            Proof::Proven => None,
            Proof::Tried(..) => tried(&own),
            // One canary of a role at a time.
            Proof::Untried => others().find_map(|(_, proof)| tried(proof)),
        };
        let Some((canary, wake)) = awaited.filter(|(canary, _)| *canary != node) else { return Ok(()) };
        let seconds = self.around.desired.limits.canary_seconds;
        Err(Box::new(Refusal {
            wake,
            last_seen: self.around.standings[canary]
                .heard
                .map(|heard| how(&self.around.desired.renderer, heard)),
            ..*Refusal::new(
                WaitReason::Canary { node: canary.clone(), seconds },
                !self.around.hope.is_stuck(canary),
            )
        }))
    }

    /// How many more are to serve than at the least: one may fail while several are away.
    fn margin(&self, node: &NodeName, counts: impl Fn(&NodeName) -> bool) -> usize {
        usize::from(self.taken.iter().any(|other| *other != node && counts(other)))
    }

    /// Whether another node of its group serves in its zone while this one does not, and of a group that nobody reaches from
    /// outside half, if waiting can bring that about.
    fn leaves_others(&self, node: &NodeName) -> Result<(), Box<Refusal>> {
        let private = self.around.standings[node].node.role == Role::Agent;
        for part in self.parts_of(node).into_iter().filter(|_| self.serving.contains(node)) {
            let few = &self.parts[&part];
            let least = match part.1 {
                None if private => {
                    least_of_group(few.all) + self.margin(node, |other| self.parts_of(other)[0] == part)
                }
                None | Some("") => continue,
                Some(_) => 1,
            };
            if few.serving > least || few.awaited.iter().all(|other| *other == node) {
                continue;
            }
            let waits_for = match part {
                (group, Some(zone)) => {
                    WaitReason::ZoneCapacity { group: group.clone(), zone: zone.to_owned() }
                }
                (group, None) => WaitReason::GroupCapacity { group: group.clone(), minimum: least },
            };
            return Err(Refusal::new(waits_for, true));
        }
        Ok(())
    }

    /// Whether enough public agents serve while this one does not.
    fn leaves_enough(&self, node: &NodeName) -> Result<(), Box<Refusal>> {
        if self.around.standings[node].node.role != Role::PublicAgent || !self.serving.contains(node) {
            return Ok(());
        }
        let all: Vec<&NodeName> =
            self.around.nodes(|role| role == Role::PublicAgent).map(|(name, _)| name).collect();
        let least = self.least + self.margin(node, |other| all.contains(&other));
        let left = all.iter().filter(|name| self.serving.contains(*name)).count() - 1;
        if left >= least || planted!(PublicIgnored) {
            return Ok(());
        }
        let away = all.into_iter().filter(|name| !self.serving.contains(name));
        let to_come = self.around.nodes(|role| role == Role::Agent);
        let to_come = to_come.filter(|(_, s)| s.node.next_role == Role::PublicAgent).map(|(name, _)| name);
        let waits_for = WaitReason::PublicCapacity { minimum: least, serving: left };
        Err(Refusal::new(waits_for, self.around.any_hope(away.chain(to_come))))
    }
}

/// How many public agents are to serve while another one is away. Who will be none by then goes when others are.
fn least_public(around: &Around<'_>) -> usize {
    let is_public = |role: Role| role == Role::PublicAgent;
    let nodes = || around.standings.values().map(|standing| standing.node);
    let declared = nodes().filter(|node| is_public(node.next_role)).count();
    let all = nodes().filter(|node| is_public(node.role) || is_public(node.next_role)).count();
    match declared {
        0 => 0,
        _ => around.desired.limits.public_least(declared).max(usize::from(all > 1)),
    }
}

/// Whether a node that was given all that it shall run got something with it that another one is still to be given.
fn has_got_some(around: &Around<'_>, node: &NodeName, still: &Prospect<'_>) -> bool {
    let carried = &around.desired.carried[&around.standings[node].node.role];
    still.agent != AgentChange::None || still.differing.iter().any(|name| carried.contains(name))
}

/// Whether a node that is not well was given its change, and may become well with it in this run. While its workload goes
/// elsewhere nothing was changed yet.
fn is_trying(around: &Around<'_>, name: &NodeName) -> bool {
    let status = around.standings[name].heard.map(|heard| &heard.status);
    let said = status.and_then(|status| status.availability.as_ref());
    // An engine that does not start cannot tell either that nothing is left on it.
    let mut phases = status.into_iter().flat_map(|status| status.components.values()).map(|it| it.phase);
    let untouched = phases.all(|phase| phase <= Phase::Waiting || phase == Phase::Healthy);
    let drains = untouched && said.is_some_and(|said| said.want == Availability::Drained && !said.reached);
    let given = around.prospects.get(name).is_some_and(Prospect::has_all);
    given && !drains && !around.hope.is_stuck(name)
}

/// Whether a node is away by our hand, and may come back in this run.
fn is_taken(around: &Around<'_>, name: &NodeName) -> bool {
    let given = around.prospects.get(name).is_some_and(Prospect::has_all);
    (given || is_giving_or_changing(&around.standings[name])) && !around.hope.is_stuck(name)
}

/// Whether a node is about to be given more beside what it runs, as one that boots is.
fn opens(around: &Around<'_>, name: &NodeName) -> bool {
    around.prospects.get(name).is_some_and(|prospect| !prospect.given && !prospect.is_behind())
}

/// Whether others count on a node: also one that went back from a change, or never took it up, serves with what it runs.
fn serves(around: &Around<'_>, name: &NodeName, standing: &Standing<'_>) -> bool {
    let rests = !is_giving_or_changing(standing) || around.hope.is_stuck(name);
    !standing.set_aside && rests && all_healthy(standing) && !around.parting.contains(name)
}

/// Whether a node's machine is there, and it is well and carries all that it shall. The last word of a machine that is gone
/// is heard for a while.
fn is_whole(around: &Around<'_>, standing: &Standing<'_>) -> bool {
    let carries =
        |name: &ComponentName| standing.heard.is_some_and(|heard| heard.status.components.contains_key(name));
    standing.address.is_some()
        && is_well(around.desired, standing)
        && around.desired.carried[&standing.node.role].iter().all(carries)
}

/// Proof counts more than a try, and a try more than nothing.
fn more<'a>(one: Proof<'a>, other: Proof<'a>) -> Proof<'a> {
    match (one, other) {
        (Proof::Proven, _) | (_, Proof::Proven) => Proof::Proven,
        (Proof::Tried(..), _) => one,
        _ => other,
    }
}

/// How far one node is with what it shall run. One that is still booting proves nothing.
fn proof_of<'a>(around: &Around<'a>, name: &'a NodeName) -> Proof<'a> {
    let (standing, prospect) = (&around.standings[name], around.prospects.get(name));
    if prospect.is_some_and(|prospect| prospect.failed.is_some()) {
        return Proof::Tried(name, None);
    }
    let Some(prospect) = prospect.filter(|prospect| prospect.has_all()) else {
        return Proof::Untried;
    };
    let well =
        standing.seen.and_then(|seen| seen.well.as_ref()).filter(|well| well.content == prospect.content);
    let proven_at = well.map(|well| well.since.plus(u64::from(around.desired.limits.canary_seconds) * 1000));
    // Of a node that is silent, only the time counts in which it was heard.
    let last_heard = standing.seen.and_then(|seen| seen.heard.as_ref()).map(|heard| heard.at);
    let until = if standing.heard.is_some() { around.now } else { last_heard.unwrap_or_default() };
    match proven_at {
        Some(at) if at <= until => Proof::Proven,
        at => Proof::Tried(name, at.filter(|_| standing.heard.is_some())),
    }
}

/// What a machine says of those that are to be replaced: one that stays is proven when it was well for long enough, and one that
/// is newer than theirs is tried, however it is.
fn proof_of_machine<'a>(around: &Around<'a>, name: &'a NodeName, replaced: &Replaced<'a>) -> Proof<'a> {
    if replaced.due.contains(name) {
        return if replaced.begun.contains(name) { Proof::Tried(name, None) } else { Proof::Untried };
    }
    let standing = &around.standings[name];
    let well = standing.seen.and_then(|seen| seen.well.as_ref()).filter(|_| is_whole(around, standing));
    let proven_at = well.map(|well| well.since.plus(u64::from(around.desired.limits.canary_seconds) * 1000));
    match proven_at {
        Some(at) if at <= around.now => Proof::Proven,
        None if !replaced.newer.contains(name) => Proof::Untried,
        at => Proof::Tried(name, at),
    }
}
