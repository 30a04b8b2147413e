//! What holds for each component across the cluster, counted once a plan.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ComponentName, Digest, Role, Timestamp};
use castrum_model::planted;
use castrum_model::status::Phase;

use super::charters;
use super::depot::{self, Depot};
use super::draft::Draft;
use super::nodes::Standings;
use super::restores::Ready;
use crate::observed::Heard;

/// What holds for each component across the cluster, counted once a plan.
pub(super) struct Survey<'a> {
    components: BTreeMap<&'a ComponentName, Tally>,
    pub(super) blobs: BTreeSet<&'a Digest>,
    pub(super) depot_is_stuck: bool,
    pub(super) addresses_missing: usize,
    pub(super) restores: Ready,
}

#[derive(Default)]
struct Tally {
    /// Masters that carry it, those of them that are set aside, and those on which it is healthy.
    masters: (usize, usize, usize),
    /// The same for the nodes that are not masters.
    others: (usize, usize, usize),
    /// Since when the last of them changed its phase.
    since: Timestamp,
    founded: bool,
}

impl<'a> Survey<'a> {
    pub(super) fn of(draft: &Draft<'a>, standings: &Standings<'a>, depot: Depot) -> Self {
        let desired = draft.desired;
        let mut components: BTreeMap<&ComponentName, Tally> =
            desired.renderer.names().map(|name| (name, Tally::default())).collect();
        for (node, standing) in standings {
            for name in &desired.carried[&standing.node.role] {
                // A master that is no member yet makes no majority larger.
                if standing.node.role == Role::Master
                    && charters::charter(desired, name)
                        .is_some_and(|charter| !charter.seats.contains_key(*node))
                {
                    continue;
                }
                let tally = components.get_mut(name).expect("a carried component is one of the stack");
                let healthy = phase(standing.heard, name) == Some(Phase::Healthy);
                let count =
                    if standing.node.role == Role::Master { &mut tally.masters } else { &mut tally.others };
                count.0 += 1;
                count.1 += usize::from(standing.set_aside);
                count.2 += usize::from(healthy && !standing.set_aside);
                if let Some((_, since)) = standing.seen.and_then(|seen| seen.since.get(name)) {
                    tally.since = tally.since.max(*since);
                }
                tally.founded |= healthy && desired.founders.get(name) == Some(*node);
            }
        }
        for (name, tally) in &mut components {
            tally.founded |= is_founded_by_a_former(draft, standings, name);
        }
        let addresses_missing = standings.values().filter(|s| s.address.is_none() && !s.set_aside).count();
        let (blobs, depot_is_stuck) = (depot::held(standings), depot == Depot::Stuck);
        let restores = Ready::of(desired, standings, &blobs);
        Self { components, blobs, depot_is_stuck, addresses_missing, restores }
    }

    /// Where others look for `name`, and there: carriers, those set aside, those on which it is healthy.
    pub(super) fn place_of(&self, name: &ComponentName) -> (&'static str, (usize, usize, usize)) {
        let tally = &self.components[name];
        if tally.masters.0 > 0 { ("masters", tally.masters) } else { ("agents", tally.others) }
    }

    /// How many healthy nodes are enough for whoever requires a component from elsewhere.
    pub(super) fn needed(carriers: usize, aside: usize, quorum: bool) -> usize {
        let half = carriers / 2 + usize::from(!planted!(HalfIsEnough));
        if quorum { half } else { (carriers - aside).max(usize::from(carriers > 0)) }
    }

    /// Whether somebody is a member of `name` whom others can join.
    pub(super) fn is_founded(&self, name: &ComponentName) -> bool {
        self.components[name].founded || self.components[name].masters.2 > 0
    }

    /// Since when the last of them changed its phase.
    pub(super) fn since(&self, name: &ComponentName) -> Timestamp {
        self.components[name].since
    }

    /// What is still missing of `name` for whoever requires it from elsewhere; `None` if nothing is.
    pub(super) fn lacking(&self, name: &ComponentName, quorum: bool) -> Option<String> {
        let (place, (carriers, aside, healthy)) = self.place_of(name);
        let needed = Self::needed(carriers, aside, quorum);
        (healthy < needed)
            .then(|| format!("{name} is healthy on {healthy} of {carriers} {place}, and {needed} are needed"))
    }
}

/// Whether the founder is declared no more, and a member still that lets others join.
fn is_founded_by_a_former(draft: &Draft<'_>, standings: &Standings<'_>, name: &ComponentName) -> bool {
    let former = draft.desired.founders.get(name).filter(|node| !standings.contains_key(*node));
    let seated = former.filter(|node| charters::seat_of(draft.desired, node).is_some());
    let heard = seated.and_then(|node| draft.observed.nodes.get(node)?.heard.as_ref());
    let patience = u64::from(draft.desired.limits.silence_seconds) * 1000;
    let recent = heard.filter(|heard| draft.now.since(heard.at) < patience);
    phase(recent, name) == Some(Phase::Healthy)
}

pub(super) fn phase(heard: Option<&Heard>, name: &ComponentName) -> Option<Phase> {
    heard.and_then(|heard| heard.status.components.get(name)).map(|component| component.phase)
}
