//! Newcomers: declared agents that have not served yet. Who serves does not leave a role for good before they do.

use std::collections::BTreeSet;

use castrum_model::names::{NodeName, Role, Timestamp};
use castrum_model::status::Phase;

use super::Gate;
use super::changes::some_of;
use super::draft::{Draft, Wait};
use super::hope::Hope;
use super::nodes::{Standing, Standings};
use crate::desired::Desired;
use crate::observed::Observed;

/// Whom those that leave wait for.
pub(super) struct Newcomers<'n, 'a> {
    desired: &'a Desired,
    observed: &'a Observed,
    standings: &'n Standings<'a>,
    hope: &'n Hope<'a>,
    /// Nodes that something is done for, or that wait for what may come in this run.
    moving: BTreeSet<NodeName>,
}

impl<'n, 'a> Newcomers<'n, 'a> {
    pub(super) fn of(draft: &Draft<'a>, standings: &'n Standings<'a>, hope: &'n Hope<'a>) -> Self {
        Self { desired: draft.desired, observed: draft.observed, standings, hope, moving: draft.moving() }
    }

    /// Those that are to serve in a role, on machines that are not there yet, or are newer than one that was made at `since`. Who
    /// has been there as long as whoever leaves is no newcomer, however it is.
    pub(super) fn in_role(&self, role: Role, since: Timestamp) -> BTreeSet<&'a NodeName> {
        let comes = |standing: &Standing<'_>| {
            let machine = self.observed.resources.get(&standing.node.machine);
            let made_at = machine.and_then(|seen| seen.machine.as_ref()).map(|machine| machine.created_at);
            made_at.is_none_or(|made_at| made_at > since && !self.has_served(standing))
        };
        let of_role = self.standings.iter().filter(|(_, standing)| standing.node.next_role == role);
        let awaited = of_role.filter(|(_, s)| s.node.role != role || comes(s));
        awaited.map(|(name, _)| *name).collect()
    }

    /// Those that are to serve before `node` goes, whose next machine is for another role. Others that get their next machine for
    /// this role do not count: they may wait for it.
    pub(super) fn before(&self, node: &NodeName) -> Option<BTreeSet<&'a NodeName>> {
        let declared = self.standings[node].node;
        let role = Some(declared.role).filter(|role| *role != declared.next_role)?;
        let made_at = self.observed.resources.get(&declared.machine)?.machine.as_ref()?.created_at;
        let mut awaited = self.in_role(role, made_at);
        awaited.retain(|name| self.standings[name].node.role == role);
        Some(awaited).filter(|awaited| !awaited.is_empty())
    }

    /// Whether all that a node shall carry was healthy when it was last heard.
    fn has_served(&self, standing: &Standing<'_>) -> bool {
        let heard = standing.seen.and_then(|seen| seen.heard.as_ref());
        let healthy = |name| {
            let status = heard.and_then(|heard| heard.status.components.get(name));
            status.is_some_and(|status| status.phase == Phase::Healthy)
        };
        self.desired.carried[&standing.node.role].iter().all(healthy)
    }

    /// Whether a node may still come in this run.
    fn may_come(&self, name: &NodeName) -> bool {
        let standing = &self.standings[name];
        let mut carried = self.desired.carried[&standing.node.role].iter();
        let lost = self.hope.is_stuck(name) || carried.any(|c| self.hope.is_hopeless(c, name));
        let is_there = standing.address.is_some() && standing.node.role == standing.node.next_role;
        !lost && (is_there || self.moving.contains(name))
    }

    /// Lets `node` stay until these have come. Whether they may in this run.
    pub(super) fn wait(
        &self,
        draft: &mut Draft<'_>,
        (subject, node): (String, &NodeName),
        awaited: &BTreeSet<&NodeName>,
    ) -> bool {
        let hope = awaited.iter().any(|name| self.may_come(name));
        let wait = Wait {
            subject,
            waits_for: format!("others to serve in its place: {}", some_of(awaited.iter().copied())),
            gate: Gate::Turn,
            last_seen: "it serves, and they do not yet".to_owned(),
            since: draft.observed.taken_at,
            node: Some(node.clone()),
        };
        draft.wait_in_hope(wait, hope);
        hope
    }
}
