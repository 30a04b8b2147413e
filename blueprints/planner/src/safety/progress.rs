//! Finds nodes and components that cannot become ready in this run, so that `apply` fails instead of waiting forever.
//!
//! A component cannot become ready on a node if the node has failed, if the component has timed out there, or if one of its
//! dependencies cannot become ready.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::membership::MemberList;
use castrum_model::names::{ComponentName, NodeName, Timestamp};
use itertools::Itertools;

use super::crash_loop;
use crate::cluster::known_failures::failed_before_change;
use crate::cluster::members;
use crate::cluster::nodes::{
    NodeState, NodeStates, active_rollback, all_healthy, failed_agent_update, has_publish_failed, is_enabled,
    is_uncordoning, ready_timeout_seconds, waiting_since,
};
use crate::cluster::readiness::{ClusterReadiness, awaited_protection};
use crate::draft::Draft;

/// The nodes and components that cannot become ready in this run. Usually there are none.
#[derive(Default)]
pub(crate) struct ProgressAnalysis<'a> {
    stalled_components: BTreeMap<&'a ComponentName, BTreeSet<&'a NodeName>>,
    /// The nodes that are marked as failed, had a failed agent update or a rollback, did not get or apply
    /// their manifest in time, or have a component that timed out and was not failing before their last change.
    stuck: BTreeSet<&'a NodeName>,
    /// Whether membership can no longer change in this run.
    members_stuck: bool,
}

impl<'a> ProgressAnalysis<'a> {
    pub(crate) fn new(
        draft: &Draft<'a>,
        node_states: &NodeStates<'a>,
        readiness: &ClusterReadiness<'a>,
    ) -> Self {
        let stuck = node_states.iter().filter(|(name, state)| is_node_stuck(draft, name, state));
        let mut analysis = Self { stuck: stuck.map(|(name, _)| *name).collect(), ..Self::default() };

        analysis.members_stuck = is_membership_stuck(draft, node_states, &analysis.stuck);
        if analysis.members_stuck {
            let is_gone = |(_, node_state): &(&&NodeName, &NodeState<'_>)| {
                !draft.observed.resources.contains_key(&node_state.node.machine)
            };
            // Members without a machine are stuck too: they get a new one only after being removed.
            let members =
                node_states.iter().filter(|(name, _)| members::find_member(draft.desired, name).is_some());
            analysis.stuck.extend(members.filter(is_gone).map(|(name, _)| *name));
        }

        let is_any_stuck = analysis.members_stuck || !analysis.stuck.is_empty() || readiness.uploads_stalled;
        if !is_any_stuck && draft.observed.failures.is_empty() {
            return analysis;
        }

        let renderer = &draft.desired.renderer;
        for name in renderer.names().sorted_by_key(|name| (renderer.wave(name), *name)) {
            let instances = node_states.iter().filter(|(_, state)| renderer.runs_on(name, state.node.kind()));
            let stalled = instances
                .filter(|(node, state)| analysis.cannot_become_ready(draft, readiness, node, state, name));
            let stalled: BTreeSet<&NodeName> = stalled.map(|(node, _)| *node).collect();
            analysis.stalled_components.insert(name, stalled);
        }
        analysis
    }

    /// Whether the component cannot become ready on the node in this run.
    pub(crate) fn is_component_stalled(&self, name: &ComponentName, node: &NodeName) -> bool {
        self.stalled_components.get(name).is_some_and(|nodes| nodes.contains(node))
    }

    /// Whether no member can be added or removed in this run.
    pub(crate) fn are_members_stuck(&self) -> bool {
        self.members_stuck
    }

    /// Whether the node cannot become ready in this run.
    pub(crate) fn is_stuck(&self, node: &NodeName) -> bool {
        self.stuck.contains(node)
    }

    fn cannot_become_ready(
        &self,
        draft: &Draft<'a>,
        readiness: &ClusterReadiness<'a>,
        node: &NodeName,
        node_state: &NodeState<'a>,
        name: &ComponentName,
    ) -> bool {
        if node_state.failed {
            return true;
        }
        if is_enabled(node_state, name) {
            return is_overdue(draft, node_state, name);
        }
        if self.members_stuck && members::awaits_membership(draft.desired, node, node_state.node, name) {
            return true;
        }

        let renderer = &draft.desired.renderer;
        if readiness.uploads_stalled
            && let Some(bundle) = renderer.bundle(name, node_state.node.architecture)
            && !readiness.blobs.contains(&bundle.digest)
        {
            return true;
        }

        // The firewall or the tunnel may be in a later wave, which has not been analyzed yet.
        if let Some(protection) = awaited_protection(draft, node_state, name)
            && (readiness.uploads_stalled || self.is_stuck(node) || is_overdue(draft, node_state, protection))
        {
            return true;
        }

        renderer.requires(name).iter().any(|required| {
            let is_local = renderer.runs_on(required, node_state.node.kind());
            let quorum = renderer.is_quorum(required);
            (is_local && self.is_component_stalled(required, node))
                || ((!is_local || quorum) && !self.can_suffice(readiness, required, quorum))
        })
    }

    /// Whether enough instances of `name` can still become healthy for dependents on other nodes.
    fn can_suffice(&self, readiness: &ClusterReadiness<'a>, name: &ComponentName, quorum: bool) -> bool {
        let (_, counts) = readiness.instance_counts(name);
        let lost = self.stalled_components.get(name).map_or(0, BTreeSet::len);
        counts.total.saturating_sub(lost) >= ClusterReadiness::needed(counts.total, counts.failed, quorum)
    }
}

/// Whether the node has failed, has rolled back, or has missed a deadline.
fn is_node_stuck(draft: &Draft<'_>, name: &NodeName, node_state: &NodeState<'_>) -> bool {
    let desired = draft.desired;
    let components = desired.components(node_state.node.kind());
    let is_newly_overdue =
        |name| is_overdue(draft, node_state, name) && !failed_before_change(node_state, name);

    node_state.failed
        || node_state.heartbeat.is_some_and(|heartbeat| failed_agent_update(desired, heartbeat).is_some())
        || (!all_enabled_healthy(node_state) && components.iter().any(is_newly_overdue))
        || manifest_is_overdue(draft, node_state)
        || uncordon_is_overdue(draft, node_state)
        || has_publish_failed(draft, name, node_state)
        || active_rollback(desired, name, node_state).is_some()
}

/// Whether the node reports exactly its enabled components, all healthy. This common case needs no lookup by name.
fn all_enabled_healthy(node_state: &NodeState<'_>) -> bool {
    let Some((observed, heartbeat)) = node_state.observed.zip(node_state.heartbeat) else { return false };
    all_healthy(node_state) && observed.enabled.iter().eq(heartbeat.status.components.keys())
}

fn is_overdue(draft: &Draft<'_>, node_state: &NodeState<'_>, name: &ComponentName) -> bool {
    let Some(heartbeat) = node_state.heartbeat else { return false };
    if !is_enabled(node_state, name) || members::is_healthy(Some(heartbeat), name) {
        return false;
    }
    let crashing_since = || crash_loop::crashing_since(draft, node_state, name);
    let since = waiting_since(node_state, name, draft.now);
    has_elapsed(draft, since, ready_timeout_seconds(draft.desired, heartbeat))
        || crashing_since().is_some_and(|since| has_elapsed(draft, since, crash_loop::GRACE_SECONDS))
}

/// Like [`Draft::overdue`], but does not schedule a planning round.
fn has_elapsed(draft: &Draft<'_>, since: Timestamp, seconds: u32) -> bool {
    since.plus(u64::from(seconds) * 1000) <= draft.now
}

/// Whether a reachable node has left its published manifest unapplied for longer than the ready timeout.
fn manifest_is_overdue(draft: &Draft<'_>, node_state: &NodeState<'_>) -> bool {
    let Some(observation) = node_state.heartbeat.and(node_state.observed) else { return false };
    let since = observation.published_at.unwrap_or(draft.now);
    observation.pending_manifest().is_some() && has_elapsed(draft, since, draft.desired.limits.ready_seconds)
}

/// Whether a node is still cordoned after the time that its drain and its update may take.
fn uncordon_is_overdue(draft: &Draft<'_>, node_state: &NodeState<'_>) -> bool {
    let limits = &draft.desired.limits;
    let since = node_state.published_at().unwrap_or(draft.now);
    let update_seconds = limits.ready_seconds.saturating_add(draft.desired.os_update_seconds);
    let seconds = update_seconds.saturating_add(limits.drain_seconds);
    is_uncordoning(node_state) && has_elapsed(draft, since, seconds)
}

/// Whether membership can no longer change in this run: a member is stuck, the majority is gone, an operation
/// or an upgrade gate timed out, or the member list could not be recorded.
fn is_membership_stuck(draft: &Draft<'_>, node_states: &NodeStates<'_>, stuck: &BTreeSet<&NodeName>) -> bool {
    let desired = draft.desired;
    let step_failed = |name: &ComponentName, serial| {
        draft.has_failed_permanently(&members::member_list_step_id(name, serial))
    };
    if !members::has_all_member_lists(desired) {
        let has_failed = |name: &ComponentName| step_failed(name, members::first_serial(desired, name));
        return desired.renderer.components_with_member_list().into_iter().any(has_failed);
    }

    let (present, all) = members::count_present_members(desired, draft.observed);
    let is_late = |since| has_elapsed(draft, since, desired.limits.ready_seconds);
    let has_timed_out = |name: &ComponentName, member_list: &MemberList| {
        let executor =
            member_list.change.as_ref().and_then(|pending| node_states.get_key_value(&pending.executor));
        let status = executor.and_then(|(_, executor)| executor.heartbeat?.status.components.get(name));
        let since = members::operation_requested_at(draft, executor, name, member_list);
        status.is_none_or(|status| status.last_member_operation != Some(member_list.serial)) && is_late(since)
    };
    let gate_timed_out = |name| {
        let unmet = members::unmet_upgrade_gate(draft, node_states, name, None);
        unmet.is_some_and(|unmet| is_late(unmet.since))
    };
    let is_stalled = |(name, member_list): (&ComponentName, &MemberList)| {
        has_timed_out(name, member_list) || step_failed(name, member_list.serial + 1)
    };

    present <= all / 2
        || stuck.iter().any(|node| members::find_member(desired, node).is_some())
        || desired.renderer.components_with_member_list().into_iter().any(gate_timed_out)
        || desired.state.members().iter().any(is_stalled)
}
