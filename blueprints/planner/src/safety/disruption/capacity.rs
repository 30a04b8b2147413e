//! Tracks which nodes serve which components, from the observed state through each round of a forecast.

use std::collections::BTreeMap;

use castrum_model::manifest::{ComponentManifest, Manifest};
use castrum_model::names::{
    ComponentName, Digest, GroupName, NodeName, ResourceKind, ResourcePath, Role, Timestamp,
};
use castrum_model::resource::PowerState;
use castrum_model::status::Phase;

use crate::cluster::nodes::{infer_role, occupant};
use crate::desired::Desired;
use crate::observed::{Heartbeat, Observed};
use crate::plan::{Action, Plan};

/// Why a whole node is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DownReason {
    Off,
    Paused,
    Gone,
    /// The node's existing host still runs another node.
    Occupied,
    NeverConnected,
    Unreachable,
}

impl DownReason {
    fn as_str(self) -> &'static str {
        match self {
            Self::Off => "its machine is off",
            Self::Paused => "its machine is paused",
            Self::Gone => "its machine does not exist",
            Self::Occupied => "its host still runs another node",
            Self::NeverConnected => "its agent has not connected",
            Self::Unreachable => "its agent is unreachable",
        }
    }

    /// Whether creating or powering on the machine brings the node back.
    fn ends_with_machine(self) -> bool {
        matches!(self, Self::Off | Self::Gone | Self::Occupied)
    }
}

/// The serving state of one node.
#[derive(Debug)]
pub(super) struct NodeCapacity<'a> {
    pub(super) role: Role,
    /// The node's group, or `None` if the node is no longer declared.
    pub(super) group: Option<&'a GroupName>,
    pub(super) zone: Option<&'a str>,
    /// Why the whole node is down, if it is.
    pub(super) down: Option<DownReason>,
    /// The components that the node runs, and their state.
    components: BTreeMap<&'a ComponentName, ComponentState<'a>>,
}

/// The state of a component on a node.
#[derive(Debug)]
struct ComponentState<'a> {
    applied: &'a Digest,
    restored: Option<&'a str>,
    /// The component's phase, if it is not serving.
    unhealthy: Option<Phase>,
    /// Whether the component is only assumed to serve because its checks have not run yet.
    unverified: bool,
}

/// The nodes of a group in one zone.
pub(super) type GroupZone<'a> = (&'a GroupName, &'a str);

/// The serving state of every declared or remaining node, with counts per role and zone.
#[derive(Debug, Default)]
pub(super) struct ClusterCapacity<'a> {
    pub(super) nodes: BTreeMap<&'a NodeName, NodeCapacity<'a>>,
    pub(super) machine_counts: BTreeMap<Role, usize>,
    serving: BTreeMap<Role, usize>,
    parts: BTreeMap<GroupZone<'a>, usize>,
}

impl<'a> ClusterCapacity<'a> {
    /// Builds the initial state. `desired` is `declared` adjusted to the observed machines, so it includes
    /// undeclared masters that are still needed.
    pub(super) fn new(
        declared: &Desired,
        desired: &'a Desired,
        observed: &'a Observed,
        now: Timestamp,
    ) -> Self {
        let heartbeat =
            |name: &NodeName| observed.nodes.get(name).and_then(|observation| observation.heartbeat.as_ref());
        let planned = desired.nodes.iter().map(|(name, node)| {
            let down = down_reason(desired, observed, &node.machine, heartbeat(name), now);
            let group = declared.nodes.contains_key(name).then_some(&node.group);
            let zone = group.and_then(|_| desired.zone_of(node));
            (
                name,
                NodeCapacity {
                    role: node.role,
                    group,
                    zone,
                    down,
                    components: component_states(heartbeat(name)),
                },
            )
        });
        let mut entries: BTreeMap<_, _> = planned.collect();
        let machines = observed.resources.keys().filter(|path| path.kind == ResourceKind::Machine);
        for path in machines {
            let Some((name, observation)) = observed.nodes.get_key_value(path.name.as_str()) else {
                continue;
            };
            let Some(heartbeat) =
                observation.heartbeat.as_ref().filter(|_| !desired.nodes.contains_key(name))
            else {
                continue;
            };
            let down = down_reason(desired, observed, path, Some(heartbeat), now);
            let (role, components) = (infer_role(desired, heartbeat), component_states(Some(heartbeat)));
            entries.insert(name, NodeCapacity { role, group: None, zone: None, down, components });
        }
        let mut all = Self::default();
        for (name, entry) in entries {
            all.put(name, entry);
        }
        all
    }

    /// How many nodes of a role serve.
    pub(super) fn serving(&self, role: Role) -> usize {
        self.serving.get(&role).copied().unwrap_or_default()
    }

    /// How many nodes of a group serve in one zone.
    pub(super) fn serving_in(&self, part: GroupZone<'_>) -> usize {
        self.parts.get(&part).copied().unwrap_or_default()
    }

    fn put(&mut self, name: &'a NodeName, entry: NodeCapacity<'a>) {
        *self.machine_counts.entry(entry.role).or_default() += entry.machines();
        if entry.serves() {
            *self.serving.entry(entry.role).or_default() += 1;
            entry.part().into_iter().for_each(|part| *self.parts.entry(part).or_default() += 1);
        }
        self.nodes.insert(name, entry);
    }

    fn take(&mut self, name: &NodeName) -> Option<(&'a NodeName, NodeCapacity<'a>)> {
        let (name, entry) = self.nodes.remove_entry(name)?;
        let less = |count: Option<&mut usize>| count.into_iter().for_each(|count| *count -= 1);
        *self.machine_counts.entry(entry.role).or_default() -= entry.machines();
        if entry.serves() {
            less(self.serving.get_mut(&entry.role));
            entry.part().into_iter().for_each(|part| less(self.parts.get_mut(&part)));
        }
        Some((name, entry))
    }

    /// Whether a node is declared.
    pub(super) fn is_declared(&self, node: &NodeName) -> bool {
        self.nodes.get(node).is_some_and(|entry| entry.group.is_some())
    }

    /// The components that a node runs.
    pub(super) fn components_on(&self, node: &NodeName) -> impl Iterator<Item = &'a ComponentName> {
        self.nodes.get(node).into_iter().flat_map(|entry| entry.components.keys().copied())
    }

    /// The running components that a manifest changes or removes.
    pub(super) fn differing(&self, manifest: &'a Manifest) -> impl Iterator<Item = &'a ComponentName> {
        let entry = self.nodes.get(&manifest.node);
        let components = entry.into_iter().flat_map(|entry| &entry.components);
        components.filter_map(|(name, state)| {
            let target = manifest.components.iter().find(|target| target.name == **name);
            target.is_none_or(|target| manifest.desired_digest(target) != state.applied).then_some(*name)
        })
    }

    /// The running components that a manifest restores from a backup.
    pub(super) fn restored(&self, manifest: &'a Manifest) -> impl Iterator<Item = &'a ComponentName> {
        let entry = self.nodes.get(&manifest.node);
        manifest.components.iter().filter_map(move |component| {
            let target = component.restore.as_ref()?.id.as_str();
            let state = entry?.components.get(&component.name)?;
            (state.restored != Some(target)).then_some(&component.name)
        })
    }

    /// The node on a machine.
    pub(super) fn node_on(&self, path: &ResourcePath) -> Option<&'a NodeName> {
        self.nodes.get_key_value(&path.node()?).map(|(name, _)| *name)
    }

    /// Advances past a round, assuming that everything it started is now serving.
    pub(super) fn complete_round(&mut self, round: &'a Plan) {
        for step in &round.steps {
            match &step.action {
                Action::Publish { manifest, .. } => {
                    self.change(&manifest.node, |entry| entry.apply_manifest(manifest));
                }
                Action::Ensure(_) => self.bring_up(&step.action, DownReason::ends_with_machine),
                Action::Enroll { .. } | Action::Reenroll { .. } => self.bring_up(&step.action, |_| true),
                Action::Remove { path } => self.remove(path),
                Action::Upload { .. }
                | Action::SetBootstrapNode { .. }
                | Action::SetMembers { .. }
                | Action::EndRestore { .. }
                | Action::RestartRestore { .. }
                | Action::Renew { .. }
                | Action::AdvanceKeyRotation { .. }
                | Action::EndReplacement { .. }
                | Action::Decommission { .. } => {}
            }
        }
    }

    /// Records a deleted machine. A declared node stays listed as down until it is re-created.
    fn remove(&mut self, path: &ResourcePath) {
        let Some(name) = self.node_on(path) else { return };
        if self.nodes.get(name).is_some_and(|entry| entry.group.is_some()) {
            self.change(name, |entry| entry.down = Some(DownReason::Gone));
        } else {
            self.take(name);
        }
    }

    fn bring_up(&mut self, action: &Action, ends: fn(DownReason) -> bool) {
        if let Some(node) = action.node() {
            self.change(&node, |entry| {
                // A re-created machine has none of the previous machine's components.
                if entry.down == Some(DownReason::Gone) {
                    entry.components.clear();
                }
                entry.down = entry.down.filter(|down| !ends(*down));
            });
        }
    }

    fn change(&mut self, node: &NodeName, change: impl FnOnce(&mut NodeCapacity<'a>)) {
        if let Some((name, mut entry)) = self.take(node) {
            change(&mut entry);
            self.put(name, entry);
        }
    }
}

impl<'a> NodeCapacity<'a> {
    /// How many machines the node counts as: 0 while another node occupies its host, otherwise 1.
    fn machines(&self) -> usize {
        usize::from(self.down != Some(DownReason::Occupied))
    }

    /// The node's group and zone.
    pub(super) fn part(&self) -> Option<GroupZone<'a>> {
        Some((self.group?, self.zone.unwrap_or_default()))
    }

    fn apply_manifest(&mut self, manifest: &'a Manifest) {
        let state = |component: &'a ComponentManifest| {
            let restored = component.restore.as_ref().map(|restore| restore.id.as_str());
            (
                &component.name,
                ComponentState {
                    applied: manifest.desired_digest(component),
                    restored,
                    unhealthy: None,
                    unverified: false,
                },
            )
        };
        (self.down, self.role) = (None, manifest.role);
        self.components = manifest.components.iter().map(|component| state(component)).collect();
    }

    /// Whether the component is serving on this node.
    pub(super) fn serves_component(&self, name: &ComponentName) -> bool {
        self.down.is_none() && self.components.get(name).is_some_and(|state| state.unhealthy.is_none())
    }

    /// Whether all of the node's components are serving.
    pub(super) fn serves(&self) -> bool {
        self.down.is_none()
            && !self.components.is_empty()
            && self.components.values().all(|state| state.unhealthy.is_none())
    }

    /// Whether all of the node's components are serving and their checks confirm it.
    pub(super) fn is_verified_serving(&self) -> bool {
        self.serves() && !self.components.values().any(|state| state.unverified)
    }

    /// Why the node, or the given component on it, is not serving, if known.
    pub(super) fn not_serving_reason(&self, component: Option<&ComponentName>) -> Option<String> {
        if let Some(down) = self.down {
            return Some(down.as_str().to_owned());
        }
        let counts = |(name, _): &(&&'a ComponentName, &ComponentState<'a>)| {
            component.is_none_or(|component| **name == component)
        };
        let unhealthy =
            self.components.iter().filter(counts).find_map(|(name, state)| Some((name, state.unhealthy?)));
        unhealthy.map(|(name, phase)| format!("{name} is {phase} there"))
    }
}

fn component_states(heartbeat: Option<&Heartbeat>) -> BTreeMap<&ComponentName, ComponentState<'_>> {
    let known = heartbeat.into_iter().flat_map(|heartbeat| &heartbeat.status.components);
    let state = known.map(|(name, status)| {
        // A component whose checks are pending after an agent restart may still be in use.
        let serves = matches!(status.phase, Phase::Healthy | Phase::Settling);
        let unhealthy = (!serves).then_some(status.phase);
        let unverified = status.phase == Phase::Settling;
        (
            name,
            ComponentState {
                applied: &status.applied,
                restored: status.restored.as_deref(),
                unhealthy,
                unverified,
            },
        )
    });
    state.collect()
}

/// Why the whole node is down, if it is.
fn down_reason(
    desired: &Desired,
    observed: &Observed,
    path: &ResourcePath,
    heartbeat: Option<&Heartbeat>,
    now: Timestamp,
) -> Option<DownReason> {
    let machine = observed.resources.get(path).and_then(|observation| observation.machine.as_ref());
    match machine.map(|machine| machine.power) {
        Some(PowerState::Off) => return Some(DownReason::Off),
        Some(PowerState::Paused) => return Some(DownReason::Paused),
        Some(PowerState::On | PowerState::Unknown) | None => {}
    }
    let timeout_ms = u64::from(desired.limits.heartbeat_seconds) * 1000;
    let has_recent_heartbeat = heartbeat.is_some_and(|heartbeat| heartbeat.at.plus(timeout_ms) > now);
    // A heartbeat from a deleted machine means nothing, but a machine in an unobserved site may exist.
    let may_exist = machine.is_some() || observed.observation_failure(path).is_some();
    match (machine, heartbeat) {
        _ if has_recent_heartbeat && may_exist => None,
        (None, _) if occupant(desired, observed, path).is_some() => Some(DownReason::Occupied),
        (None, _) => Some(DownReason::Gone),
        (Some(_), None) => Some(DownReason::NeverConnected),
        (Some(_), Some(_)) => Some(DownReason::Unreachable),
    }
}
