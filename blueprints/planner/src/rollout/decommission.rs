//! Cordons, drains and removes nodes that are no longer declared.
//!
//! A serving node stays until the new nodes of its role are ready. All departing nodes are cordoned before the first is drained,
//! so that no workload moves to another departing node.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::availability::Leave;
use castrum_model::names::{ComponentName, NodeName, ResourcePath, Role, Timestamp};
use castrum_model::planted;
use castrum_model::resource::PowerState;
use castrum_model::status::Phase;

use crate::cluster::nodes::{Standing, Standings, occupant, role_of};
use crate::desired::{Desired, DesiredNode};
use crate::draft::{Draft, Wait};
use crate::infra::removal::{remove, was_master};
use crate::observed::{Observed, Parting};
use crate::plan::{Action, NodeList, StepId, StepReason, Subject, WaitReason};
use crate::safety::progress::Hope;

/// Somebody who leaves for good.
struct Leaver<'a> {
    path: &'a ResourcePath,
    node: NodeName,
    made_at: Timestamp,
    /// Whether it takes nothing more.
    cordoned: bool,
    /// The role that it serves in; `None`: it does not.
    serves: Option<Role>,
    /// Who is to have its machine, where that is lent.
    heir: Option<&'a NodeName>,
}

/// The next step of seeing off each node that leaves for good, by its machine.
pub(super) fn plan<'a>(
    draft: &mut Draft<'a>,
    standings: &Standings<'a>,
    hope: &Hope<'a>,
    machines: &[&'a ResourcePath],
) {
    if machines.is_empty() {
        return;
    }
    let newcomers = Newcomers::of(draft, standings, hope);
    let leavers = leavers(draft, machines);
    let mut awaited = awaited(&newcomers, &leavers);
    let mut free = Vec::new();
    for leaver in &leavers {
        let mut those = leaver.serves.and_then(|role| awaited.get_mut(&role));
        if let Some(those) = those.as_deref().filter(|those| !those.is_empty() && !leaver.cordoned) {
            let subject = StepId::Remove { path: leaver.path.clone() }.into();
            if !newcomers.wait(draft, subject, &leaver.node, those) {
                draft.stays(leaver.path);
            }
            continue;
        }
        if let Some(those) = &mut those {
            those.extend(leaver.heir);
        }
        free.push(leaver);
    }
    see_all_off(draft, &free);
}

fn leavers<'a>(draft: &mut Draft<'a>, machines: &[&'a ResourcePath]) -> Vec<Leaver<'a>> {
    let (desired, observed) = (draft.desired, draft.observed);
    let heir = |(name, node): (&'a NodeName, &'a DesiredNode)| {
        Some((occupant(desired, observed, &node.machine)?, name))
    };
    let heirs: BTreeMap<&ResourcePath, &NodeName> = desired.nodes.iter().filter_map(heir).collect();
    let leaver = |&path: &&'a ResourcePath| {
        let node: NodeName = path.name.parse().ok()?;
        let machine = observed.resources.get(path).and_then(|seen| seen.machine.as_ref());
        let heard = observed.nodes.get(&node).and_then(|seen| seen.heard.as_ref());
        let heard = heard.filter(|heard| !draft.overdue(heard.at, desired.limits.silence_seconds));
        let is_on = machine.is_some_and(|machine| machine.power == PowerState::On);
        Some(Leaver {
            path,
            made_at: machine.map(|machine| machine.created_at).unwrap_or_default(),
            cordoned: observed.leaving.contains_key(&node),
            serves: heard.filter(|_| is_on).map(|heard| role_of(desired, heard)),
            heir: heirs.get(path).copied(),
            node,
        })
    };
    machines.iter().filter_map(leaver).collect()
}

/// By role, who is to come before others that serve in it begin to leave. Who is to have the machine of one of these comes after it.
fn awaited<'a>(
    newcomers: &Newcomers<'_, 'a>,
    leavers: &[Leaver<'a>],
) -> BTreeMap<Role, BTreeSet<&'a NodeName>> {
    let mut last: BTreeMap<Role, Timestamp> = BTreeMap::new();
    for (role, leaver) in leavers.iter().filter_map(|leaver| Some((leaver.serves?, leaver))) {
        let last = last.entry(role).or_default();
        *last = leaver.made_at.max(*last);
    }
    let later: BTreeSet<&NodeName> =
        leavers.iter().filter(|leaver| !leaver.cordoned).filter_map(|leaver| leaver.heir).collect();
    let first = |(role, since)| (role, newcomers.in_role(role, since).difference(&later).copied().collect());
    last.into_iter().map(first).collect()
}

fn see_all_off(draft: &mut Draft<'_>, leavers: &[&Leaver<'_>]) {
    let mut agents = leavers.iter().filter(|leaver| !was_master(draft, leaver.path));
    let cordoned = agents.all(|leaver| leaver.cordoned);
    let mut turns = draft.desired.limits.agents_at_once;
    for leaver in leavers {
        if leaver.cordoned && (!cordoned || turns == 0) {
            await_turn(draft, leaver);
            continue;
        }
        turns -= u32::from(leaver.cordoned);
        if has_left(draft, leaver.node.as_str()) {
            remove(draft, leaver.path, StepReason::Undeclared);
        } else {
            see_off(draft, leaver.node.clone(), StepReason::Undeclared);
        }
    }
}

/// Whether nothing is left of a node in the platform, or that knows no nodes.
pub(super) fn has_left(draft: &Draft<'_>, node: &str) -> bool {
    let desired = draft.desired;
    let members = desired.renderer.names().any(|component| desired.renderer.has_availability(component));
    let known = members && !desired.state.bootstrap_nodes().is_empty() && !planted!(LeftUnseen);
    !known || draft.observed.leaving.get(node) == Some(&Parting::Gone)
}

/// The next step of seeing a node off whose turn it is.
pub(super) fn see_off(draft: &mut Draft<'_>, node: NodeName, why: StepReason) {
    let (leave, reason) = match draft.observed.leaving.get(&node) {
        None => (Leave::Cordon, why),
        Some(Parting::Lingers(workload)) => (Leave::Force, StepReason::DrainTimeout { workload: *workload }),
        Some(_) => (Leave::Drain, why),
    };
    draft.step(Action::Leave { node, leave }, reason);
}

/// Whoever had begun to leave and is declared again takes workload again, unless somebody wants it otherwise. What another machine of
/// its name had begun is over.
pub(super) fn take_back(draft: &mut Draft<'_>, standings: &Standings<'_>) {
    let (desired, observed) = (draft.desired, draft.observed);
    for (node, since) in
        desired.state.decommissioned_nodes().filter(|(node, _)| !desired.state.cordons().contains_key(*node))
    {
        let Some((standing, heard)) = standings.get(node).and_then(|s| Some((s, s.heard?))) else { continue };
        // Whoever has not joined yet does so as if nothing had been.
        let joined = |name: &ComponentName| {
            let component = heard.status.components.get(name);
            component.is_some_and(|it| matches!(it.phase, Phase::Healthy | Phase::Failing))
        };
        let seen = observed.resources.get(&standing.node.machine).and_then(|seen| seen.machine.as_ref());
        let same = seen.is_some_and(|machine| machine.created_at <= since);
        let moves = desired.is_replaced(&standing.node.machine) || standing.node.role == Role::Master;
        if same && !moves && desired.availability_of(standing.node.role).any(joined) {
            let action = Action::Leave { node: node.clone(), leave: Leave::Stay };
            draft.step(action, StepReason::Redeclared);
        }
    }
}

fn await_turn(draft: &mut Draft<'_>, leaver: &Leaver<'_>) {
    draft.wait(Wait {
        subject: StepId::Remove { path: leaver.path.clone() }.into(),
        waits_for: WaitReason::DrainTurn,
        last_seen: "others that leave are not done yet".to_owned(),
        since: draft.observed.taken_at,
        node: Some(leaver.node.clone()),
    });
}

/// Whom those that leave wait for.
pub(crate) struct Newcomers<'n, 'a> {
    desired: &'a Desired,
    observed: &'a Observed,
    standings: &'n Standings<'a>,
    hope: &'n Hope<'a>,
    /// Nodes that something is done for, or that wait for what may come in this run.
    moving: BTreeSet<NodeName>,
}

impl<'n, 'a> Newcomers<'n, 'a> {
    pub(crate) fn of(draft: &Draft<'a>, standings: &'n Standings<'a>, hope: &'n Hope<'a>) -> Self {
        Self { desired: draft.desired, observed: draft.observed, standings, hope, moving: draft.moving() }
    }

    /// Those that are to serve in a role, on machines that are not there yet, or are newer than one that was made at `since`. Who
    /// has been there as long as whoever leaves is no newcomer, however it is.
    pub(crate) fn in_role(&self, role: Role, since: Timestamp) -> BTreeSet<&'a NodeName> {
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
    pub(crate) fn before(&self, node: &NodeName) -> Option<BTreeSet<&'a NodeName>> {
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
    pub(crate) fn wait(
        &self,
        draft: &mut Draft<'_>,
        subject: Subject,
        node: &NodeName,
        awaited: &BTreeSet<&NodeName>,
    ) -> bool {
        let hope = awaited.iter().any(|name| self.may_come(name));
        let wait = Wait {
            subject,
            waits_for: WaitReason::NewNodes { nodes: NodeList::of(awaited.iter().copied()) },
            last_seen: "it serves, and they do not yet".to_owned(),
            since: draft.observed.taken_at,
            node: Some(node.clone()),
        };
        draft.wait_in_hope(wait, hope);
        hope
    }
}
