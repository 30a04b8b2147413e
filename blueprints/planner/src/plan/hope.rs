//! Hope: whether what is awaited can still come in this run, or only somebody's help can bring it.
//!
//! A component on a node is hopeless when its node is set aside, when it is open and has not become healthy in time, or
//! when what it requires is hopeless. Without this a run would wait for ever for what stands on something broken.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::availability::Availability;
use castrum_model::names::{ComponentName, NodeName, Role, Timestamp};
use castrum_model::status::Phase;

use super::components::{fell_back, given_up, is_withheld};
use super::draft::Draft;
use super::nodes::{Standing, Standings};
use super::survey::Survey;
use super::{charters, crash_loops, restores};
use crate::desired::Desired;
use crate::observed::Heard;

/// What is hopeless; mostly nothing is.
#[derive(Default)]
pub(super) struct Hope<'a> {
    hopeless: BTreeMap<&'a ComponentName, BTreeSet<&'a NodeName>>,
    /// Nodes that are set aside, gave up their agent, did not get or take up their manifest in time, or carry something that
    /// did not become healthy in time.
    stuck: BTreeSet<&'a NodeName>,
    /// Whether nobody else becomes a member of what has members.
    members_stuck: bool,
}

impl<'a> Hope<'a> {
    pub(super) fn of(draft: &Draft<'a>, standings: &Standings<'a>, survey: &Survey<'a>) -> Self {
        let stuck = |(name, standing): (&&'a NodeName, &Standing<'a>)| {
            let carried = &draft.desired.carried[&standing.node.role];
            let resigned = standing.heard.is_some_and(|heard| given_up(draft.desired, heard).is_some());
            let overdue = || carried.iter().any(|c| is_overdue(draft, standing, c));
            let fell = || fell_back(draft.desired, name, standing).is_some();
            let late = || manifest_is_overdue(draft, standing) || is_withheld(draft, name, standing);
            let stuck = standing.set_aside || resigned || overdue() || late() || fell();
            stuck.then_some(*name)
        };
        let mut hope = Self { stuck: standings.iter().filter_map(stuck).collect(), ..Self::default() };
        let stuck = hope.stuck.iter().map(|node| (*node).clone());
        hope.members_stuck = charters::are_stuck(draft, standings, stuck);
        if hope.members_stuck {
            let is_gone = |(_, standing): &(&&NodeName, &Standing<'_>)| {
                !draft.observed.resources.contains_key(&standing.node.machine)
            };
            // Members whose machines are gone get others once they are expelled.
            let members =
                standings.iter().filter(|(name, _)| charters::seat_of(draft.desired, name).is_some());
            hope.stuck.extend(members.filter(is_gone).map(|(name, _)| *name));
        }
        if hope.stuck.is_empty()
            && !hope.members_stuck
            && !survey.depot_is_stuck
            && draft.observed.failures.is_empty()
        {
            return hope;
        }
        let renderer = &draft.desired.renderer;
        let mut names: Vec<&'a ComponentName> = renderer.names().collect();
        names.sort_by_key(|name| (renderer.wave(name), *name));
        for name in names {
            let carriers = standings.iter().filter(|(_, s)| renderer.roles(name).contains(&s.node.role));
            let hopeless = carriers.filter(|(node, s)| hope.is_lost(draft, survey, (node, s), name));
            let hopeless: BTreeSet<&NodeName> = hopeless.map(|(node, _)| *node).collect();
            hope.hopeless.insert(name, hopeless);
            hope.follow_founder(draft, standings, survey, name);
        }
        hope
    }

    /// Whether waiting for a component on a node is no use in this run.
    pub(super) fn is_hopeless(&self, name: &ComponentName, node: &NodeName) -> bool {
        self.hopeless.get(name).is_some_and(|nodes| nodes.contains(node))
    }

    /// Whether nobody becomes a member any more, or ceases to be one.
    pub(super) fn are_members_stuck(&self) -> bool {
        self.members_stuck
    }

    /// Whether a node will not settle in this run.
    pub(super) fn is_stuck(&self, node: &NodeName) -> bool {
        self.stuck.contains(node)
    }

    /// Whether a founder does nothing more in this run for what is restored.
    fn is_away(
        &self,
        draft: &Draft<'a>,
        standings: &Standings<'a>,
        (name, founder): (&ComponentName, &NodeName),
    ) -> bool {
        let away = |standing| restores::is_away(draft, standing, name);
        self.is_stuck(founder) || standings.get(founder).is_none_or(away)
    }

    fn is_lost(
        &self,
        draft: &Draft<'a>,
        survey: &Survey<'a>,
        (node, standing): (&NodeName, &Standing<'a>),
        name: &ComponentName,
    ) -> bool {
        if standing.set_aside {
            return true;
        }
        if is_open(standing, name) {
            return is_overdue(draft, standing, name);
        }
        if self.members_stuck && charters::is_kept_out(draft.desired, (node, standing.node), name) {
            return true;
        }
        let renderer = &draft.desired.renderer;
        let lacks_bundle = || renderer.bundle(name).is_some_and(|b| !survey.blobs.contains(&b.digest));
        if survey.depot_is_stuck && lacks_bundle() {
            return true;
        }
        renderer.requires(name).iter().any(|required| {
            let here = renderer.roles(required).contains(&standing.node.role);
            let quorum = renderer.is_quorum(required);
            (here && self.is_hopeless(required, node))
                || ((!here || quorum) && !self.can_suffice(survey, required, quorum))
        })
    }

    /// Whether enough nodes can still be healthy with `name` for whoever requires it from elsewhere.
    fn can_suffice(&self, survey: &Survey<'a>, name: &ComponentName, quorum: bool) -> bool {
        let (_, (carriers, aside, _)) = survey.place_of(name);
        let lost = self.hopeless.get(name).map_or(0, BTreeSet::len);
        carriers.saturating_sub(lost) >= Survey::needed(carriers, aside, quorum)
    }

    /// Nobody can join what can no longer be founded.
    fn follow_founder(
        &mut self,
        draft: &Draft<'a>,
        standings: &Standings<'a>,
        survey: &Survey<'a>,
        name: &'a ComponentName,
    ) {
        let desired = draft.desired;
        let restored = survey.restores.is_closed(name);
        if !desired.renderer.has_membership(name) || (survey.is_founded(name) && !restored) {
            return;
        }
        let carries = |s: &Standing<'_>| desired.renderer.roles(name).contains(&s.node.role);
        let lost = match desired.founders.get(name) {
            Some(founder) => {
                self.is_hopeless(name, founder)
                    || (restored && self.is_away(draft, standings, (name, founder)))
            }
            None => standings
                .iter()
                .filter(|(_, s)| s.node.role == Role::Master && carries(s))
                .all(|(node, _)| self.is_hopeless(name, node)),
        };
        if lost {
            let all = standings.iter().filter(|(_, s)| carries(s)).map(|(node, _)| *node);
            self.hopeless.insert(name, all.collect());
        }
    }
}

/// Whether the component was opened on the node, or its agent holds it anyhow.
pub(super) fn is_open(standing: &Standing<'_>, name: &ComponentName) -> bool {
    standing.seen.is_some_and(|seen| seen.opened.contains(name))
        || standing.heard.is_some_and(|heard| heard.status.components.contains_key(name))
}

/// What was open on a node that is not heard now; `None` if it never was.
pub(super) fn open_when_last_heard<'a>(
    draft: &Draft<'a>,
    standing: &Standing<'a>,
) -> Option<Vec<&'a ComponentName>> {
    let seen = standing.seen.filter(|seen| seen.published.is_some())?;
    let machine = draft.observed.resources.get(&standing.node.machine).and_then(|seen| seen.machine.as_ref());
    // What the machine before it said says nothing of this one.
    let last =
        seen.heard.as_ref().filter(|heard| machine.is_none_or(|machine| heard.at >= machine.created_at));
    let said = |name: &ComponentName| last.is_some_and(|heard| heard.status.components.contains_key(name));
    let carried = draft.desired.carried[&standing.node.role].iter();
    let open: Vec<_> = carried.filter(|name| seen.opened.contains(*name) || said(name)).collect();
    (!open.is_empty()).then_some(open)
}

/// Since when an open component that is not healthy is awaited.
pub(super) fn awaited_since(standing: &Standing<'_>, name: &ComponentName, now: Timestamp) -> Timestamp {
    let since = standing.seen.and_then(|seen| seen.striving.get(name)).map(|(_, since)| *since);
    since.or(standing.seen.and_then(|seen| seen.published_at)).unwrap_or(now)
}

fn is_overdue(draft: &Draft<'_>, standing: &Standing<'_>, name: &ComponentName) -> bool {
    let Some(heard) = standing.heard else { return false };
    if !is_open(standing, name)
        || heard.status.components.get(name).is_some_and(|status| status.phase == Phase::Healthy)
    {
        return false;
    }
    let limit = u64::from(settle_seconds(draft.desired, heard)) * 1000;
    let grace = u64::from(crash_loops::GRACE_SECONDS) * 1000;
    awaited_since(standing, name, draft.now).plus(limit) <= draft.now
        || crash_loops::since(draft, standing, name).is_some_and(|since| since.plus(grace) <= draft.now)
}

/// How long it may take until what was begun on a node is healthy: what runs there may have to go elsewhere first.
pub(super) fn settle_seconds(desired: &Desired, heard: &Heard) -> u32 {
    let limits = &desired.limits;
    let said = heard.status.availability.as_ref();
    let drains = said.is_some_and(|said| said.want == Availability::Drained);
    if drains { limits.settle_seconds.saturating_add(limits.drain_seconds) } else { limits.settle_seconds }
}

/// Whether the node should have taken up its manifest by now.
fn manifest_is_overdue(draft: &Draft<'_>, standing: &Standing<'_>) -> bool {
    let Some(seen) = standing.heard.and(standing.seen) else { return false };
    let limit = u64::from(draft.desired.limits.settle_seconds) * 1000;
    seen.awaited().is_some() && seen.published_at.unwrap_or(draft.now).plus(limit) <= draft.now
}
