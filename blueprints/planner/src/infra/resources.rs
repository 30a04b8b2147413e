//! Creates and updates resources in dependency order. Machines that join through user data wait for the
//! masters.

use std::collections::BTreeMap;

use castrum_model::names::{ComponentName, Digest, NodeName, ResourceKind, ResourcePath, Role, SiteName};
use castrum_model::resource::{NetworkSpec, ObservedResource, PowerState, ResourceDependency, ResourceSpec};

use super::resource_wait;
use crate::cluster::{members, nodes};
use crate::desired::Desired;
use crate::draft::{Draft, Wait};
use crate::plan::{Action, EnsureStep, FailureArea, FailureReason, StepId, StepReason, Subject, WaitReason};

pub(crate) fn plan(draft: &mut Draft<'_>) {
    let desired = draft.desired;
    let prerequisites = Prerequisites::new(draft);
    for (path, spec) in desired.resources.iter() {
        if let Some(message) = unobserved_reason(draft, path) {
            let waits_for = WaitReason::Site { site: path.site.clone() };
            let wait = Wait { node: None, ..resource_wait(draft, path, waits_for, &message) };
            draft.fail(wait, FailureReason::Unobserved { message }, FailureArea::Infrastructure);
        } else if desired.is_replaced(path) {
            end_replacement(draft, path);
        } else if let Some(awaited) = prerequisites.pending_dependency(path, spec) {
            await_dependency(draft, path, awaited);
        } else if matches!(spec, ResourceSpec::Machine(_)) {
            plan_machine(draft, path, spec, &prerequisites);
        } else {
            ensure(draft, path, spec, false);
        }
    }
}

pub(crate) fn unobserved_reason(draft: &Draft<'_>, path: &ResourcePath) -> Option<String> {
    let unobserved = draft.observed.observation_failure(path);
    unobserved.map(|unobserved| unobserved.reason.clone())
}

/// The prerequisites of resources, computed once per plan.
struct Prerequisites<'a> {
    /// Whether the addresses of the masters, which new machines need in their user data, are known.
    masters_known: bool,
    /// The failure that forbids creating a missing master's machine, if any.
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
        let desired = draft.desired;
        let observed = draft.observed;
        let masters_known = are_masters_known(draft);
        let all_exist = desired.masters().all(|(_, node)| observed.resources.contains_key(&node.machine));
        let refused = if all_exist { None } else { refusal(draft) };

        let mut missing: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for (path, spec) in desired.resources.iter().filter(|(path, _)| path.kind != ResourceKind::Machine) {
            let observation = observed.resources.get(path);
            // A machine joins each port of its load balancer, so the ports must be up to date first.
            let applied = observation.and_then(|observation| observation.spec.as_ref());
            let is_outdated = path.kind == ResourceKind::LoadBalancer
                && applied.is_some_and(|applied| *applied != spec.digest());
            if !is_outdated && observation.is_some_and(|observation| observation.ready) {
                continue;
            }

            let note = observation.and_then(|observation| observation.note.clone());
            let note = note.or_else(|| is_outdated.then(|| "not updated yet".to_owned()));
            let unobserved = unobserved_reason(draft, path);
            // If unobserved, give up for now: the site is only listed again once the run is idle.
            let can_progress = unobserved.is_none() && !draft.has_failed_permanently(&ensure_id(path));
            let last_seen = unobserved.or(note).unwrap_or_else(|| "not created yet".to_owned());
            let site_wide = SITE_WIDE_KINDS.contains(&path.kind);
            let awaited = PendingResource { path, last_seen, can_progress, site_wide };
            missing.entry(&path.site).or_default().insert((path.kind, path.name.as_str()), awaited);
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
        let site_wide = is_machine.then(|| missing.values().find(|awaited| awaited.site_wide)).flatten();
        let dependencies = spec.dependencies();
        let pending = || dependencies.iter().filter_map(|dependency| missing.get(dependency));
        // Prefer a dependency that cannot become ready in this run to one that still can.
        let stalled = || pending().find(|awaited| !awaited.can_progress);
        site_wide.or_else(stalled).or_else(|| pending().next()).cloned()
    }
}

/// The wait that delays the replacement of `name` until the resources for its new machine are ready, and
/// whether it can end in this run. `None` if they are ready, or if the node is not being replaced.
pub(crate) fn replacement_blocker(draft: &Draft<'_>, name: &NodeName) -> Option<(Wait, bool)> {
    let desired = draft.desired;
    let node = desired.nodes.get(name).filter(|node| desired.is_replaced(&node.machine))?;
    let spec = desired.resources.get(&node.machine)?;
    let next = ResourcePath::machine(&node.next_site, name);
    let pending = Prerequisites::new(draft).pending_dependency(&next, spec)?;
    let waits_for = WaitReason::ReplacementResource { path: pending.path.clone() };
    let wait = resource_wait(draft, &next, waits_for, &pending.last_seen);
    Some((Wait { subject: Subject::Replacement { node: name.clone() }, ..wait }, pending.can_progress))
}

/// Clears `can_progress` on every resource that depends on one that cannot become ready in this run.
fn propagate_stalls(desired: &Desired, missing: &mut Missing<'_>) {
    let is_stalled = |missing: &Missing<'_>, awaited: &PendingResource<'_>| {
        let needs = desired.resources[awaited.path].dependencies();
        awaited.can_progress
            && needs.iter().any(|need| missing.get(need).is_some_and(|awaited| !awaited.can_progress))
    };
    while let Some(need) =
        missing.iter().find(|(_, resource)| is_stalled(missing, resource)).map(|(need, _)| *need)
    {
        missing.entry(need).and_modify(|awaited| awaited.can_progress = false);
    }
}

/// Whether the masters' addresses are known. With recorded member lists, masters that are not members yet or
/// have no machine are ignored, as long as a majority remains.
fn are_masters_known(draft: &Draft<'_>) -> bool {
    let desired = draft.desired;
    let observed = draft.observed;
    let mut masters: Vec<_> = desired.masters().collect();
    if members::has_all_member_lists(desired) {
        masters.retain(|(name, node)| {
            observed.resources.contains_key(&node.machine) && members::is_listed_to_peers(desired, name, node)
        });
        if masters.is_empty() || is_majority_gone(draft) {
            return false;
        }
    }

    // The nodes of other sites need a master's public address, which a cloud attaches last.
    let needs_endpoints = desired.renderer.has_wireguard() && desired.has_several_sites();
    masters.iter().all(|(_, node)| {
        let is_ready = observed.resources.get(&node.machine).is_some_and(|resource| resource.ready);
        let has_address = observed.machine(&node.machine).is_some_and(|machine| machine.address.is_some());
        has_address && (is_ready || !needs_endpoints || desired.is_existing_host(node))
    })
}

fn plan_machine(
    draft: &mut Draft<'_>,
    path: &ResourcePath,
    spec: &ResourceSpec,
    prerequisites: &Prerequisites<'_>,
) {
    let node = draft.desired.nodes.get_key_value(path.name.as_str());
    let exists = draft.observed.resources.contains_key(path);
    if let Some(occupant) = draft.desired.occupant(draft.observed, path) {
        // Wait for the previous node to leave: an existing host runs only one node at a time.
        let waits_for = WaitReason::HostRelease { path: occupant.clone() };
        let last_seen = "the previous node still occupies the host";
        return draft.wait(resource_wait(draft, path, waits_for, last_seen));
    }

    if node.is_some_and(|(name, node)| node.role == Role::Master && must_stay_off(draft, path, name)) {
        return;
    }

    let missing_master =
        node.filter(|(_, node)| node.role == Role::Master && !exists && !is_listing_stale(draft, path));
    if let Some((name, _)) = missing_master {
        let needs_removal = needs_member_removal(draft, name);
        if (needs_removal || prerequisites.refused.is_some()) && await_heartbeat(draft, path, name) {
            return;
        }
        if needs_removal {
            return await_dead_member_removal(draft, path, name);
        }
    }

    if !exists && let Some(site) = may_be_elsewhere(draft, path) {
        // Do not risk a duplicate. Give up for now: the site is only listed again once the run is idle.
        let waits_for = WaitReason::OtherSite { site };
        let last_seen = "the node has joined before, so its machine may still exist";
        return draft.stall(resource_wait(draft, path, waits_for, last_seen));
    }

    if let (Some(reason), Some((name, _))) = (&prerequisites.refused, missing_master) {
        // Refuse to create the machine: it would start empty and bootstrap a second quorum store. The checks
        // of both stores would pass, so the split would go unnoticed.
        draft.fail_node(name, reason.clone(), draft.observed.taken_at, FailureArea::Safety);
        let wait = resource_wait(draft, path, WaitReason::LostMachine, &reason.to_string());
        return draft.stall(Wait { subject: ensure_id(path).into(), ..wait });
    }

    let joins = node.is_some_and(|(_, node)| !node.is_enrolled_over_ssh());
    let is_ready = draft.observed.resources.get(path).is_some_and(|observation| observation.ready);
    if joins && !is_ready && !prerequisites.masters_known {
        let last_seen = "a master's machine has no address yet";
        let wait = resource_wait(draft, path, WaitReason::MasterAddresses, last_seen);
        let lost = members::has_all_member_lists(draft.desired) && is_majority_gone(draft);
        return draft.wait_or_stall(wait, prerequisites.refused.is_none() && !lost);
    }

    if !exists && let Some(leftover) = pending_leftover(draft, path) {
        let waits_for = WaitReason::ResourceRemoval { path: leftover };
        let last_seen = "objects of an earlier machine still exist";
        return draft.wait(resource_wait(draft, path, waits_for, last_seen));
    }

    ensure(draft, path, spec, joins);
}

/// Whether a pending restore leaves out this powered-off master. If it started now, the old store could regain its quorum and
/// acknowledge writes that the restore then discards.
fn must_stay_off(draft: &Draft<'_>, path: &ResourcePath, name: &NodeName) -> bool {
    !draft.desired.state.restores().is_empty()
        && members::is_non_member(draft.desired, name)
        && draft.observed.machine(path).is_some_and(|machine| machine.power == PowerState::Off)
}

/// The leftover of an earlier machine at `path`, unless it cannot be deleted. Its objects may not suit the new machine, for
/// example because they are in another zone.
fn pending_leftover(draft: &Draft<'_>, path: &ResourcePath) -> Option<ResourcePath> {
    let leftover = ResourcePath { kind: ResourceKind::Leftover, ..path.clone() };
    let has_id = !draft.observed.resources.get(&leftover)?.id.is_empty();
    (has_id && !draft.has_failed_permanently(&StepId::Remove { path: leftover.clone() })).then_some(leftover)
}

/// Whether the node sent a heartbeat after its eventually consistent site was listed, which proves that the
/// machine exists even if the listing omits it. Ensuring such a machine creates nothing.
fn is_listing_stale(draft: &Draft<'_>, path: &ResourcePath) -> bool {
    let heartbeat = || draft.observed.nodes.get(path.name.as_str())?.heartbeat.as_ref();
    draft.desired.eventually_consistent_sites.contains(&path.site)
        && heartbeat().is_some_and(|heartbeat| heartbeat.at > draft.observed.taken_at)
}

/// Another site that could not be observed, if the node has joined before and so may have a machine there.
fn may_be_elsewhere(draft: &Draft<'_>, path: &ResourcePath) -> Option<SiteName> {
    let desired = draft.desired;
    let observed = draft.observed;
    let unobserved = observed.unobserved.iter().find(|unobserved| unobserved.site != path.site)?;
    let name: NodeName = path.name.parse().ok()?;
    let joined = observed.heartbeat(&name).is_some()
        || desired.keys.nodes.contains_key(&name)
        || members::find_member(desired, &name).is_some();
    joined.then(|| unobserved.site.clone())
}

/// Whether the member with this name must be removed first. A new machine with the same name is a different
/// member.
fn needs_member_removal(draft: &Draft<'_>, name: &NodeName) -> bool {
    let (present, _) = members::count_present_members(draft.desired, draft.observed);
    members::has_all_member_lists(draft.desired)
        && present > 0
        && !members::is_safe_to_delete(draft.desired, name)
}

/// Whether at least half of the members have lost their machines, so that no quorum remains.
fn is_majority_gone(draft: &Draft<'_>) -> bool {
    let (present, all) = members::count_present_members(draft.desired, draft.observed);
    present <= all / 2
}

/// Waits for a master that sent a heartbeat shortly before its machine went missing, until it sends another
/// or times out. Returns whether a wait was added.
fn await_heartbeat(draft: &mut Draft<'_>, path: &ResourcePath, name: &NodeName) -> bool {
    let taken_at = draft.observed.taken_at;
    let timeout = draft.desired.limits.heartbeat_seconds;
    let before_listing = draft.observed.heartbeat(name).filter(|heartbeat| heartbeat.at <= taken_at);
    let Some(recent) = before_listing.filter(|heartbeat| !draft.overdue(heartbeat.at, timeout)) else {
        return false;
    };
    let waits_for = WaitReason::AgentOrTimeout { node: name.clone() };
    let wait = resource_wait(draft, path, waits_for, "the provider does not list the machine");
    draft.wait(Wait { since: recent.at, ..wait });
    true
}

fn await_dead_member_removal(draft: &mut Draft<'_>, path: &ResourcePath, name: &NodeName) {
    let (present, all) = members::count_present_members(draft.desired, draft.observed);
    let since = draft.observed.taken_at;
    let last_seen = if draft.observed.heartbeat(name).is_some_and(|heartbeat| heartbeat.at > since) {
        let subject = Subject::Node { node: name.clone() };
        draft.add_failure_once(subject, FailureReason::MachineNotListed, since, FailureArea::Boot);
        FailureReason::MachineNotListed.to_string()
    } else {
        format!("{present} of {all} members have a machine")
    };
    // This wait never keeps the run going by itself: the membership pass adds one that does, if it can.
    draft.stall(resource_wait(draft, path, WaitReason::DeadMemberRemoval { node: name.clone() }, &last_seen));
}

/// The failure that forbids creating a missing master's machine, if any.
fn refusal(draft: &Draft<'_>) -> Option<FailureReason> {
    let desired = draft.desired;
    let observed = draft.observed;
    // With recorded member lists, a new machine is harmless: it is not a member until it is added.
    if members::has_all_member_lists(desired) && members::count_present_members(desired, observed).0 > 0 {
        return None;
    }

    let stores: Vec<&ComponentName> =
        desired.renderer.names().filter(|name| desired.renderer.is_quorum(name)).collect();
    for node in observed.nodes.keys() {
        let runs =
            |store: &&ComponentName| nodes::component_status(observed.heartbeat(node), store).is_some();
        if let Some(store) = stores.iter().copied().find(runs) {
            return Some(FailureReason::StoreRunsElsewhere { store: store.clone(), node: node.clone() });
        }
    }

    if !desired.is_bootstrapped() {
        return None;
    }
    // The cluster was bootstrapped, and only a restore may bootstrap it a second time.
    Some(match desired.masters().find(|(_, node)| observed.resources.contains_key(&node.machine)) {
        Some((name, _)) => FailureReason::StoreMayRunElsewhere { node: name.clone() },
        None => FailureReason::AllMastersLost,
    })
}

fn await_dependency(draft: &mut Draft<'_>, path: &ResourcePath, awaited: PendingResource<'_>) {
    let PendingResource { path: needed, last_seen, can_progress, site_wide } = awaited;
    // Mark the node as failed, so that other nodes do not wait for it. That is not needed for an existing machine, which
    // reports its own health, nor for a missing site-wide resource, which blocks all machines alike.
    let missing = !draft.observed.resources.contains_key(path);
    if let (Some(node), false, false, true) = (&path.node(), can_progress, site_wide, missing) {
        let reason = FailureReason::MissingResource { path: needed.clone(), last_seen: last_seen.clone() };
        draft.fail_node(node, reason, draft.observed.taken_at, FailureArea::Infrastructure);
    }
    let wait = resource_wait(draft, path, WaitReason::Resource { path: needed.clone() }, &last_seen);
    draft.wait_or_stall(wait, can_progress);
}

pub(super) fn ensure_id(path: &ResourcePath) -> StepId {
    StepId::Ensure { path: path.clone() }
}

fn ensure(draft: &mut Draft<'_>, path: &ResourcePath, spec: &ResourceSpec, joins: bool) {
    let observation = draft.observed.resources.get(path);
    let power = draft.observed.machine(path).map(|machine| machine.power);
    let (create, reason) = match observation {
        None => (true, StepReason::Missing),
        // An operator paused the machine on purpose, so do not resume it.
        Some(_) if power == Some(PowerState::Paused) => return,
        // Prefer the provider's note to other reasons: it names the duplicates that the step will delete.
        Some(observation) if !observation.ready && observation.note.is_some() => {
            (false, StepReason::NotReady { note: observation.note.clone() })
        }
        Some(ObservedResource { spec: Some(digest), .. }) if *digest != spec.digest() => {
            (false, drift_reason(spec, digest))
        }
        Some(_) if power == Some(PowerState::Off) => (false, StepReason::PoweredOff),
        Some(observation) if !observation.ready => (false, StepReason::NotReady { note: None }),
        Some(_) => return,
    };
    let step = EnsureStep { path: path.clone(), spec: spec.clone(), create, joins };
    draft.step(Action::Ensure(step), reason);
}

/// The largest earlier node count that [`drift_reason`] recognizes.
const MAX_SITE_NODES: u32 = 10_000;

/// Why a resource whose spec had the digest `applied` must be updated to `spec`.
///
/// A network's spec contains the site's node count, so scaling a group changes it too. Providers report only the digest, so
/// the earlier count is found by trying each one.
fn drift_reason(spec: &ResourceSpec, applied: &Digest) -> StepReason {
    let ResourceSpec::Network(network) = spec else { return StepReason::Drifted };
    let digest_with = |nodes| ResourceSpec::Network(NetworkSpec { nodes, ..network.clone() }).digest();
    let from = (0..=MAX_SITE_NODES).find(|nodes| digest_with(*nodes) == *applied);
    from.map_or(StepReason::Drifted, |from| StepReason::NodeCountChanged { from, to: network.nodes })
}

/// Ends the replacement once the old machine is deleted. This is recorded before the new machine is created,
/// because otherwise the new machine would be replaced too.
fn end_replacement(draft: &mut Draft<'_>, path: &ResourcePath) {
    let Ok(node) = path.name.parse::<NodeName>() else { return };
    if !draft.observed.resources.contains_key(path) {
        draft.step(Action::EndReplacement { node }, StepReason::MachineGone);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_update_after_scaling_is_explained_by_the_node_count() {
        let network = |nodes, cidr: &str| {
            ResourceSpec::Network(NetworkSpec {
                nodes,
                cidr: Some(cidr.to_owned()),
                ..NetworkSpec::default()
            })
        };
        let applied = network(4, "10.1.0.0/24").digest();
        for to in [3, 6] {
            assert_eq!(
                drift_reason(&network(to, "10.1.0.0/24"), &applied),
                StepReason::NodeCountChanged { from: 4, to }
            );
        }
        assert_eq!(
            drift_reason(&network(6, "10.2.0.0/24"), &applied),
            StepReason::Drifted,
            "the range changed too"
        );
    }
}
