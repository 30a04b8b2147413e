//! Applies `upgradeAfter`: a component keeps its deployed bundle on all nodes until the components that it lists
//! are upgraded on every master.
//!
//! An emulated version counts as part of the bundle, so it is set and lifted in the same order.
//!
//! No state is kept. The masters' manifests name the deployed bundle, which also keeps that bundle in their
//! artifact stores for new nodes. A hold ends permanently once one of those manifests has the pinned bundle, so a
//! later failure of a listed component downgrades nothing.

use std::collections::BTreeMap;

use castrum_config::render::ComponentVersion;
use castrum_model::names::{ComponentName, NodeName, Role};

use super::components::describe_generation;
use super::schedule::{Schedule, ScheduleHold};
use crate::cluster::nodes::{self, NodeState, NodeStates, NodeUpdate, NodeUpdates, ReachableNode};
use crate::desired::Desired;
use crate::draft::{Draft, Wait};
use crate::plan::{NodeList, Subject, WaitReason};
use crate::safety::progress::ProgressAnalysis;

/// The components whose upgrade must wait in this round.
pub(super) struct UpgradeOrder<'a> {
    desired: &'a Desired,
    holds: Vec<Hold<'a>>,
}

struct Hold<'a> {
    component: &'a ComponentName,
    deployed: ComponentVersion,
    waits_for: WaitReason,
    /// The masters on which the listed component is not yet healthy with its new bundle.
    behind: Vec<&'a NodeName>,
}

impl<'a> UpgradeOrder<'a> {
    /// Returns `None`, and records a wait, if a component may have to be held but no master's manifest has been
    /// read yet. Nothing may be published then.
    pub(super) fn observe(draft: &mut Draft<'a>, node_states: &NodeStates<'a>) -> Option<Self> {
        let desired = draft.desired;
        let masters = || nodes::masters(node_states);

        let mut holds = Vec::new();
        for component in desired.renderer.names() {
            let listed = desired.renderer.upgrade_after(component);
            let mut earlier = listed.map(|after| (after, masters_behind(desired, node_states, after)));
            let Some((after, behind)) = earlier.find(|(_, behind)| !behind.is_empty()) else { continue };
            let waits_for = WaitReason::UpgradeOrder {
                component: component.clone(),
                after: after.clone(),
                nodes: NodeList::new(behind.iter().copied()),
            };

            let published =
                |state: &NodeState<'_>| ComponentVersion::of(state.manifest()?.component(component)?);
            let versions: Vec<_> = masters().filter_map(|(_, state)| published(state)).collect();
            // A master refuses a version that it has rolled back, so a hold at that version would never end.
            let mut accepted = masters().filter(|(name, state)| {
                let rollback = nodes::active_rollback(desired, name, state);
                rollback.is_none_or(|rollback| !rollback.components.contains_key(component))
            });
            let runs_unknown_version = |state: &NodeState<'_>| {
                state.manifest().is_none() && nodes::component_status(state.heartbeat, component).is_some()
            };

            if let Some(deployed) = accepted.find_map(|(_, state)| published(state)) {
                let is_upgrade = |pinned| !versions.contains(&pinned) && !deployed.is_undone_by(&pinned);
                if desired.renderer.pinned_version(component, desired.architecture).is_some_and(is_upgrade) {
                    holds.push(Hold { component, deployed, waits_for, behind });
                }
            } else if let Some((node, _)) = masters().find(|(_, state)| runs_unknown_version(state)) {
                let last_seen = format!("the manifest of {node} has not been read");
                let since = draft.observed.taken_at;
                draft.wait(Wait::new(Subject::Change { node: node.clone() }, waits_for, last_seen, since));
                return None;
            }
        }
        Some(Self { desired, holds })
    }

    pub(super) fn held_versions(&self) -> BTreeMap<ComponentName, ComponentVersion> {
        self.holds.iter().map(|hold| (hold.component.clone(), hold.deployed.clone())).collect()
    }

    /// Defers the other changes of agent nodes that run a held component, so that each is interrupted only once.
    pub(super) fn hold_agents<'n>(
        &self,
        node_states: &NodeStates<'_>,
        progress: &ProgressAnalysis<'_>,
        updates: &NodeUpdates<'n>,
        schedule: &mut Schedule<'n>,
    ) {
        for (&name, _) in updates.iter().filter(|(_, update)| update.is_due()) {
            let role = node_states[name].node.role;
            if role != Role::Master
                && let Some(hold) = self.hold_on(role)
            {
                let hold = ScheduleHold::new(hold.waits_for.clone(), hold.can_end(progress));
                schedule.holds.insert(name, hold);
            }
        }
    }

    /// Records the wait of a node that has no change left but the held one.
    pub(super) fn await_upgrade(
        &self,
        draft: &mut Draft<'_>,
        live: &ReachableNode<'_>,
        progress: &ProgressAnalysis<'_>,
        update: &NodeUpdate<'_>,
    ) {
        if !update.published || update.failed.is_some() {
            return;
        }

        let Some(hold) = self.hold_on(live.node_state.node.role) else { return };
        let subject = Subject::Change { node: live.name.clone() };
        let since = draft.observed.taken_at;
        let wait = Wait::new(subject, hold.waits_for.clone(), describe_generation(live), since);
        draft.wait_or_stall(wait, hold.can_end(progress));
    }

    fn hold_on(&self, role: Role) -> Option<&Hold<'a>> {
        self.holds.iter().find(|hold| self.desired.renderer.roles(hold.component).contains(&role))
    }
}

impl Hold<'_> {
    fn can_end(&self, progress: &ProgressAnalysis<'_>) -> bool {
        !self.behind.iter().any(|node| progress.is_stuck(node))
    }
}

/// The masters that are not known to be healthy with the pinned bundle of `name`. Empty unless this rollout
/// changes that bundle. A master that never had a manifest will start with the pinned bundle.
fn masters_behind<'a>(
    desired: &Desired,
    node_states: &NodeStates<'a>,
    name: &ComponentName,
) -> Vec<&'a NodeName> {
    let pinned = desired.renderer.pinned_version(name, desired.architecture);
    let mut applied = desired.state.applied_components().get(name).into_iter().flatten();
    let is_unchanged = applied.all(|config| {
        config.bundle.as_ref() == pinned.as_ref().map(|pinned| &pinned.bundle.digest)
            && config.emulation.as_ref() == desired.renderer.emulation(name)
    });
    if is_unchanged {
        return Vec::new();
    }

    let is_upgraded = |state: &NodeState<'_>| {
        let published = state.manifest().and_then(|manifest| manifest.component(name));
        let running = published.zip(nodes::component_status(state.heartbeat, name));
        nodes::is_healthy(state, name)
            && running.is_some_and(|(published, status)| {
                ComponentVersion::of(published) == pinned && status.applied == published.digest
            })
    };
    let behind = nodes::masters(node_states).filter(|(_, state)| {
        state.observed.is_some_and(|observed| observed.published.is_some()) && !is_upgraded(state)
    });
    behind.map(|(node, _)| node).collect()
}
