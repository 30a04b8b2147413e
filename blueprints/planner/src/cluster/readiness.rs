//! Counts the healthy instances of each component, and decides whether a component's dependencies are ready on a node.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::{ComponentName, Digest, Role, Timestamp};
use castrum_model::planted;
use castrum_model::status::Phase;

use super::members;
use super::nodes::{self, Held, Standings};
use super::restores::Ready;
use crate::draft::Draft;
use crate::plan::WaitReason;

/// Whether everything that is not in the depot may still come there in this run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Depot {
    Hopeful,
    Stuck,
}

/// What holds for each component across the cluster, counted once a plan.
pub(crate) struct Survey<'a> {
    components: BTreeMap<&'a ComponentName, Tally>,
    pub(crate) blobs: BTreeSet<&'a Digest>,
    pub(crate) depot_is_stuck: bool,
    pub(crate) addresses_missing: usize,
    pub(crate) restores: Ready,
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
    pub(crate) fn of(draft: &Draft<'a>, standings: &Standings<'a>, depot: Depot) -> Self {
        let desired = draft.desired;
        let mut components: BTreeMap<&ComponentName, Tally> =
            desired.renderer.names().map(|name| (name, Tally::default())).collect();
        for (node, standing) in standings {
            for name in &desired.carried[&standing.node.role] {
                // A master that is no member yet makes no majority larger.
                if standing.node.role == Role::Master
                    && members::charter(desired, name)
                        .is_some_and(|charter| !charter.seats.contains_key(*node))
                {
                    continue;
                }
                let tally = components.get_mut(name).expect("a carried component is one of the stack");
                let healthy = nodes::phase(standing.heard, name) == Some(Phase::Healthy);
                let count =
                    if standing.node.role == Role::Master { &mut tally.masters } else { &mut tally.others };
                count.0 += 1;
                count.1 += usize::from(standing.set_aside);
                count.2 += usize::from(healthy && !standing.set_aside);
                if let Some((_, since)) = standing.seen.and_then(|seen| seen.since.get(name)) {
                    tally.since = tally.since.max(*since);
                }
                tally.founded |= healthy && desired.state.bootstrap_nodes().get(name) == Some(*node);
            }
        }
        for (name, tally) in &mut components {
            tally.founded |= is_founded_by_a_former(draft, standings, name);
        }
        let addresses_missing = standings.values().filter(|s| s.address.is_none() && !s.set_aside).count();
        let (blobs, depot_is_stuck) = (nodes::stored_blobs(standings), depot == Depot::Stuck);
        let restores = Ready::of(desired, standings, &blobs);
        Self { components, blobs, depot_is_stuck, addresses_missing, restores }
    }

    /// Whether other nodes look for `name` on the masters, and the counts there: carriers, those set aside, those on which it is healthy.
    pub(crate) fn place_of(&self, name: &ComponentName) -> (bool, (usize, usize, usize)) {
        let tally = &self.components[name];
        if tally.masters.0 > 0 { (true, tally.masters) } else { (false, tally.others) }
    }

    /// How many healthy nodes are enough for whoever requires a component from elsewhere.
    pub(crate) fn needed(carriers: usize, aside: usize, quorum: bool) -> usize {
        let half = carriers / 2 + usize::from(!planted!(HalfIsEnough));
        if quorum { half } else { (carriers - aside).max(usize::from(carriers > 0)) }
    }

    /// Whether somebody is a member of `name` whom others can join.
    pub(crate) fn is_founded(&self, name: &ComponentName) -> bool {
        self.components[name].founded || self.components[name].masters.2 > 0
    }

    /// Since when the last of them changed its phase.
    pub(crate) fn since(&self, name: &ComponentName) -> Timestamp {
        self.components[name].since
    }

    /// What is still missing of `name` for whoever requires it from elsewhere; `None` if nothing is.
    pub(crate) fn lacking(&self, name: &ComponentName, quorum: bool) -> Option<WaitReason> {
        let (on_masters, (carriers, aside, healthy)) = self.place_of(name);
        let needed = Self::needed(carriers, aside, quorum);
        (healthy < needed).then(|| WaitReason::RemoteDependency {
            component: name.clone(),
            on_masters,
            healthy,
            total: carriers,
            needed,
        })
    }
}

/// Whether the founder is declared no more, and a member still that lets others join.
fn is_founded_by_a_former(draft: &Draft<'_>, standings: &Standings<'_>, name: &ComponentName) -> bool {
    let former =
        draft.desired.state.bootstrap_nodes().get(name).filter(|node| !standings.contains_key(*node));
    let seated = former.filter(|node| members::seat_of(draft.desired, node).is_some());
    let heard = seated.and_then(|node| draft.observed.nodes.get(node)?.heard.as_ref());
    let patience = u64::from(draft.desired.limits.silence_seconds) * 1000;
    let recent = heard.filter(|heard| draft.now.since(heard.at) < patience);
    nodes::phase(recent, name) == Some(Phase::Healthy)
}

/// What keeps `name` from being started on a node, if anything does.
pub(crate) fn waits(
    draft: &Draft<'_>,
    survey: &Survey<'_>,
    held: &Held<'_>,
    name: &ComponentName,
) -> Option<WaitReason> {
    let others = waits_for_others(draft, survey, held, name);
    others.or_else(|| members::awaited(draft.desired, held, name))
}

/// The same, but for whether the node is a member of what has members.
pub(crate) fn waits_for_others(
    draft: &Draft<'_>,
    survey: &Survey<'_>,
    held: &Held<'_>,
    name: &ComponentName,
) -> Option<WaitReason> {
    let renderer = &draft.desired.renderer;
    if let Some(waits_for) = survey.restores.awaited(draft.desired, held.name, name) {
        return Some(waits_for);
    }
    if let Some(bundle) = renderer.bundle(name)
        && !survey.blobs.contains(&bundle.digest)
        && !planted!(BundleNotAwaited)
    {
        return Some(WaitReason::Bundle { component: name.clone() });
    }
    if renderer.needs_nodes(name) && survey.addresses_missing > 0 {
        return Some(WaitReason::NodeAddresses { missing: survey.addresses_missing });
    }
    for required in renderer.requires(name) {
        let here = renderer.roles(required).contains(&held.standing.node.role);
        if here && nodes::phase(Some(held.heard), required) != Some(Phase::Healthy) && !planted!(WavesIgnored)
        {
            return Some(WaitReason::LocalDependency {
                component: required.clone(),
                node: held.name.clone(),
            });
        }
        // Beside its own node, a component waits for what is clustered, and for what only other nodes carry.
        if (!here || renderer.is_quorum(required))
            && let Some(lacking) = survey.lacking(required, renderer.is_quorum(required))
        {
            return Some(lacking);
        }
    }
    None
}
