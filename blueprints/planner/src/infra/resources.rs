//! Creates and updates resources in dependency order. The machines of masters come before all other machines.

use std::collections::BTreeMap;

use castrum_model::names::{ComponentName, NodeName, ResourceKind, ResourcePath, Role, SiteName};
use castrum_model::resource::{ObservedResource, PowerState, ResourceDependency, ResourceSpec};

use crate::cluster::{members, nodes};
use crate::desired::{Desired, DesiredNode};
use crate::draft::{Draft, Wait};
use crate::plan::{Action, EnsureStep, FailureArea, FailureReason, StepId, StepReason, Subject, WaitReason};

pub(crate) fn plan(draft: &mut Draft<'_>) {
    let desired = draft.desired;
    let prerequisites = Prerequisites::new(draft);
    for (path, spec) in desired.resources.iter() {
        if let Some(message) = unobserved_reason(draft, path) {
            let wait = Wait {
                subject: Subject::Resource { path: path.clone() },
                waits_for: WaitReason::Site { site: path.site.clone() },
                last_seen: message.clone(),
                since: draft.observed.taken_at,
                node: None,
            };
            draft.fail(wait, FailureReason::Unobserved { message }, FailureArea::Infrastructure);
            continue;
        }
        if desired.is_replaced(path) {
            end_replacement(draft, path);
            continue;
        }
        if let Some(awaited) = prerequisites.pending_dependency(path, spec) {
            wait(draft, path, awaited);
            continue;
        }
        match spec {
            ResourceSpec::Machine(_) => machine(draft, path, spec, &prerequisites),
            _ => ensure(draft, path, spec, false),
        }
    }
}

pub(crate) fn unobserved_reason(draft: &Draft<'_>, path: &ResourcePath) -> Option<String> {
    let unobserved = draft.observed.observation_failure(path);
    unobserved.map(|unobserved| unobserved.reason.clone())
}

/// The prerequisites of resources, computed once per plan.
struct Prerequisites<'a> {
    /// Whether the masters that are listed in other nodes' user data have addresses.
    masters_known: bool,
    /// Why a missing master's machine must not be created, if so.
    refused: Option<FailureReason>,
    /// The declared resources that are not ready yet, by site.
    missing: BTreeMap<&'a SiteName, Missing<'a>>,
}

type Missing<'a> = BTreeMap<ResourceDependency<'a>, PendingResource<'a>>;

/// A resource that is not ready yet.
#[derive(Clone)]
struct PendingResource<'a> {
    path: &'a ResourcePath,
    last_seen: String,
    /// Whether the resource can still become ready in this run.
    can_progress: bool,
    /// Whether every machine of the site needs the resource.
    site_wide: bool,
}

/// The kinds that every machine of a site needs, even without referring to them.
pub(super) const SITE_WIDE_KINDS: [ResourceKind; 2] = [ResourceKind::Image, ResourceKind::Network];

impl<'a> Prerequisites<'a> {
    fn new(draft: &Draft<'a>) -> Self {
        let (desired, observed) = (draft.desired, draft.observed);
        let masters = || desired.nodes.values().filter(|node| node.role == Role::Master);
        let masters_known = are_masters_known(draft);
        let all_exist = masters().all(|node| observed.resources.contains_key(&node.machine));
        let refused = if all_exist { None } else { refusal(draft) };
        let mut missing: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for path in desired.resources.keys().filter(|path| path.kind != ResourceKind::Machine) {
            let observation = observed.resources.get(path);
            if !observation.is_some_and(|observation| observation.ready) {
                let (note, hidden) = (
                    observation.and_then(|observation| observation.note.clone()),
                    unobserved_reason(draft, path),
                );
                // An unobserved resource may exist. The site is observed again once nothing else is left to
                // do.
                let can_progress = hidden.is_none() && !draft.has_failed_permanently(&ensure_id(path));
                let last_seen = hidden.or(note).unwrap_or_else(|| "not created yet".to_owned());
                let site_wide = SITE_WIDE_KINDS.contains(&path.kind);
                let awaited = PendingResource { path, last_seen, can_progress, site_wide };
                missing.entry(&path.site).or_default().insert((path.kind, path.name.as_str()), awaited);
            }
        }
        for missing in missing.values_mut() {
            propagate_stalls(desired, missing);
        }
        Self { masters_known, refused, missing }
    }

    /// A dependency of the resource that is not ready yet.
    fn pending_dependency(&self, path: &ResourcePath, spec: &ResourceSpec) -> Option<PendingResource<'a>> {
        let missing = self.missing.get(&path.site)?;
        let is_machine = path.kind == ResourceKind::Machine;
        let site_wide = || missing.values().find(|awaited| awaited.site_wide);
        let pending_site_wide = is_machine.then(site_wide).flatten();
        let needs = spec.dependencies();
        let mut needs = needs.iter().filter_map(|need| missing.get(need));
        let first = needs.next();
        // Report a stalled dependency before one that can still become ready.
        let named = || {
            first
                .filter(|awaited| !awaited.can_progress)
                .or_else(|| needs.find(|it| !it.can_progress))
                .or(first)
        };
        pending_site_wide.or_else(named).cloned()
    }
}

/// Holds back the replacement of `name` until the resources that its new machine needs are ready. Returns the wait, and whether
/// it can end in this run.
pub(crate) fn replacement_blocker(draft: &Draft<'_>, name: &NodeName) -> Option<(Wait, bool)> {
    let desired = draft.desired;
    let node = desired.nodes.get(name).filter(|node| desired.is_replaced(&node.machine))?;
    let spec = desired.resources.get(&node.machine)?;
    let next = ResourcePath::machine(&node.next_site, name);
    let PendingResource { path, last_seen, can_progress, .. } =
        Prerequisites::new(draft).pending_dependency(&next, spec)?;
    let wait = Wait {
        subject: Subject::Replacement { node: name.clone() },
        waits_for: WaitReason::ReplacementResource { path: path.clone() },
        last_seen,
        since: draft.observed.taken_at,
        node: Some(name.clone()),
    };
    Some((wait, can_progress))
}

/// Marks every resource that depends on a stalled one as stalled too.
fn propagate_stalls(desired: &Desired, missing: &mut Missing<'_>) {
    let is_lost = |missing: &Missing<'_>, awaited: &PendingResource<'_>| {
        let needs = desired.resources[awaited.path].dependencies();
        awaited.can_progress
            && needs.iter().any(|need| missing.get(need).is_some_and(|awaited| !awaited.can_progress))
    };
    while let Some(need) = missing.iter().find(|(_, it)| is_lost(missing, it)).map(|(need, _)| *need) {
        missing.entry(need).and_modify(|awaited| awaited.can_progress = false);
    }
}

/// Whether the masters' addresses are known. With recorded member lists, masters that are not members yet or
/// have no machine are ignored, as long as a majority remains.
fn are_masters_known(draft: &Draft<'_>) -> bool {
    let (desired, observed) = (draft.desired, draft.observed);
    let pinned = members::has_all_member_lists(desired);
    let named = |(name, node): &(&NodeName, &DesiredNode)| {
        let exists = observed.resources.contains_key(&node.machine);
        node.role == Role::Master && (!pinned || exists && members::is_listed_to_peers(desired, name, node))
    };
    let mut named = desired.nodes.iter().filter(named).peekable();
    (!pinned || named.peek().is_some() && !is_majority_gone(draft))
        && named.all(|(_, node)| address_known(observed.resources.get(&node.machine)))
}

fn address_known(observation: Option<&ObservedResource>) -> bool {
    observation
        .and_then(|observation| observation.machine.as_ref())
        .is_some_and(|machine| machine.address.is_some())
}

fn machine(
    draft: &mut Draft<'_>,
    path: &ResourcePath,
    spec: &ResourceSpec,
    prerequisites: &Prerequisites<'_>,
) {
    let node = path.name.parse::<NodeName>().ok().and_then(|name| draft.desired.nodes.get(&name));
    let known = draft.observed.resources.contains_key(path);
    if let Some(occupant) = nodes::occupant(draft.desired, draft.observed, path) {
        return await_host_release(draft, path, occupant);
    }
    if node.is_some_and(|node| node.role == Role::Master)
        && !known
        && !is_listing_stale(draft, path)
        && let Ok(name) = path.name.parse::<NodeName>()
    {
        let needs_removal = needs_member_removal(draft, &name);
        if (needs_removal || prerequisites.refused.is_some()) && await_heartbeat(draft, path, &name) {
            return;
        }
        if needs_removal {
            return await_dead_member_removal(draft, path, &name);
        }
    }
    if !known && let Some(site) = may_be_elsewhere(draft, path) {
        return await_site(draft, path, site);
    }
    if let Some(reason) = &prerequisites.refused
        && node.is_some_and(|node| node.role == Role::Master)
        && !draft.observed.resources.contains_key(path)
        && !is_listing_stale(draft, path)
    {
        return refuse_master(draft, path, reason);
    }
    let joins = node.is_some_and(|node| !node.is_enrolled_over_ssh());
    let is_ready = draft.observed.resources.get(path).is_some_and(|observation| observation.ready);
    if joins && !is_ready && !prerequisites.masters_known {
        let wait = Wait {
            subject: Subject::Resource { path: path.clone() },
            waits_for: WaitReason::MasterAddresses,
            last_seen: "a master's machine has no address yet".to_owned(),
            since: draft.observed.taken_at,
            node: path.node(),
        };
        let lost = members::has_all_member_lists(draft.desired) && is_majority_gone(draft);
        return draft.wait_or_stall(wait, prerequisites.refused.is_none() && !lost);
    }
    ensure(draft, path, spec, joins);
}

/// Waits for an existing host to be released, since a host runs only one node at a time.
fn await_host_release(draft: &mut Draft<'_>, path: &ResourcePath, occupant: &ResourcePath) {
    draft.wait(Wait {
        subject: Subject::Resource { path: path.clone() },
        waits_for: WaitReason::HostRelease { path: occupant.clone() },
        last_seen: "the previous node still occupies the host".to_owned(),
        since: draft.observed.taken_at,
        node: path.node(),
    });
}

/// Whether the machine exists but the eventually consistent provider does not list it yet. A heartbeat after
/// the observation proves that. Ensuring such a machine creates nothing.
fn is_listing_stale(draft: &Draft<'_>, path: &ResourcePath) -> bool {
    let heartbeat = || draft.observed.nodes.get(path.name.as_str())?.heartbeat.as_ref();
    draft.desired.eventually_consistent_sites.contains(&path.site)
        && heartbeat().is_some_and(|heartbeat| heartbeat.at > draft.observed.taken_at)
}

/// An unobserved site that may contain the machine of a node that has joined before.
fn may_be_elsewhere(draft: &Draft<'_>, path: &ResourcePath) -> Option<SiteName> {
    let (desired, observed) = (draft.desired, draft.observed);
    let hidden = observed.unobserved.iter().find(|unobserved| unobserved.site != path.site)?;
    let name: NodeName = path.name.parse().ok()?;
    let heartbeat = observed.nodes.get(&name).is_some_and(|observation| observation.heartbeat.is_some());
    let joined =
        heartbeat || desired.keys.nodes.contains_key(&name) || members::find_member(desired, &name).is_some();
    joined.then(|| hidden.site.clone())
}

/// Waits for an unobserved site, which is observed again once nothing else is left to do.
fn await_site(draft: &mut Draft<'_>, path: &ResourcePath, site: SiteName) {
    draft.stall(Wait {
        subject: Subject::Resource { path: path.clone() },
        waits_for: WaitReason::OtherSite { site },
        last_seen: "the node has joined before".to_owned(),
        since: draft.observed.taken_at,
        node: path.node(),
    });
}

/// Whether the member with this name must be removed first. A new machine with the same name is a different
/// member.
fn needs_member_removal(draft: &Draft<'_>, name: &NodeName) -> bool {
    let (present, _) = members::count_present_members(draft.desired, draft.observed);
    members::has_all_member_lists(draft.desired)
        && present > 0
        && !members::is_safe_to_delete(draft.desired, name)
}

/// Whether too many members have lost their machines for a quorum to remain.
fn is_majority_gone(draft: &Draft<'_>) -> bool {
    let (present, all) = members::count_present_members(draft.desired, draft.observed);
    present <= all / 2
}

/// Waits for a master that sent a heartbeat shortly before its machine went missing, until it sends another
/// or times out. Returns whether a wait was added.
fn await_heartbeat(draft: &mut Draft<'_>, path: &ResourcePath, name: &NodeName) -> bool {
    let (taken_at, timeout) = (draft.observed.taken_at, draft.desired.limits.heartbeat_seconds);
    let heartbeat = draft.observed.nodes.get(name).and_then(|observation| observation.heartbeat.as_ref());
    let Some(heartbeat) =
        heartbeat.filter(|heartbeat| heartbeat.at <= taken_at && !draft.overdue(heartbeat.at, timeout))
    else {
        return false;
    };
    draft.wait(Wait {
        subject: Subject::Resource { path: path.clone() },
        waits_for: WaitReason::AgentOrTimeout { node: name.clone() },
        last_seen: "the provider does not list the machine".to_owned(),
        since: heartbeat.at,
        node: Some(name.clone()),
    });
    true
}

fn await_dead_member_removal(draft: &mut Draft<'_>, path: &ResourcePath, name: &NodeName) {
    let (present, all) = members::count_present_members(draft.desired, draft.observed);
    let since = draft.observed.taken_at;
    let heartbeat = draft.observed.nodes.get(name).and_then(|observation| observation.heartbeat.as_ref());
    let last_seen = if heartbeat.is_some_and(|heartbeat| heartbeat.at > since) {
        draft.add_failure_once(
            Subject::Node { node: name.clone() },
            FailureReason::MachineNotListed,
            since,
            FailureArea::Boot,
        );
        FailureReason::MachineNotListed.to_string()
    } else {
        format!("{present} of {all} members have a machine")
    };
    // The membership pass records its own wait if the removal can progress.
    draft.stall(Wait {
        subject: Subject::Resource { path: path.clone() },
        waits_for: WaitReason::DeadMemberRemoval { node: name.clone() },
        last_seen,
        since,
        node: Some(name.clone()),
    });
}

/// Why a missing master's machine must not be created, if so.
fn refusal(draft: &Draft<'_>) -> Option<FailureReason> {
    // With recorded member lists, a new machine is harmless: it is not a member until it is added.
    if members::has_all_member_lists(draft.desired)
        && members::count_present_members(draft.desired, draft.observed).0 > 0
    {
        return None;
    }
    // Only a restore may bootstrap the platform a second time.
    let lost = (!draft.desired.state.bootstrap_nodes().is_empty()).then_some(FailureReason::AllMastersLost);
    running_quorum(draft).or_else(|| possibly_running_quorum(draft)).or(lost)
}

/// The failure if a quorum store runs on any node, declared or not.
fn running_quorum(draft: &Draft<'_>) -> Option<FailureReason> {
    let renderer = &draft.desired.renderer;
    let stores: Vec<&ComponentName> = renderer.names().filter(|name| renderer.is_quorum(name)).collect();
    let mut running = draft.observed.nodes.iter().filter_map(|(name, observation)| {
        let components = &observation.heartbeat.as_ref()?.status.components;
        let store = stores.iter().find(|store| components.contains_key(**store))?;
        Some(FailureReason::StoreRunsElsewhere { store: (*store).clone(), node: name.clone() })
    });
    running.next()
}

/// The failure if a quorum store may run on an unreachable master of a bootstrapped cluster.
fn possibly_running_quorum(draft: &Draft<'_>) -> Option<FailureReason> {
    let (desired, observed) = (draft.desired, draft.observed);
    let mut masters = desired.nodes.iter().filter(|(_, node)| node.role == Role::Master);
    let existing = masters.find(|(_, node)| observed.resources.contains_key(&node.machine));
    existing
        .filter(|_| !desired.state.bootstrap_nodes().is_empty())
        .map(|(name, _)| FailureReason::StoreMayRunElsewhere { node: name.clone() })
}

/// Refuses to create a master. New machines start empty and would bootstrap a second quorum store. The checks
/// of both stores would pass, so the split would go unnoticed.
fn refuse_master(draft: &mut Draft<'_>, path: &ResourcePath, reason: &FailureReason) {
    let since = draft.observed.taken_at;
    let node = path.node();
    match &node {
        Some(node) => draft.fail_node(node, reason.clone(), since, FailureArea::Safety),
        None => draft.add_failure(
            Subject::Resource { path: path.clone() },
            reason.clone(),
            since,
            FailureArea::Safety,
        ),
    }
    draft.stall(Wait {
        subject: ensure_id(path).into(),
        waits_for: WaitReason::LostMachine,
        last_seen: reason.to_string(),
        since,
        node,
    });
}

fn wait(draft: &mut Draft<'_>, path: &ResourcePath, awaited: PendingResource<'_>) {
    let PendingResource { path: needed, last_seen, can_progress, site_wide } = awaited;
    let node = path.node();
    // An existing machine reports its own health. If a site-wide resource is missing, no machine exists that
    // this node could block.
    let missing = !draft.observed.resources.contains_key(path);
    if let (Some(node), false, false, true) = (&node, can_progress, site_wide, missing) {
        let reason = FailureReason::MissingResource { path: needed.clone(), last_seen: last_seen.clone() };
        draft.fail_node(node, reason, draft.observed.taken_at, FailureArea::Infrastructure);
    }
    let wait = Wait {
        subject: Subject::Resource { path: path.clone() },
        waits_for: WaitReason::Resource { path: needed.clone() },
        last_seen,
        since: draft.observed.taken_at,
        node,
    };
    draft.wait_or_stall(wait, can_progress);
}

pub(super) fn ensure_id(path: &ResourcePath) -> StepId {
    StepId::Ensure { path: path.clone() }
}

fn ensure(draft: &mut Draft<'_>, path: &ResourcePath, spec: &ResourceSpec, joins: bool) {
    let observation = draft.observed.resources.get(path);
    let power = observation.and_then(|observation| observation.machine.as_ref()).map(|machine| machine.power);
    let (create, reason) = match observation {
        None => (true, StepReason::Missing),
        // An operator paused the machine on purpose, so do not resume it.
        Some(_) if power == Some(PowerState::Paused) => return,
        // The provider's note comes first, because it names the duplicates that the step will delete.
        Some(observation) if !observation.ready && observation.note.is_some() => {
            (false, StepReason::NotReady { note: observation.note.clone() })
        }
        Some(observation) if observation.spec.as_ref().is_some_and(|digest| *digest != spec.digest()) => {
            (false, StepReason::Drifted)
        }
        Some(_) if power == Some(PowerState::Off) => (false, StepReason::PoweredOff),
        Some(observation) if !observation.ready => (false, StepReason::NotReady { note: None }),
        Some(_) => return,
    };
    let step = EnsureStep { path: path.clone(), spec: spec.clone(), create, joins };
    draft.step(Action::Ensure(step), reason);
}

/// Ends the replacement once the old machine is deleted. This is recorded before the new machine is created,
/// or that one would be replaced too.
fn end_replacement(draft: &mut Draft<'_>, path: &ResourcePath) {
    let Ok(node) = path.name.parse::<NodeName>() else { return };
    if !draft.observed.resources.contains_key(path) {
        draft.step(Action::EndReplacement { node }, StepReason::MachineGone);
    }
}
