//! Tracks which nodes serve which components, from the observed state through each round of a forecast.

use std::collections::BTreeMap;
use std::ops::{AddAssign, SubAssign};

use castrum_model::manifest::{ComponentManifest, Manifest};
use castrum_model::names::{ComponentName, Digest, GroupName, NodeName, ResourcePath, Role, Timestamp};
use castrum_model::resource::PowerState;
use castrum_model::status::Phase;

use crate::desired::Desired;
use crate::observed::{Heartbeat, Observed};
use crate::plan::{Action, Plan};

/// Why a node is down, as opposed to a single component on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub(super) enum DownReason {
    #[display("its machine is off")]
    Off,
    #[display("its machine is paused")]
    Paused,
    #[display("its machine does not exist")]
    Gone,
    /// The node's existing host still runs another node.
    #[display("its host still runs another node")]
    Occupied,
    #[display("its agent has not connected")]
    NeverConnected,
    #[display("its agent is unreachable")]
    Unreachable,
}

impl DownReason {
    /// Whether creating or powering on the machine brings the node back.
    fn ends_with_machine(self) -> bool {
        matches!(self, Self::Off | Self::Gone | Self::Occupied)
    }
}

/// The serving state of one node.
#[derive(Debug)]
pub(super) struct NodeCapacity<'a> {
    pub(super) role: Role,
    /// Whether `rollout.minAvailable` counts the node.
    is_public: bool,
    /// The node's group, or `None` if the node is no longer declared.
    pub(super) group: Option<&'a GroupName>,
    pub(super) zone: Option<&'a str>,
    pub(super) down: Option<DownReason>,
    components: BTreeMap<&'a ComponentName, ComponentState<'a>>,
}

/// The state of a component on a node.
#[derive(Debug)]
struct ComponentState<'a> {
    applied: &'a Digest,
    /// The id of the last restore that the component has applied.
    restored: Option<&'a str>,
    phase: Phase,
}

impl ComponentState<'_> {
    /// Whether the component is healthy or settling. A settling one runs, but its checks are still pending.
    fn serves(&self) -> bool {
        matches!(self.phase, Phase::Healthy | Phase::Settling)
    }
}

/// The nodes of a group in one zone.
pub(super) type GroupZone<'a> = (&'a GroupName, &'a str);

/// The serving state of every declared node and undeclared machine, with counts per role and zone.
#[derive(Debug, Default)]
pub(super) struct ClusterCapacity<'a> {
    pub(super) nodes: BTreeMap<&'a NodeName, NodeCapacity<'a>>,
    pub(super) machine_counts: BTreeMap<Role, usize>,
    serving: BTreeMap<Role, usize>,
    serving_by_zone: BTreeMap<GroupZone<'a>, usize>,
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
        let mut capacity = Self::default();
        for (name, node) in desired.nodes.iter() {
            let down = down_reason(desired, observed, &node.machine, observed.heartbeat(name), now);
            let group = declared.nodes.contains_key(name).then_some(&node.group);
            let zone = group.and_then(|_| desired.zone_of(node));
            let components = component_states(observed.heartbeat(name));
            let is_public = node.kind().counts_as_public_agent();
            capacity.put(name, NodeCapacity { role: node.role, is_public, group, zone, down, components });
        }

        for path in observed.machine_paths().filter(|path| !desired.nodes.contains_key(path.name.as_str())) {
            let Some((name, _)) = observed.nodes.get_key_value(path.name.as_str()) else { continue };
            let Some(heartbeat) = observed.heartbeat(name) else { continue };

            let down = down_reason(desired, observed, path, Some(heartbeat), now);
            let role = desired.infer_role(heartbeat);
            let is_public = role == Role::PublicAgent;
            let components = component_states(Some(heartbeat));
            // Drop any earlier entry first: two sites can each have a machine with this name.
            capacity.take(name);
            capacity.put(name, NodeCapacity { role, is_public, group: None, zone: None, down, components });
        }
        capacity
    }

    /// How many nodes of a role serve.
    pub(super) fn serving(&self, role: Role) -> usize {
        self.serving.get(&role).copied().unwrap_or_default()
    }

    /// How many nodes of a group serve in one zone.
    pub(super) fn serving_in(&self, group_zone: GroupZone<'_>) -> usize {
        self.serving_by_zone.get(&group_zone).copied().unwrap_or_default()
    }

    fn put(&mut self, name: &'a NodeName, entry: NodeCapacity<'a>) {
        self.count(&entry, usize::add_assign);
        self.nodes.insert(name, entry);
    }

    fn take(&mut self, name: &NodeName) -> Option<(&'a NodeName, NodeCapacity<'a>)> {
        self.nodes.remove_entry(name).inspect(|(_, entry)| self.count(entry, usize::sub_assign))
    }

    /// Adds a node to the counts or subtracts it, depending on `update`.
    fn count(&mut self, entry: &NodeCapacity<'a>, update: fn(&mut usize, usize)) {
        // A node has no machine of its own while another node occupies its host.
        let has_machine = entry.down != Some(DownReason::Occupied);
        for role in Role::ALL.into_iter().filter(|role| entry.counts_as(*role)) {
            update(self.machine_counts.entry(role).or_default(), has_machine.into());
            update(self.serving.entry(role).or_default(), entry.serves().into());
        }
        if let Some(zone) = entry.group_zone() {
            update(self.serving_by_zone.entry(zone).or_default(), entry.serves().into());
        }
    }

    pub(super) fn is_declared(&self, node: &NodeName) -> bool {
        self.nodes.get(node).is_some_and(|entry| entry.group.is_some())
    }

    pub(super) fn components_on(&self, node: &NodeName) -> impl Iterator<Item = &'a ComponentName> {
        self.nodes.get(node).into_iter().flat_map(|entry| entry.components.keys().copied())
    }

    /// The running components that a manifest changes or removes.
    pub(super) fn differing(&self, manifest: &'a Manifest) -> impl Iterator<Item = &'a ComponentName> {
        let entry = self.nodes.get(&manifest.node);
        let components = entry.into_iter().flat_map(|entry| &entry.components);
        components.filter_map(|(name, state)| {
            let wanted = manifest.component(name).map(|target| manifest.desired_digest(target));
            (wanted != Some(state.applied)).then_some(*name)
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
                | Action::SetMembers { .. }
                | Action::SetPeers { .. }
                | Action::EndRestore { .. }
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
        if self.is_declared(name) {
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
    /// An agent with `ingress: true` counts both as a private and as a public agent.
    pub(super) fn counts_as(&self, role: Role) -> bool {
        self.role == role || (role == Role::PublicAgent && self.is_public)
    }

    pub(super) fn group_zone(&self) -> Option<GroupZone<'a>> {
        Some((self.group?, self.zone.unwrap_or_default()))
    }

    fn apply_manifest(&mut self, manifest: &'a Manifest) {
        let state = |component: &'a ComponentManifest| {
            let restored = component.restore.as_ref().map(|restore| restore.id.as_str());
            let applied = manifest.desired_digest(component);
            (&component.name, ComponentState { applied, restored, phase: Phase::Healthy })
        };
        self.down = None;
        self.role = manifest.role;
        self.components = manifest.components.iter().map(|component| state(component)).collect();
    }

    pub(super) fn serves_component(&self, name: &ComponentName) -> bool {
        self.down.is_none() && self.components.get(name).is_some_and(ComponentState::serves)
    }

    /// Whether the node is up and has components, all of which are healthy or settling.
    pub(super) fn serves(&self) -> bool {
        self.down.is_none()
            && !self.components.is_empty()
            && self.components.values().all(ComponentState::serves)
    }

    /// Whether all of the node's components are serving and their checks confirm it.
    pub(super) fn is_verified_serving(&self) -> bool {
        self.serves() && !self.components.values().any(|state| state.phase == Phase::Settling)
    }

    /// Why the node, or the given component on it, is not serving, if known.
    pub(super) fn not_serving_reason(&self, component: Option<&ComponentName>) -> Option<String> {
        if let Some(down) = self.down {
            return Some(down.to_string());
        }
        let mut selected =
            self.components.iter().filter(|(name, _)| component.is_none_or(|only| **name == only));
        let (name, state) = selected.find(|(_, state)| !state.serves())?;
        Some(format!("{name} is {} there", state.phase))
    }
}

fn component_states(heartbeat: Option<&Heartbeat>) -> BTreeMap<&ComponentName, ComponentState<'_>> {
    let reported = heartbeat.into_iter().flat_map(|heartbeat| &heartbeat.status.components);
    let states = reported.map(|(name, status)| {
        let restored = status.restored.as_deref();
        (name, ComponentState { applied: &status.applied, restored, phase: status.phase })
    });
    states.collect()
}

fn down_reason(
    desired: &Desired,
    observed: &Observed,
    path: &ResourcePath,
    heartbeat: Option<&Heartbeat>,
    now: Timestamp,
) -> Option<DownReason> {
    let machine = observed.machine(path);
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
        (None, _) if desired.occupant(observed, path).is_some() => Some(DownReason::Occupied),
        (None, _) => Some(DownReason::Gone),
        (Some(_), None) => Some(DownReason::NeverConnected),
        (Some(_), Some(_)) => Some(DownReason::Unreachable),
    }
}
