//! Creates and updates resources in dependency order. The machines of masters come before all other machines.

use std::collections::BTreeMap;

use castrum_model::names::{ComponentName, NodeName, ResourceKind, ResourcePath, Role, SiteName};
use castrum_model::planted;
use castrum_model::resource::{Need, PowerState, ResourceSeen, ResourceSpec};

use crate::cluster::{members, nodes};
use crate::desired::{Desired, DesiredNode};
use crate::draft::{Draft, Wait};
use crate::plan::{Action, Area, EnsureStep, FailureReason, StepId, StepReason, Subject, WaitReason};

pub(crate) fn plan(draft: &mut Draft<'_>) {
    let desired = draft.desired;
    let ready = Ready::of(draft);
    for (path, spec) in desired.resources.iter() {
        if let Some(message) = blind(draft, path) {
            let wait = Wait {
                subject: Subject::Resource { path: path.clone() },
                waits_for: WaitReason::Site { site: path.site.clone() },
                last_seen: message.clone(),
                since: draft.observed.taken_at,
                node: None,
            };
            draft.fail(wait, FailureReason::Unobserved { message }, Area::Infrastructure);
            continue;
        }
        if desired.is_replaced(path) {
            end_replacement(draft, path);
            continue;
        }
        if let Some(awaited) = ready.awaited(path, spec) {
            wait(draft, path, awaited);
            continue;
        }
        match spec {
            ResourceSpec::Machine(_) => machine(draft, path, spec, &ready),
            _ => ensure(draft, path, spec, false),
        }
    }
}

pub(crate) fn blind(draft: &Draft<'_>, path: &ResourcePath) -> Option<String> {
    let blind = draft.observed.blind_to(path).filter(|_| !planted!(BlindIsAbsent));
    blind.map(|blind| blind.reason.clone())
}

/// What others need first, looked up once a plan.
struct Ready<'a> {
    /// Whether the masters that all other nodes' boot data names have an address.
    masters_known: bool,
    /// Why no machine of a master can be made any more, if some master has none.
    refused: Option<FailureReason>,
    /// What is declared and cannot be used yet, by site.
    missing: BTreeMap<&'a SiteName, Missing<'a>>,
}

type Missing<'a> = BTreeMap<Need<'a>, Awaited<'a>>;

/// Something that cannot be used yet.
#[derive(Clone)]
struct Awaited<'a> {
    path: &'a ResourcePath,
    last_seen: String,
    /// Whether it may still come in this run.
    hope: bool,
    /// Whether every machine of the site needs it.
    foundation: bool,
}

/// What every machine of a site needs, whether it names it or not.
pub(super) const FOUNDATIONS: [ResourceKind; 2] = [ResourceKind::Image, ResourceKind::Network];

impl<'a> Ready<'a> {
    fn of(draft: &Draft<'a>) -> Self {
        let (desired, observed) = (draft.desired, draft.observed);
        let masters = || desired.nodes.values().filter(|node| node.role == Role::Master);
        let masters_known = are_masters_known(draft);
        let all_there = masters().all(|node| observed.resources.contains_key(&node.machine));
        let refused = if all_there { None } else { refusal(draft) };
        let mut missing: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for path in desired.resources.keys().filter(|path| path.kind != ResourceKind::Machine) {
            let seen = observed.resources.get(path);
            if !seen.is_some_and(|seen| seen.ready) {
                let (note, hidden) = (seen.and_then(|seen| seen.note.clone()), blind(draft, path));
                // It may be there, and is looked at again when nothing else is to be done.
                let hope = hidden.is_none() && !draft.has_given_up(&ensure_id(path));
                let last_seen = hidden.or(note).unwrap_or_else(|| "not made yet".to_owned());
                let foundation = FOUNDATIONS.contains(&path.kind);
                let awaited = Awaited { path, last_seen, hope, foundation };
                missing.entry(&path.site).or_default().insert((path.kind, path.name.as_str()), awaited);
            }
        }
        for missing in missing.values_mut() {
            lose_hope(desired, missing);
        }
        Self { masters_known, refused, missing }
    }

    /// What a resource needs and cannot use yet.
    fn awaited(&self, path: &ResourcePath, spec: &ResourceSpec) -> Option<Awaited<'a>> {
        let missing = self.missing.get(&path.site)?;
        let is_machine = path.kind == ResourceKind::Machine;
        let foundation = || missing.values().find(|awaited| awaited.foundation);
        let founded = is_machine.then(foundation).flatten();
        let needs = spec.needs();
        let mut needs = needs.iter().filter_map(|need| missing.get(need));
        let first = needs.next();
        // What does not come is told before what still may.
        let named = || first.filter(|awaited| !awaited.hope).or_else(|| needs.find(|it| !it.hope)).or(first);
        founded.or_else(named).cloned()
    }
}

/// Holds back the replacement of `name` until the resources that its new machine needs are ready. Returns the wait, and whether
/// it can end in this run.
pub(crate) fn replacement_blocker(draft: &Draft<'_>, name: &NodeName) -> Option<(Wait, bool)> {
    let desired = draft.desired;
    let node = desired.nodes.get(name).filter(|node| desired.is_replaced(&node.machine))?;
    let spec = desired.resources.get(&node.machine)?;
    let next = ResourcePath::machine(&node.next_site, name);
    let Awaited { path, last_seen, hope, .. } = Ready::of(draft).awaited(&next, spec)?;
    let wait = Wait {
        subject: Subject::Replacement { node: name.clone() },
        waits_for: WaitReason::ReplacementResource { path: path.clone() },
        last_seen,
        since: draft.observed.taken_at,
        node: Some(name.clone()),
    };
    Some((wait, hope))
}

/// What needs something that does not come in this run does not come either.
fn lose_hope(desired: &Desired, missing: &mut Missing<'_>) {
    let is_lost = |missing: &Missing<'_>, awaited: &Awaited<'_>| {
        let needs = desired.resources[awaited.path].needs();
        awaited.hope && needs.iter().any(|need| missing.get(need).is_some_and(|awaited| !awaited.hope))
    };
    while let Some(need) = missing.iter().find(|(_, it)| is_lost(missing, it)).map(|(need, _)| *need) {
        missing.entry(need).and_modify(|awaited| awaited.hope = false);
    }
}

/// Where it is written down who the members are, a master that is none yet, or whose machine is lost, holds up nobody else, as long
/// as there is a majority.
fn are_masters_known(draft: &Draft<'_>) -> bool {
    let (desired, observed) = (draft.desired, draft.observed);
    let pinned = members::are_pinned(desired);
    let named = |(name, node): &(&NodeName, &DesiredNode)| {
        let is_there = observed.resources.contains_key(&node.machine);
        node.role == Role::Master && (!pinned || is_there && members::is_counted(desired, name, node))
    };
    let mut named = desired.nodes.iter().filter(named).peekable();
    (!pinned || named.peek().is_some() && !is_majority_gone(draft))
        && named.all(|(_, node)| address_known(observed.resources.get(&node.machine)))
}

fn address_known(seen: Option<&ResourceSeen>) -> bool {
    seen.and_then(|seen| seen.machine.as_ref()).is_some_and(|machine| machine.address.is_some())
}

fn machine(draft: &mut Draft<'_>, path: &ResourcePath, spec: &ResourceSpec, ready: &Ready<'_>) {
    let node = path.name.parse::<NodeName>().ok().and_then(|name| draft.desired.nodes.get(&name));
    let known = draft.observed.resources.contains_key(path);
    if let Some(occupant) = nodes::occupant(draft.desired, draft.observed, path) {
        return await_machine(draft, path, occupant);
    }
    if node.is_some_and(|node| node.role == Role::Master)
        && !known
        && !is_only_late(draft, path)
        && let Ok(name) = path.name.parse::<NodeName>()
    {
        let is_awaited = is_awaited_gone(draft, &name);
        if (is_awaited || ready.refused.is_some()) && await_word(draft, path, &name) {
            return;
        }
        if is_awaited {
            return await_expulsion(draft, path, &name);
        }
    }
    if !known && let Some(site) = may_be_elsewhere(draft, path) {
        return await_sight(draft, path, site);
    }
    if let Some(reason) = &ready.refused
        && node.is_some_and(|node| node.role == Role::Master)
        && !draft.observed.resources.contains_key(path)
        && !is_only_late(draft, path)
    {
        return refuse_master(draft, path, reason);
    }
    let joins = node.is_some_and(|node| !node.enrolled_by_installer());
    let made = draft.observed.resources.get(path).is_some_and(|seen| seen.ready);
    if joins && !made && !ready.masters_known && !planted!(MastersUnnamed) {
        let wait = Wait {
            subject: Subject::Resource { path: path.clone() },
            waits_for: WaitReason::MasterAddresses,
            last_seen: "some master's machine has no address yet".to_owned(),
            since: draft.observed.taken_at,
            node: path.node(),
        };
        let lost = members::are_pinned(draft.desired) && is_majority_gone(draft);
        return draft.wait_in_hope(wait, ready.refused.is_none() && !lost);
    }
    ensure(draft, path, spec, joins);
}

/// A machine that is lent carries one node after the other.
fn await_machine(draft: &mut Draft<'_>, path: &ResourcePath, occupant: &ResourcePath) {
    draft.wait(Wait {
        subject: Subject::Resource { path: path.clone() },
        waits_for: WaitReason::HostRelease { path: occupant.clone() },
        last_seen: "that is there still".to_owned(),
        since: draft.observed.taken_at,
        node: path.node(),
    });
}

/// Whether the machine is there, and its place does not show it yet: then its own agent is heard after that was looked at. To ensure
/// it makes nothing.
fn is_only_late(draft: &Draft<'_>, path: &ResourcePath) -> bool {
    let heard = || draft.observed.nodes.get(path.name.as_str())?.heard.as_ref();
    draft.desired.late.contains(&path.site) && heard().is_some_and(|heard| heard.at > draft.observed.taken_at)
}

/// Another site that cannot be seen, where the machine of a node may be that has joined once.
fn may_be_elsewhere(draft: &Draft<'_>, path: &ResourcePath) -> Option<SiteName> {
    let (desired, observed) = (draft.desired, draft.observed);
    let hidden = observed.blind.iter().find(|blind| blind.site != path.site)?;
    let name: NodeName = path.name.parse().ok()?;
    let heard = observed.nodes.get(&name).is_some_and(|seen| seen.heard.is_some());
    let joined =
        heard || desired.keys.nodes.contains_key(&name) || members::seat_of(desired, &name).is_some();
    joined.then(|| hidden.site.clone())
}

/// The place is looked at again when nothing else is to be done.
fn await_sight(draft: &mut Draft<'_>, path: &ResourcePath, site: SiteName) {
    draft.blocked_by_debt(Wait {
        subject: Subject::Resource { path: path.clone() },
        waits_for: WaitReason::OtherSite { site },
        last_seen: "its node has joined once".to_owned(),
        since: draft.observed.taken_at,
        node: path.node(),
    });
}

/// Whether the member of that name is to be expelled before a machine of the same name is made: that is another member.
fn is_awaited_gone(draft: &Draft<'_>, name: &NodeName) -> bool {
    let (there, _) = members::seats_there(draft.desired, draft.observed);
    !planted!(SuccessorEarly)
        && members::are_pinned(draft.desired)
        && there > 0
        && !members::may_vanish(draft.desired, name)
}

/// Whether so many members have lost their machine that the others can change nothing any more.
fn is_majority_gone(draft: &Draft<'_>) -> bool {
    let (there, all) = members::seats_there(draft.desired, draft.observed);
    there <= all / 2
}

/// Waits for a master that was heard shortly before its place did not show its machine: it speaks again, or is gone. Whether it was.
fn await_word(draft: &mut Draft<'_>, path: &ResourcePath, name: &NodeName) -> bool {
    let (taken_at, patience) = (draft.observed.taken_at, draft.desired.limits.silence_seconds);
    let heard = draft.observed.nodes.get(name).and_then(|seen| seen.heard.as_ref());
    let Some(heard) = heard.filter(|heard| heard.at <= taken_at && !draft.overdue(heard.at, patience)) else {
        return false;
    };
    draft.wait(Wait {
        subject: Subject::Resource { path: path.clone() },
        waits_for: WaitReason::AgentOrTimeout { node: name.clone() },
        last_seen: "its place does not show its machine".to_owned(),
        since: heard.at,
        node: Some(name.clone()),
    });
    true
}

fn await_expulsion(draft: &mut Draft<'_>, path: &ResourcePath, name: &NodeName) {
    let (there, all) = members::seats_there(draft.desired, draft.observed);
    let since = draft.observed.taken_at;
    let heard = draft.observed.nodes.get(name).and_then(|seen| seen.heard.as_ref());
    let last_seen = if heard.is_some_and(|heard| heard.at > since) {
        draft.debt_once(
            Subject::Node { node: name.clone() },
            FailureReason::MachineNotListed,
            since,
            Area::Boot,
        );
        FailureReason::MachineNotListed.to_string()
    } else {
        format!("{there} of {all} members have a machine")
    };
    // Whether that may still come is said by what its members wait for.
    draft.blocked_by_debt(Wait {
        subject: Subject::Resource { path: path.clone() },
        waits_for: WaitReason::DeadMemberRemoval { node: name.clone() },
        last_seen,
        since,
        node: Some(name.clone()),
    });
}

/// Why no machine of a master is made, though some master has none.
fn refusal(draft: &Draft<'_>) -> Option<FailureReason> {
    // Where members can be changed, a new machine is none until it is admitted.
    if members::are_pinned(draft.desired) && members::seats_there(draft.desired, draft.observed).0 > 0 {
        return None;
    }
    // Only a restore may bootstrap the platform a second time.
    let lost = (!draft.desired.state.bootstrap_nodes().is_empty()).then_some(FailureReason::AllMastersLost);
    running_quorum(draft).or_else(|| may_run(draft)).or(lost)
}

/// A quorum store that runs on some node, declared or not, and where.
fn running_quorum(draft: &Draft<'_>) -> Option<FailureReason> {
    let renderer = &draft.desired.renderer;
    let stores: Vec<&ComponentName> = renderer.names().filter(|name| renderer.is_quorum(name)).collect();
    let mut running = draft.observed.nodes.iter().filter_map(|(name, seen)| {
        let held = &seen.heard.as_ref()?.status.components;
        let store = stores.iter().find(|store| held.contains_key(**store))?;
        Some(FailureReason::StoreRunsElsewhere { store: (*store).clone(), node: name.clone() })
    });
    running.next()
}

/// Whether a quorum store may run on a machine of which nobody is heard: the platform was founded, and some master is there.
fn may_run(draft: &Draft<'_>) -> Option<FailureReason> {
    let (desired, observed) = (draft.desired, draft.observed);
    let mut masters = desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
    let there = masters.find(|(_, node)| observed.resources.contains_key(&node.machine));
    there
        .filter(|_| !desired.state.bootstrap_nodes().is_empty())
        .map(|(name, _)| FailureReason::StoreMayRunElsewhere { node: name.clone() })
}

/// A new machine would begin with nothing: with others like it, it would found a second store beside the first, and with all
/// the checks of each being ok nobody would see that there are two.
fn refuse_master(draft: &mut Draft<'_>, path: &ResourcePath, reason: &FailureReason) {
    let since = draft.observed.taken_at;
    let node = path.node();
    match &node {
        Some(node) => draft.set_aside(node, reason.clone(), since, Area::Safety),
        None => draft.debt(Subject::Resource { path: path.clone() }, reason.clone(), since, Area::Safety),
    }
    draft.blocked_by_debt(Wait {
        subject: ensure_id(path).into(),
        waits_for: WaitReason::LostMachine,
        last_seen: reason.to_string(),
        since,
        node,
    });
}

fn wait(draft: &mut Draft<'_>, path: &ResourcePath, awaited: Awaited<'_>) {
    let Awaited { path: needed, last_seen, hope, foundation } = awaited;
    let node = path.node();
    // A machine that is there is as well as it says. Without a foundation there is none at all, and nobody that it could hold up.
    let missing = !draft.observed.resources.contains_key(path);
    if let (Some(node), false, false, true) = (&node, hope, foundation, missing) {
        let reason = FailureReason::MissingResource { path: needed.clone(), last_seen: last_seen.clone() };
        draft.set_aside(node, reason, draft.observed.taken_at, Area::Infrastructure);
    }
    let wait = Wait {
        subject: Subject::Resource { path: path.clone() },
        waits_for: WaitReason::Resource { path: needed.clone() },
        last_seen,
        since: draft.observed.taken_at,
        node,
    };
    draft.wait_in_hope(wait, hope);
}

pub(super) fn ensure_id(path: &ResourcePath) -> StepId {
    StepId::Ensure { path: path.clone() }
}

fn ensure(draft: &mut Draft<'_>, path: &ResourcePath, spec: &ResourceSpec, joins: bool) {
    let seen = draft.observed.resources.get(path);
    let power = seen.and_then(|seen| seen.machine.as_ref()).map(|machine| machine.power);
    let (create, reason) = match seen {
        None => (true, StepReason::Missing),
        // A paused machine was paused by somebody: that is not undone behind their back.
        Some(_) if power == Some(PowerState::Paused) => return,
        // The provider's note comes first, because it names the duplicates that the step will delete.
        Some(seen) if !seen.ready && seen.note.is_some() => {
            (false, StepReason::NotReady { note: seen.note.clone() })
        }
        Some(seen) if seen.spec.as_ref().is_some_and(|made| *made != spec.digest()) => {
            (false, StepReason::Drifted)
        }
        Some(_) if power == Some(PowerState::Off) => (false, StepReason::PoweredOff),
        Some(seen) if !seen.ready => (false, StepReason::NotReady { note: None }),
        Some(_) => return,
    };
    let step = EnsureStep { path: path.clone(), spec: spec.clone(), create, joins };
    draft.step(Action::Ensure(step), reason);
}

/// A machine that is gone is made anew, once that is written down: it would be replaced again otherwise.
fn end_replacement(draft: &mut Draft<'_>, path: &ResourcePath) {
    let Ok(node) = path.name.parse::<NodeName>() else { return };
    if !draft.observed.resources.contains_key(path) {
        draft.step(Action::EndReplacement { node }, StepReason::MachineGone);
    }
}
