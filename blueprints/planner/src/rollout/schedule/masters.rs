//! Schedules masters: one at a time, the leader last, and only while quorum and the stack's checks allow it.

use std::collections::BTreeSet;

use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, NodeName, Role, Timestamp};
use castrum_model::status::Phase;

use super::{Admission, Holds, ScheduleContext, ScheduleHold};
use crate::cluster::members;
use crate::cluster::nodes::{
    all_healthy, component_status, has_applied_manifest, is_healthy, is_ready, unmet_check,
};
use crate::desired::Desired;
use crate::observed::Observed;
use crate::plan::{UpgradeGate, WaitReason};
use crate::record::network::is_wireguard_active;

pub(super) fn schedule<'a>(context: &ScheduleContext<'a>, members_change: bool, holds: &mut Holds<'a>) {
    let mut masters = MasterScheduler::new(context, members_change);
    let mut due: Vec<_> =
        context.updates(|role| role == Role::Master).filter(|(_, update)| update.is_due()).collect();
    // Update the leader last, because every leader change briefly leaves the cluster without a leader. A master
    // with a failure goes first, because the change may repair it.
    due.sort_by_key(|(node, _)| (all_healthy(&context.node_states[*node]), is_leader(context, node), *node));
    due.retain(|(node, _)| !members::is_non_member(context.desired, node));
    for (node, update) in due {
        match masters.check_update(node, &update.differing) {
            Ok(()) => masters.begin(node),
            Err(hold) => drop(holds.insert(node, hold)),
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
    /// The masters that have a new failure or have not applied their manifest. Failed masters count too, because
    /// the quorum lacks them.
    unhealthy: BTreeSet<&'a NodeName>,
    /// The masters that are being updated.
    changing: BTreeSet<&'a NodeName>,
    /// Whether a member is being added, promoted or removed.
    members_change: bool,
}

impl<'n, 'a> MasterScheduler<'n, 'a> {
    fn new(context: &'n ScheduleContext<'a>, members_change: bool) -> Self {
        let members = || context.masters().filter(|(name, _)| !members::is_non_member(context.desired, name));
        let unhealthy = members()
            .filter(|(name, state)| !is_ready(context.desired, state) || context.fails_with_change(name))
            .map(|(name, _)| name);
        let changing =
            members().filter(|(_, state)| !has_applied_manifest(state) && state.heartbeat.is_some());
        let changing = changing.map(|(name, _)| name).collect();
        Self { context, unhealthy: unhealthy.collect(), changing, members_change }
    }

    fn begin(&mut self, node: &'a NodeName) {
        self.unhealthy.insert(node);
        self.changing.insert(node);
    }

    fn check_update(&self, node: &NodeName, differing: &[&ComponentName]) -> Admission {
        if self.members_change {
            let can_progress = !self.context.progress.are_members_stuck();
            return Err(ScheduleHold::new(WaitReason::MembershipChange, can_progress));
        }
        let others: Vec<&NodeName> = self.unhealthy.iter().copied().filter(|other| *other != node).collect();
        let other_changes = self.changing.iter().any(|other| *other != node);
        // A healthy master that has not applied its manifest yet is still serving.
        let node_state = &self.context.node_states[node];
        let serves = || all_healthy(node_state) && !has_applied_manifest(node_state);
        let harmless = || self.is_degraded(node) && !serves() && !self.is_needed_by_others(node, differing);
        if other_changes || !(others.is_empty() || harmless()) {
            return Err(ScheduleHold::new(WaitReason::OtherNodes, self.context.any_can_progress(others)));
        }
        self.check_last_instance(node, differing)?;
        self.check_membership_first(node, differing)?;
        self.check_final_bake(node, differing)?;
        self.check_upgrade_gates(differing)
    }

    /// Whether the master has any failure, known or new, or has not applied its manifest.
    fn is_degraded(&self, node: &NodeName) -> bool {
        self.unhealthy.contains(node) || !all_healthy(&self.context.node_states[node])
    }

    /// Holds the change of a control plane component that works on this master, but fails on all others.
    fn check_last_instance(&self, node: &NodeName, differing: &[&ComponentName]) -> Admission {
        let context = self.context;
        let others = || context.masters().filter(|(name, _)| *name != node);
        let is_last = |name: &&ComponentName| {
            let statuses = || others().filter_map(|(_, state)| component_status(state.heartbeat, name));
            context.desired.renderer.roles(name).iter().eq([&Role::Master])
                && is_healthy(&context.node_states[node], name)
                && statuses().next().is_some()
                && statuses().all(|status| status.failure_onset.is_some())
        };
        if differing.iter().any(is_last) {
            return context.wait_for(others(), |nodes| WaitReason::HealthyMasters { nodes });
        }
        Ok(())
    }

    /// Makes the last master to get an irreversible upgrade wait until the others have stayed healthy with it
    /// for long enough, because none of them can roll back afterwards.
    fn check_final_bake(&self, node: &NodeName, differing: &[&ComponentName]) -> Admission {
        let context = self.context;
        let manifest_of = |other: &NodeName| context.node_states.get(other)?.manifest();
        if last_to_upgrade(context.desired, node, differing.iter().copied(), manifest_of).is_empty() {
            return Ok(());
        }
        let seconds = context.desired.limits.min_ready_seconds;
        let ready_timeout = context.desired.limits.ready_seconds;
        let others = context.masters().filter(|(name, _)| *name != node);
        let bake_ends = others.filter_map(|(name, node_state)| {
            let observation = node_state.observed?;
            // Cap the wait, or a flapping master would block forever.
            let deadline = observation.published_at?.plus(u64::from(ready_timeout + 3 * seconds) * 1000);
            Some((context.bake_end(observation.healthy_period.as_ref()?.since).min(deadline), name))
        });
        let Some((at, other)) = bake_ends.max().filter(|(at, _)| *at > context.now) else { return Ok(()) };
        let waits_for = WaitReason::FinalBake { node: other.clone(), seconds, last: node.clone() };
        Err(ScheduleHold { wake: Some(at), ..ScheduleHold::new(waits_for, true) })
    }

    /// Makes a healthy master wait for pending membership changes before a clustered component is interrupted
    /// on it. A joining master adds to the quorum, and the health of a leaving one is not known here.
    fn check_membership_first(&self, node: &NodeName, differing: &[&ComponentName]) -> Admission {
        let desired = self.context.desired;
        let context = self.context;
        let mut interrupted = context.interrupted(differing).into_iter();
        let is_joining = !members::is_listed_to_peers(desired, node, context.node_states[node].node);
        if is_joining
            || self.is_degraded(node)
            || !interrupted.any(|name| desired.renderer.has_member_list(name))
        {
            return Ok(());
        }
        let mut member_names =
            desired.state.members().values().flat_map(|member_list| member_list.members.keys());
        if let Some(leaving) = member_names.find(|name| !context.node_states.contains_key(*name)) {
            // This wait never keeps the run going: the membership pass adds one that does, if it can.
            return Err(ScheduleHold::new(WaitReason::LeavingMember { node: leaving.clone() }, false));
        }
        // New masters join only after the switch to WireGuard, which in turn waits for this update.
        if desired.renderer.has_wireguard() && !is_wireguard_active(&desired.state) {
            return Ok(());
        }

        let joining =
            context.masters().filter(|(name, state)| !members::is_listed_to_peers(desired, name, state.node));
        context.wait_for(joining, |nodes| WaitReason::JoiningMembers { nodes }).map_err(|hold| {
            ScheduleHold::new(hold.waits_for, hold.can_progress && !context.progress.are_members_stuck())
        })
    }

    /// Whether updating this unhealthy master would interrupt a component that still works on it, while
    /// another master lacks that component or is still starting after its own update.
    fn is_needed_by_others(&self, node: &NodeName, differing: &[&ComponentName]) -> bool {
        let context = self.context;
        let desired = self.context.desired;
        let own_state = &context.node_states[node];
        let in_use = |name: &&ComponentName| {
            // Count a settling component as in use: its checks may be pending after a node agent restart.
            let is_settling = component_status(own_state.heartbeat, name)
                .is_some_and(|status| status.phase == Phase::Settling);
            is_healthy(own_state, name) || (is_settling && !context.progress.is_stuck(node))
        };
        // Ignore masters that are not members yet, and components that are not expected to run there yet.
        let others =
            || context.masters().filter(|(name, _)| *name != node && !members::is_non_member(desired, name));
        context.interrupted(differing).into_iter().filter(in_use).any(|name| {
            others().any(|(other, state)| {
                let lacks =
                    !is_healthy(state, name) && !members::awaits_membership(desired, other, state.node, name);
                lacks || self.is_starting_up(other, node)
            })
        })
    }

    /// Whether the master `node` was updated in this run and has a component that is still starting. A
    /// component that is also stuck on the master `waiting` is ignored, because it may only start once both
    /// masters are updated. That exception does not apply if the component was only just enabled on `waiting`.
    fn is_starting_up(&self, node: &NodeName, waiting: &NodeName) -> bool {
        let node_state = &self.context.node_states[node];
        let waiting = self.context.node_states[waiting].observed;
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
        let mut components =
            node_state.heartbeat.into_iter().flat_map(|heartbeat| &heartbeat.status.components);
        components.any(|(name, status)| starts(status.phase) && !was_unhealthy(name))
            && !self.context.progress.is_stuck(node)
    }

    /// Requires the pre-change checks (upgrade gates) of every interrupted component to pass on each master
    /// where it is healthy. A result from before the last master update does not count. A repair does not wait for its gate.
    fn check_upgrade_gates(&self, differing: &[&ComponentName]) -> Admission {
        let context = self.context;
        let healthy_since =
            context.masters().filter_map(|(_, state)| Some(state.observed?.healthy_period.as_ref()?.since));
        let last_change = healthy_since.max().unwrap_or_default();

        for name in context.interrupted(differing) {
            for (check, description) in context.desired.renderer.upgrade_gates(name) {
                if differing.contains(&name) && changes_repair_setting(context.desired, name, check) {
                    continue;
                }

                let mut healthy = context.masters().filter(|(_, state)| is_healthy(state, name));
                let unmet = healthy.find_map(|(node, state)| {
                    let result = component_status(state.heartbeat, name)?.checks.get(check);
                    Some((node, unmet_check(state.heartbeat?, result, last_change, context.listening)?))
                });
                let Some((node, (since, detail))) = unmet else { continue };

                let gate = Box::new(UpgradeGate::new(node, name, check, description));
                let deadline = since.plus(u64::from(context.desired.limits.ready_seconds) * 1000);
                return Err(ScheduleHold {
                    waits_for: WaitReason::UpgradeGate { gate },
                    last_seen: Some(detail.into()),
                    can_progress: deadline > context.now,
                    wake: Some(deadline).filter(|at| *at > context.now),
                    failing_since: Some(since),
                });
            }
        }
        Ok(())
    }
}

/// Whether the rollout changes the setting that the upgrade gate `check` names in `repairedBy`.
fn changes_repair_setting(desired: &Desired, component: &ComponentName, check: &str) -> bool {
    let Some((setting, value)) = desired.renderer.repair_setting(component, check) else { return false };
    let mut applied = desired.state.applied_components().get(component).into_iter().flatten();
    applied.any(|config| config.settings.get(setting) != Some(value))
}

/// Marks the components that this master must not roll back, because no other master runs their previous
/// version. The cluster would reject a member that returned with that version.
pub(crate) fn with_irreversible_components(
    observed: &Observed,
    desired: &Desired,
    node: &NodeName,
    mut manifest: Manifest,
) -> Manifest {
    let Some(policy) = &mut manifest.bake else { return manifest };
    if desired.nodes[node].role != Role::Master {
        return manifest;
    }

    let manifest_of = |other: &NodeName| observed.nodes.get(other)?.manifest.as_deref();
    // Include unchanged components too: the node may still roll back the previous manifest, which changed
    // them.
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
    let others = || desired.masters().filter(|(name, _)| *name != node);
    let is_last = |name: &&ComponentName| {
        let retired = renderer.retired_bundles(name);
        let components =
            others().filter_map(|(other, _)| manifest_of(other)).flat_map(|manifest| &manifest.components);
        let mut bundles =
            components.filter(|other| other.name == **name).filter_map(|other| other.bundle.as_ref());
        !retired.is_empty() && !bundles.any(|bundle| retired.contains(&bundle.digest))
    };
    names.filter(is_last).cloned().collect()
}
