//! Finds nodes and components that cannot become ready in this run, so that `apply` fails instead of waiting forever.
//!
//! A component cannot become ready on a node if the node has failed, if the component has timed out there, or if one of its
//! dependencies cannot become ready.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::membership::Charter;
use castrum_model::names::{ComponentName, NodeName, Role};
use castrum_model::status::Phase;

use super::crash_loop;
use crate::cluster::nodes::{
    Standing, Standings, awaited_since, fell_back, given_up, is_open, is_withheld, settle_seconds,
};
use crate::cluster::readiness::Survey;
use crate::cluster::{members, restores};
use crate::draft::Draft;

/// What is hopeless; mostly nothing is.
#[derive(Default)]
pub(crate) struct Hope<'a> {
    hopeless: BTreeMap<&'a ComponentName, BTreeSet<&'a NodeName>>,
    /// Nodes that are set aside, gave up their agent, did not get or take up their manifest in time, or carry something that
    /// did not become healthy in time.
    stuck: BTreeSet<&'a NodeName>,
    /// Whether nobody else becomes a member of what has members.
    members_stuck: bool,
}

impl<'a> Hope<'a> {
    pub(crate) fn of(draft: &Draft<'a>, standings: &Standings<'a>, survey: &Survey<'a>) -> Self {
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
        hope.members_stuck = are_stuck(draft, standings, stuck);
        if hope.members_stuck {
            let is_gone = |(_, standing): &(&&NodeName, &Standing<'_>)| {
                !draft.observed.resources.contains_key(&standing.node.machine)
            };
            // Members whose machines are gone get others once they are expelled.
            let members =
                standings.iter().filter(|(name, _)| members::seat_of(draft.desired, name).is_some());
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
            let hopeless = carriers.filter(|(node, s)| hope.is_lost(draft, survey, node, s, name));
            let hopeless: BTreeSet<&NodeName> = hopeless.map(|(node, _)| *node).collect();
            hope.hopeless.insert(name, hopeless);
            hope.follow_founder(draft, standings, survey, name);
        }
        hope
    }

    /// Whether waiting for a component on a node is no use in this run.
    pub(crate) fn is_hopeless(&self, name: &ComponentName, node: &NodeName) -> bool {
        self.hopeless.get(name).is_some_and(|nodes| nodes.contains(node))
    }

    /// Whether nobody becomes a member any more, or ceases to be one.
    pub(crate) fn are_members_stuck(&self) -> bool {
        self.members_stuck
    }

    /// Whether a node will not settle in this run.
    pub(crate) fn is_stuck(&self, node: &NodeName) -> bool {
        self.stuck.contains(node)
    }

    /// Whether a founder does nothing more in this run for what is restored.
    fn is_away(
        &self,
        draft: &Draft<'a>,
        standings: &Standings<'a>,
        name: &ComponentName,
        founder: &NodeName,
    ) -> bool {
        let away = |standing| restores::is_away(draft, standing, name);
        self.is_stuck(founder) || standings.get(founder).is_none_or(away)
    }

    fn is_lost(
        &self,
        draft: &Draft<'a>,
        survey: &Survey<'a>,
        node: &NodeName,
        standing: &Standing<'a>,
        name: &ComponentName,
    ) -> bool {
        if standing.set_aside {
            return true;
        }
        if is_open(standing, name) {
            return is_overdue(draft, standing, name);
        }
        if self.members_stuck && members::is_kept_out(draft.desired, node, standing.node, name) {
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
        let lost = match desired.state.bootstrap_nodes().get(name) {
            Some(founder) => {
                self.is_hopeless(name, founder) || (restored && self.is_away(draft, standings, name, founder))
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

fn is_overdue(draft: &Draft<'_>, standing: &Standing<'_>, name: &ComponentName) -> bool {
    let Some(heard) = standing.heard else { return false };
    if !is_open(standing, name)
        || heard.status.components.get(name).is_some_and(|status| status.phase == Phase::Healthy)
    {
        return false;
    }
    let limit = u64::from(settle_seconds(draft.desired, heard)) * 1000;
    let grace = u64::from(crash_loop::GRACE_SECONDS) * 1000;
    awaited_since(standing, name, draft.now).plus(limit) <= draft.now
        || crash_loop::since(draft, standing, name).is_some_and(|since| since.plus(grace) <= draft.now)
}

/// Whether the node should have taken up its manifest by now.
fn manifest_is_overdue(draft: &Draft<'_>, standing: &Standing<'_>) -> bool {
    let Some(seen) = standing.heard.and(standing.seen) else { return false };
    let limit = u64::from(draft.desired.limits.settle_seconds) * 1000;
    seen.awaited().is_some() && seen.published_at.unwrap_or(draft.now).plus(limit) <= draft.now
}

/// Whether nothing in this run changes the members any more: some of them will not settle, are gone with the majority, or did not
/// do in time what they were asked to, or are not fit for it for so long, or it could not be written down.
fn are_stuck(
    draft: &Draft<'_>,
    standings: &Standings<'_>,
    mut stuck: impl Iterator<Item = NodeName>,
) -> bool {
    let desired = draft.desired;
    if !members::are_pinned(desired) {
        let given_up = |name: &ComponentName| {
            draft.has_given_up(&members::charter_id(name, members::first_serial(desired, name)))
        };
        return desired.renderer.chartered().into_iter().any(given_up);
    }
    let (there, all) = members::seats_there(desired, draft.observed);
    let patience = u64::from(desired.limits.settle_seconds) * 1000;
    let in_vain = |name: &ComponentName, charter: &Charter| {
        let asked = charter.change.as_ref().and_then(|pending| standings.get_key_value(&pending.asked));
        let status = asked.and_then(|(_, asked)| asked.heard?.status.components.get(name));
        let since = members::asked_since(draft, asked, name, charter);
        status.is_none_or(|status| status.seated != Some(charter.serial)) && since.plus(patience) <= draft.now
    };
    let unfit = |name| {
        let lacks = members::unreplicated(draft, standings, name, None);
        lacks.is_some_and(|lacks| lacks.since.plus(patience) <= draft.now)
    };
    let no_use = |(name, charter): (&ComponentName, &Charter)| {
        in_vain(name, charter) || draft.has_given_up(&members::charter_id(name, charter.serial + 1))
    };
    there <= all / 2
        || stuck.any(|node| members::seat_of(desired, &node).is_some())
        || desired.renderer.chartered().into_iter().any(unfit)
        || desired.state.members().iter().any(no_use)
}
