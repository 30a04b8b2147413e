//! Schedules masters: one at a time, the leader last, and only while quorum and the upgrade gates hold.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, NodeName, Role, Timestamp};
use castrum_model::status::Phase;

use super::{ScheduleContext, ScheduleHold};
use crate::cluster::members;
use crate::cluster::nodes::{
    NodeState, all_healthy, has_applied_manifest, is_healthy, is_ready, unmet_check,
};
use crate::desired::Desired;
use crate::observed::Observed;
use crate::plan::{NodeList, UpgradeGate, WaitReason};

pub(super) fn schedule<'a>(
    context: &ScheduleContext<'a>,
    members_change: bool,
    refused: &mut BTreeMap<&'a NodeName, ScheduleHold>,
) {
    let mut masters = MasterScheduler::new(context, members_change);
    let mut due: Vec<_> = context.updates(|role| role == Role::Master).filter(|(_, p)| p.is_due()).collect();
    // Update the leader last, because every leader change briefly leaves the cluster without one. This only
    // affects the order.
    due.sort_by_key(|(node, _)| (is_leader(context, node), *node));
    for (node, update) in due {
        match masters.check_update(node, &update.differing) {
            Ok(()) if members::is_non_member(context.desired, node) => {}
            Ok(()) => masters.begin(node),
            Err(refusal) => drop(refused.insert(node, *refusal)),
        }
    }
}

/// Whether the master last reported being the leader of a replicated component.
fn is_leader(context: &ScheduleContext<'_>, node: &NodeName) -> bool {
    let heartbeat = context.node_states[node].heartbeat;
    let components = heartbeat.into_iter().flat_map(|heartbeat| heartbeat.status.components.values());
    components.flat_map(|component| component.checks.values()).any(|result| result.is_leader)
}

struct MasterScheduler<'n, 'a> {
    context: &'n ScheduleContext<'a>,
    /// The masters that are unhealthy or have not applied their manifest. Failed masters count too, because
    /// the quorum lacks them.
    unhealthy: BTreeSet<&'a NodeName>,
    /// The masters that are being updated.
    changing: BTreeSet<&'a NodeName>,
    /// Whether a member is being added, promoted or removed.
    members_change: bool,
}

impl<'n, 'a> MasterScheduler<'n, 'a> {
    fn new(context: &'n ScheduleContext<'a>, members_change: bool) -> Self {
        let (mut unhealthy, mut changing) = (BTreeSet::new(), BTreeSet::new());
        let masters = context.nodes(|role| role == Role::Master);
        for (name, node_state) in masters.filter(|(name, _)| !members::is_non_member(context.desired, name)) {
            if !is_ready(context.desired, node_state) {
                unhealthy.insert(name);
            }
            if !has_applied_manifest(node_state) && node_state.heartbeat.is_some() {
                changing.insert(name);
            }
        }
        Self { context, unhealthy, changing, members_change }
    }

    fn begin(&mut self, node: &'a NodeName) {
        self.unhealthy.insert(node);
        self.changing.insert(node);
    }

    fn check_update(&self, node: &NodeName, differing: &[&ComponentName]) -> Result<(), Box<ScheduleHold>> {
        if members::is_non_member(self.context.desired, node) {
            return Ok(());
        }
        if self.members_change {
            let can_progress = !self.context.progress.are_members_stuck();
            return Err(ScheduleHold::new(WaitReason::MembershipChange, can_progress));
        }
        let others: Vec<&NodeName> = self.unhealthy.iter().copied().filter(|other| *other != node).collect();
        let other_changes = self.changing.iter().any(|other| *other != node);
        // A healthy master that has not applied its manifest yet is still serving.
        let node_state = &self.context.node_states[node];
        let serves = || all_healthy(node_state) && !has_applied_manifest(node_state);
        let harmless =
            || self.unhealthy.contains(node) && !serves() && !self.is_needed_by_others(node, differing);
        if other_changes || !(others.is_empty() || harmless()) {
            return Err(ScheduleHold::new(WaitReason::OtherNodes, self.context.any_can_progress(others)));
        }
        self.check_membership_first(node, differing)?;
        self.check_final_bake(node, differing)?;
        self.check_upgrade_gates(differing)
    }

    /// Makes the last master wait until the others have finished baking an irreversible upgrade, because none
    /// of them can roll back afterwards.
    fn check_final_bake(
        &self,
        node: &NodeName,
        differing: &[&ComponentName],
    ) -> Result<(), Box<ScheduleHold>> {
        let context = self.context;
        let manifest_of = |other: &NodeName| context.node_states.get(other)?.observed?.manifest.as_deref();
        if last_to_upgrade(context.desired, node, differing.iter().copied(), manifest_of).is_empty() {
            return Ok(());
        }
        let (seconds, ready_timeout) =
            (context.desired.limits.min_ready_seconds, context.desired.limits.ready_seconds);
        let others = context.nodes(|role| role == Role::Master).filter(|(name, _)| *name != node);
        let after = |since: Timestamp, seconds: u32| since.plus(u64::from(seconds) * 1000);
        let proven = others.filter_map(|(name, node_state)| {
            let observation = node_state.observed?;
            // Cap the wait, or a flapping master would block forever.
            let last = after(observation.published_at?, ready_timeout + 3 * seconds);
            Some((after(observation.healthy_period.as_ref()?.since, seconds).min(last), name))
        });
        let Some((at, other)) = proven.max().filter(|(at, _)| *at > context.now) else { return Ok(()) };
        let waits_for = WaitReason::FinalBake { node: other.clone(), seconds, last: node.clone() };
        Err(Box::new(ScheduleHold { wake: Some(at), ..*ScheduleHold::new(waits_for, true) }))
    }

    /// Finishes membership changes before a clustered component is interrupted on a healthy master. An added
    /// member covers for it, and the health of an undeclared member is not known here.
    fn check_membership_first(
        &self,
        node: &NodeName,
        differing: &[&ComponentName],
    ) -> Result<(), Box<ScheduleHold>> {
        let (desired, context) = (self.context.desired, self.context);
        let mut interrupted = context.interrupted(Role::Master, differing).into_iter();
        let outside = !members::is_listed_to_peers(desired, node, context.node_states[node].node);
        if outside
            || self.unhealthy.contains(node)
            || !interrupted.any(|name| desired.renderer.has_member_list(name))
        {
            return Ok(());
        }
        let mut member_names =
            desired.state.members().values().flat_map(|member_list| member_list.members.keys());
        if let Some(leaving) = member_names.find(|name| !context.node_states.contains_key(*name)) {
            // The membership pass records its own wait if the removal can progress.
            return Err(ScheduleHold::new(WaitReason::LeavingMember { node: leaving.clone() }, false));
        }
        let masters = context.nodes(|role| role == Role::Master);
        let awaited: Vec<&NodeName> = masters
            .filter(|(name, node_state)| !members::is_listed_to_peers(desired, name, node_state.node))
            .map(|(name, _)| name)
            .collect();
        if awaited.is_empty() {
            return Ok(());
        }
        let can_progress =
            !context.progress.are_members_stuck() && context.any_can_progress(awaited.iter().copied());
        Err(ScheduleHold::new(WaitReason::JoiningMembers { nodes: NodeList::new(awaited) }, can_progress))
    }

    /// Whether updating this unhealthy master would interrupt a component that another master lacks, or
    /// another master is still starting after its own update.
    fn is_needed_by_others(&self, node: &NodeName, differing: &[&ComponentName]) -> bool {
        let (node_states, all) =
            (self.context.node_states, self.context.interrupted(Role::Master, differing));
        let in_use = |name: &&ComponentName| {
            is_healthy(&node_states[node], name) || self.context.may_serve(node, name)
        };
        let interrupted = all.into_iter().filter(in_use);
        // Ignore masters that are not members yet, and components that are not expected to run there yet.
        let counts = |name: &NodeName| name != node && !members::is_non_member(self.context.desired, name);
        let others = || self.context.nodes(|role| role == Role::Master).filter(|(name, _)| counts(name));
        let lacks = |other: &NodeName, node_state: &NodeState<'_>, name: &ComponentName| {
            !is_healthy(node_state, name)
                && !members::awaits_membership(self.context.desired, other, node_state.node, name)
        };
        interrupted.into_iter().any(|name| {
            others()
                .any(|(other, node_state)| lacks(other, node_state, name) || self.is_starting_up(other, node))
        })
    }

    /// Whether a master was updated in this run and can still become healthy in time. A component that is
    /// also stuck on the `waiting` master is ignored, since it may need both updates, unless it was only just
    /// enabled there.
    fn is_starting_up(&self, node: &NodeName, waiting: &NodeName) -> bool {
        let (node_state, waiting) =
            (&self.context.node_states[node], self.context.node_states[waiting].observed);
        let Some(republished_at) = node_state.observed.and_then(|observation| observation.republished_at)
        else {
            return false;
        };
        let starts = |phase: Phase| matches!(phase, Phase::Starting | Phase::Settling);
        let was_unhealthy = |name: &ComponentName| {
            let Some(observation) = waiting else { return false };
            let before =
                |(phase, since): &(Phase, Timestamp)| *phase == Phase::Failing || *since <= republished_at;
            observation.since.get(name).is_some_and(|(phase, _)| starts(*phase))
                && (observation.republished_at.is_none()
                    || observation.furthest_phase.get(name).is_some_and(before))
        };
        let mut all = node_state.heartbeat.into_iter().flat_map(|heartbeat| &heartbeat.status.components);
        all.any(|(name, it)| starts(it.phase) && !was_unhealthy(name))
            && !self.context.progress.is_stuck(node)
    }

    /// Checks the upgrade gates of every interrupted component, on each master where it is healthy. Unhealthy
    /// instances were handled earlier. A result from before the last master update does not count.
    fn check_upgrade_gates(&self, differing: &[&ComponentName]) -> Result<(), Box<ScheduleHold>> {
        let after = self.last_change();
        for name in self.context.interrupted(Role::Master, differing) {
            for (check, description) in self.context.desired.renderer.upgrade_gates(name) {
                for (node, node_state) in self.context.nodes(|role| role == Role::Master) {
                    let Some(heartbeat) = node_state.heartbeat.filter(|_| is_healthy(node_state, name))
                    else {
                        continue;
                    };
                    let result =
                        heartbeat.status.components.get(name).and_then(|status| status.checks.get(check));
                    let Some((since, detail)) = unmet_check(heartbeat, result, after, self.context.listening)
                    else {
                        continue;
                    };
                    let gate = Box::new(UpgradeGate {
                        node: node.clone(),
                        component: name.clone(),
                        check: check.to_owned(),
                        description: description.to_owned(),
                    });
                    let timeout_ms = u64::from(self.context.desired.limits.ready_seconds) * 1000;
                    return Err(Box::new(ScheduleHold {
                        waits_for: WaitReason::UpgradeGate { gate },
                        last_seen: Some(detail),
                        can_progress: since.plus(timeout_ms) > self.context.now,
                        wake: Some(since.plus(timeout_ms)).filter(|at| *at > self.context.now),
                        failing_since: Some(since),
                    }));
                }
            }
        }
        Ok(())
    }

    /// When the most recently updated master became healthy.
    fn last_change(&self) -> Timestamp {
        let masters = self.context.nodes(|role| role == Role::Master);
        let since =
            masters.filter_map(|(_, node_state)| Some(node_state.observed?.healthy_period.as_ref()?.since));
        since.max().unwrap_or_default()
    }
}

/// Marks the components that this master must not roll back, because no other master runs their previous
/// version. The cluster would reject a member that returned with that version.
pub(crate) fn with_irreversible_components(
    observed: &Observed,
    desired: &Desired,
    node: &NodeName,
    manifest: &Manifest,
) -> Manifest {
    let mut manifest = manifest.clone();
    let Some(policy) = manifest.bake.as_mut().filter(|_| desired.nodes[node].role == Role::Master) else {
        return manifest;
    };
    let manifest_of = |other: &NodeName| observed.nodes.get(other)?.manifest.as_deref();
    // Include unchanged components too: the previous manifest may still be baking, with an older rollback
    // target.
    let names = manifest.components.iter().map(|component| &component.name);
    policy.irreversible = last_to_upgrade(desired, node, names, manifest_of);
    manifest
}

/// The components in `names` that are upgraded irreversibly, and whose old version is in no other master's
/// manifest.
fn last_to_upgrade<'n, 'm>(
    desired: &Desired,
    node: &NodeName,
    names: impl Iterator<Item = &'n ComponentName>,
    manifest_of: impl Fn(&NodeName) -> Option<&'m Manifest>,
) -> BTreeSet<ComponentName> {
    let renderer = &desired.renderer;
    let others = || desired.nodes.iter().filter(|(name, other)| other.role == Role::Master && *name != node);
    let runs = |other: &NodeName, name: &ComponentName| {
        let bundle = manifest_of(other)?
            .components
            .iter()
            .find(|manifest_of| manifest_of.name == *name)?
            .bundle
            .as_ref()?;
        Some(renderer.retired_bundles(name).contains(&bundle.digest))
    };
    let is_last = |name: &&ComponentName| {
        !renderer.retired_bundles(name).is_empty()
            && !others().any(|(other, _)| runs(other, name) == Some(true))
    };
    names.filter(is_last).cloned().collect()
}
