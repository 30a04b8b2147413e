//! The state of a cluster, and its transitions.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::availability::PinnedAvailability;
use castrum_model::manifest::Blob;
use castrum_model::membership::{MemberList, MemberLists, pin_member_list};
use castrum_model::names::{ComponentName, Digest, NodeName, Role, SiteName, Timestamp};
use castrum_model::resource::Disk;
use castrum_model::wireguard::PeerList;
use serde::{Deserialize, Serialize};

use super::{
    AppliedConfig, AppliedConfigs, IrreversibleChanges, LastApply, MachineConfigs, NodeLifecycle,
    OsUpdateLog, PatchLog, RepairLog, ScalingLog,
};
use crate::diff::Fields;

/// The facts about a cluster that cannot be observed: members, operations in progress and the applied configuration.
///
/// The fields are private and change only through [`ClusterState::apply`], so a preview and a run make the same transitions.
#[serde_with::apply(_ => #[serde(skip_serializing_if = "is_default")])]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterState {
    installing: bool,
    masters: BTreeSet<NodeName>,
    members: MemberLists,
    restores: BTreeMap<ComponentName, PendingRestore>,
    rebuild: Option<PendingRebuild>,
    backup_epoch: Option<u64>,
    is_api_open: bool,
    wireguard: Option<PeerList>,
    abandoned_sites: BTreeSet<SiteName>,
    cordons: BTreeMap<NodeName, PinnedAvailability>,
    lifecycles: BTreeMap<NodeName, NodeLifecycle>,
    previous_disks: BTreeMap<NodeName, Vec<Disk>>,
    applied_components: AppliedConfigs,
    applied_machines: MachineConfigs,
    applied_infrastructure: BTreeMap<String, Fields>,
    backed_up_changes: IrreversibleChanges,
    last_apply: Option<Box<LastApply>>,
    repairs: Box<RepairLog>,
    scaling: Box<ScalingLog>,
    os_updates: Box<OsUpdateLog>,
    patches: Box<PatchLog>,
    tested_receivers: BTreeMap<String, Digest>,
}

/// The state file omits such a field, so a new field does not change the bytes of an existing state.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A restore in progress. Recording the snapshot gives every master the same one, even after an interruption.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PendingRestore {
    /// A unique ID, which each master reports once it has installed the snapshot.
    pub id: String,
    pub backup: String,
    pub snapshot: Blob,
}

/// The rebuild of a lost cluster, from its start until all data is back.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingRebuild {}

/// A transition of the [`ClusterState`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StateChange {
    /// Begins the first installation. Does nothing unless the state is empty.
    BeginInstallation,
    /// Records the masters that the blueprint declares.
    SetMasters(BTreeSet<NodeName>),
    /// Records the members of a component, unless another run has changed them since `members` was derived from them.
    SetMembers { component: ComponentName, members: MemberList },
    /// Prepares a new bootstrap after all masters were lost: clears all member lists.
    ClearMembers,
    /// Begins a restore, and drops the `lost` members, whose machines are gone. All remaining members count as initial members
    /// of the restored component.
    BeginRestore { component: ComponentName, restore: PendingRestore, lost: BTreeSet<NodeName> },
    /// Forgets the restore with this `id`, which has finished or was abandoned.
    EndRestore { component: ComponentName, id: String },
    /// Begins to rebuild the cluster from its backups. Machines of the lost cluster may remain in the `abandoned` sites.
    BeginRebuild { abandoned: BTreeSet<SiteName> },
    /// Records that all data of the rebuilt cluster is back.
    EndRebuild,
    /// Records the epoch of a restored cluster, unless the current one is higher.
    RaiseBackupEpoch(u64),
    /// Records the result of [`super::network::is_api_open`].
    SetApiOpen(bool),
    /// Records the WireGuard peers, unless another run has recorded a later list. A list without nodes ends a switch that had not
    /// taken effect.
    SetPeers(PeerList),
    /// Records that the operator wants a node cordoned or drained.
    Cordon { node: NodeName, cordon: PinnedAvailability },
    /// Forgets the operator's cordon or drain of a node.
    Uncordon(NodeName),
    /// Marks a node's machine for replacement. If the operator `requested` it, this also lifts a cordon, which was meant for the
    /// old machine.
    MarkForReplacement { node: NodeName, requested: bool },
    /// Records that a marked node is about to be cordoned or deleted. An unmarked node is not affected.
    BeginReplacement(NodeName),
    /// Keeps a node's machine after all. If the replacement has begun, a later run uncordons the node.
    CancelReplacement { node: NodeName, at: Timestamp },
    /// Returns a node to normal service, after its machine was replaced or it was uncordoned.
    ClearLifecycle(NodeName),
    /// Records that a run is about to decommission an undeclared machine.
    Decommission { node: NodeName, at: Timestamp },
    /// Records or clears the role that a node keeps until it has a new machine.
    SetPreviousRole { node: NodeName, role: Option<Role> },
    /// Records the data disks that nodes keep until they have new machines.
    SetPreviousDisks(BTreeMap<NodeName, Vec<Disk>>),
    /// Forgets the cordon and the decommissioning of a node that is neither declared nor has a machine.
    ForgetNode(NodeName),
    /// Records the configurations that are about to be rolled out. Earlier ones are kept until [`Self::EndRollout`],
    /// except for the `undeployed` components, which no node runs.
    BeginRollout { components: BTreeMap<ComponentName, AppliedConfig>, undeployed: BTreeSet<ComponentName> },
    /// Records the specification of the machines of each group.
    SetAppliedMachines(MachineConfigs),
    /// Records the values that later plans show as the old ones.
    SetAppliedInfrastructure(BTreeMap<String, Fields>),
    /// Records that a backup was taken before these irreversible changes.
    RecordBackup(IrreversibleChanges),
    /// Records that the cluster has converged: every node has this configuration and its declared role.
    EndRollout { components: BTreeMap<ComponentName, AppliedConfig>, machines: MachineConfigs },
    /// Records the start or the progress of a person's change.
    SetLastApply(LastApply),
    /// Records the timers and the budget of unattended repairs.
    SetRepairs(RepairLog),
    /// Records the nodes and the timers of the autoscaler.
    SetScaling(ScalingLog),
    /// Records the progress and the failures of unattended patch releases.
    SetPatches(Box<PatchLog>),
    /// Records the receivers of alerts that have accepted a test message.
    SetTestedReceivers(BTreeMap<String, Digest>),
    /// Forgets everything, after the cluster was destroyed.
    Reset,
}

impl ClusterState {
    /// Whether the first `apply` has begun, and the platform has neither converged nor been restored since.
    pub fn is_installing(&self) -> bool {
        self.installing
    }

    /// The masters of the last `apply`.
    pub fn masters(&self) -> &BTreeSet<NodeName> {
        &self.masters
    }

    /// The members of each component whose membership Castrum manages, and the change in progress.
    pub fn members(&self) -> &MemberLists {
        &self.members
    }

    /// The restores that have begun and are not yet installed on every master.
    pub fn restores(&self) -> &BTreeMap<ComponentName, PendingRestore> {
        &self.restores
    }

    pub fn rebuild(&self) -> Option<&PendingRebuild> {
        self.rebuild.as_ref()
    }

    pub(crate) fn is_api_open(&self) -> bool {
        self.is_api_open
    }

    /// The WireGuard peers. They are recorded so that a node which is off keeps its key.
    pub fn wireguard(&self) -> Option<&PeerList> {
        self.wireguard.as_ref()
    }

    /// Grows with each restore of a component. Masters with a lower epoch than the backup bucket's cannot change it.
    pub fn backup_epoch(&self) -> u64 {
        self.backup_epoch.unwrap_or_default()
    }

    /// The sites that a rebuild has stopped managing, although they may still have machines with this cluster's keys.
    pub fn abandoned_sites(&self) -> &BTreeSet<SiteName> {
        &self.abandoned_sites
    }

    /// The nodes that the operator has cordoned or drained.
    pub fn cordons(&self) -> &BTreeMap<NodeName, PinnedAvailability> {
        &self.cordons
    }

    /// The nodes that are being replaced, moved or decommissioned.
    pub fn lifecycles(&self) -> &BTreeMap<NodeName, NodeLifecycle> {
        &self.lifecycles
    }

    /// Every configuration of each component that a node may still run, the newest last.
    pub fn applied_components(&self) -> &AppliedConfigs {
        &self.applied_components
    }

    /// The specification that the machines of each group were created with.
    pub fn applied_machines(&self) -> &MachineConfigs {
        &self.applied_machines
    }

    /// The settings of sites, shared resources and groups when the cluster last converged. They are only for display.
    pub fn applied_infrastructure(&self) -> &BTreeMap<String, Fields> {
        &self.applied_infrastructure
    }

    /// The irreversible changes in progress for which a backup has been taken.
    pub fn backed_up_changes(&self) -> &IrreversibleChanges {
        &self.backed_up_changes
    }

    /// `None` until this version of Castrum has applied the cluster.
    pub fn last_apply(&self) -> Option<&LastApply> {
        self.last_apply.as_deref()
    }

    pub fn repairs(&self) -> &RepairLog {
        &self.repairs
    }

    pub fn scaling(&self) -> &ScalingLog {
        &self.scaling
    }

    pub fn os_updates(&self) -> &OsUpdateLog {
        &self.os_updates
    }

    pub fn patches(&self) -> &PatchLog {
        &self.patches
    }

    /// The digest of the settings with which each receiver of alerts has accepted a test message.
    pub fn tested_receivers(&self) -> &BTreeMap<String, Digest> {
        &self.tested_receivers
    }

    /// Whether the machine of `node` is marked for replacement.
    pub fn is_replaced(&self, node: &NodeName) -> bool {
        self.lifecycles.get(node).is_some_and(NodeLifecycle::is_replaced)
    }

    /// The nodes whose machines are marked for replacement.
    pub fn replaced_nodes(&self) -> BTreeSet<&NodeName> {
        self.lifecycles.keys().filter(|node| self.is_replaced(node)).collect()
    }

    /// The nodes that a run has started to decommission, and when.
    pub fn decommissioned_nodes(&self) -> impl Iterator<Item = (&NodeName, Timestamp)> {
        self.lifecycles.iter().filter_map(|(node, lifecycle)| Some((node, lifecycle.decommissioned_at()?)))
    }

    /// The nodes whose machines joined with another role than the declared one, and that role.
    pub fn previous_roles(&self) -> impl Iterator<Item = (&NodeName, Role)> {
        self.lifecycles.iter().filter_map(|(node, lifecycle)| Some((node, lifecycle.previous_role()?)))
    }

    /// The data disks of the machines that await their replacement, if the blueprint has changed them.
    pub fn previous_disks(&self) -> &BTreeMap<NodeName, Vec<Disk>> {
        &self.previous_disks
    }

    /// Makes one transition. A change whose precondition no longer holds, because another run was first,
    /// silently does nothing, so read the state afterwards if the result matters.
    pub fn apply(&mut self, change: StateChange) {
        if matches!(
            change,
            StateChange::EndRollout { .. }
                | StateChange::BeginRestore { .. }
                | StateChange::BeginRebuild { .. }
        ) {
            self.installing = false;
        }

        match change {
            StateChange::BeginInstallation => self.installing |= *self == Self::default(),
            StateChange::SetMasters(masters) => self.masters = masters,
            StateChange::SetMembers { component, members } => {
                pin_member_list(&mut self.members, &component, &members);
            }
            StateChange::ClearMembers => {
                for members in self.members.values_mut() {
                    // The serial keeps growing, so that an answer to an old request is never taken for a new one.
                    *members = MemberList { serial: members.serial + 1, ..MemberList::default() };
                }
            }
            StateChange::BeginRestore { component, restore, lost } => {
                if let Some(members) = self.members.get_mut(&component) {
                    *members = members.rebootstrapped();
                    if !lost.is_empty() {
                        *members = members.without_members(&lost);
                    }
                }
                self.restores.insert(component.clone(), restore);
            }
            StateChange::EndRestore { component, id } => {
                self.restores.retain(|name, restore| *name != component || restore.id != id);
            }
            StateChange::BeginRebuild { abandoned } => {
                self.rebuild.get_or_insert_default();
                self.abandoned_sites.extend(abandoned);
            }
            StateChange::SetApiOpen(is_open) => self.is_api_open = is_open,
            StateChange::SetPeers(list) => {
                if self.wireguard.as_ref().is_none_or(|recorded| recorded.serial < list.serial) {
                    self.wireguard = (list.is_active || !list.nodes.is_empty()).then_some(list);
                }
            }
            StateChange::EndRebuild => self.rebuild = None,
            StateChange::RaiseBackupEpoch(epoch) => {
                if epoch > self.backup_epoch() {
                    self.backup_epoch = Some(epoch);
                }
            }
            StateChange::Cordon { node, cordon } => {
                self.cordons.insert(node, cordon);
            }
            StateChange::Uncordon(node) => {
                self.cordons.remove(&node);
            }
            StateChange::MarkForReplacement { node, requested } => {
                if requested {
                    self.cordons.remove(&node);
                }
                let current = self.lifecycles.get(&node);
                let requested = requested || current.is_some_and(NodeLifecycle::is_requested);
                let previous_role = current.and_then(NodeLifecycle::previous_role);
                let decommissioned_at = current.and_then(NodeLifecycle::decommissioned_at);
                let next = match current {
                    Some(NodeLifecycle::Replacing { .. }) => {
                        NodeLifecycle::Replacing { requested, previous_role }
                    }
                    _ => NodeLifecycle::ReplacementPending { requested, previous_role, decommissioned_at },
                };
                self.lifecycles.insert(node, next);
            }
            StateChange::BeginReplacement(node) => {
                if let Some(&NodeLifecycle::ReplacementPending { requested, previous_role, .. }) =
                    self.lifecycles.get(&node)
                {
                    self.lifecycles.insert(node, NodeLifecycle::Replacing { requested, previous_role });
                }
            }
            StateChange::CancelReplacement { node, at } => {
                let since = match self.lifecycles.remove(&node) {
                    Some(NodeLifecycle::Replacing { .. }) => Some(at),
                    other => other.as_ref().and_then(NodeLifecycle::decommissioned_at),
                };
                self.set_decommissioned_at(node, since);
            }
            StateChange::ClearLifecycle(node) => {
                self.lifecycles.remove(&node);
                self.previous_disks.remove(&node);
            }
            StateChange::Decommission { node, at } => self.set_decommissioned_at(node, Some(at)),
            StateChange::SetPreviousRole { node, role } => self.set_previous_role(node, role),
            StateChange::SetPreviousDisks(disks) => self.previous_disks = disks,
            StateChange::ForgetNode(node) => {
                self.cordons.remove(&node);
                self.set_decommissioned_at(node, None);
            }
            StateChange::BeginRollout { components, undeployed } => {
                self.applied_components.retain(|name, _| !undeployed.contains(name));
                for (name, config) in components {
                    let applied = self.applied_components.entry(name).or_default();
                    applied.retain(|earlier| *earlier != config);
                    applied.push(config);
                }
            }
            StateChange::SetAppliedMachines(machines) => self.applied_machines = machines,
            StateChange::SetAppliedInfrastructure(values) => self.applied_infrastructure = values,
            StateChange::RecordBackup(changes) => self.backed_up_changes.extend(changes),
            StateChange::EndRollout { components, machines } => {
                self.applied_components =
                    components.into_iter().map(|(name, config)| (name, vec![config])).collect();
                self.applied_machines = machines;
                self.backed_up_changes.clear();
                self.previous_disks.clear();
                for node in self.lifecycles.keys().cloned().collect::<Vec<_>>() {
                    self.set_previous_role(node, None);
                }
            }
            StateChange::SetLastApply(last) => self.last_apply = Some(last.into()),
            StateChange::SetRepairs(log) => *self.repairs = log,
            StateChange::SetScaling(log) => *self.scaling = log,
            StateChange::SetPatches(log) => self.patches = log,
            StateChange::SetTestedReceivers(receivers) => self.tested_receivers = receivers,
            StateChange::Reset => *self = Self::default(),
        }
    }

    fn set_previous_role(&mut self, node: NodeName, role: Option<Role>) {
        let next = match self.lifecycles.remove(&node) {
            Some(current) => current.with(role, current.decommissioned_at()),
            None => NodeLifecycle::unmarked(role, None),
        };
        self.lifecycles.extend(next.map(|next| (node, next)));
    }

    fn set_decommissioned_at(&mut self, node: NodeName, at: Option<Timestamp>) {
        let next = match self.lifecycles.remove(&node) {
            Some(current) => current.with(current.previous_role(), at),
            None => NodeLifecycle::unmarked(None, at),
        };
        self.lifecycles.extend(next.map(|next| (node, next)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::ClusterRecord;

    fn node() -> NodeName {
        "agents-1".parse().unwrap()
    }

    /// Applies `changes` to an empty state, and returns the node's lifecycle after a round trip through the file format.
    fn lifecycle_after(changes: &[&StateChange]) -> Option<NodeLifecycle> {
        let mut record = ClusterRecord::new("0123456789ab".parse().unwrap(), "demo".parse().unwrap());
        for &change in changes {
            record.state.apply(change.clone());
        }
        assert_eq!(ClusterRecord::from_text(&record.to_text()).as_ref(), Ok(&record));
        record.state.lifecycles.get(&node()).copied()
    }

    #[test]
    fn a_cancelled_replacement_remembers_that_the_node_may_be_cordoned() {
        let mark = StateChange::MarkForReplacement { node: node(), requested: false };
        let begin = StateChange::BeginReplacement(node());
        let cancel = StateChange::CancelReplacement { node: node(), at: Timestamp(2) };
        let decommission = StateChange::Decommission { node: node(), at: Timestamp(1) };
        let since = |at| Some(NodeLifecycle::Decommissioning { since: Timestamp(at) });
        assert_eq!(lifecycle_after(&[&mark, &cancel]), None);
        assert_eq!(lifecycle_after(&[&mark, &begin, &cancel]), since(2));
        assert_eq!(lifecycle_after(&[&decommission, &mark, &cancel]), since(1));
        assert_eq!(lifecycle_after(&[&mark, &decommission, &cancel]), since(1));
    }

    #[test]
    fn marking_a_node_again_keeps_the_request_the_role_and_the_progress() {
        let mark = |requested| StateChange::MarkForReplacement { node: node(), requested };
        let role = StateChange::SetPreviousRole { node: node(), role: Some(Role::Agent) };
        let begin = StateChange::BeginReplacement(node());
        assert_eq!(
            lifecycle_after(&[&role, &mark(true), &begin, &mark(false)]),
            Some(NodeLifecycle::Replacing { requested: true, previous_role: Some(Role::Agent) })
        );
        let end = StateChange::ClearLifecycle(node());
        assert_eq!(
            lifecycle_after(&[&mark(true), &end, &begin]),
            None,
            "another run has replaced the machine"
        );
    }

    #[test]
    fn a_moving_node_keeps_its_role_until_the_rollout_ends() {
        let role = StateChange::SetPreviousRole { node: node(), role: Some(Role::Agent) };
        let decommission = StateChange::Decommission { node: node(), at: Timestamp(1) };
        let end = StateChange::EndRollout { components: BTreeMap::new(), machines: MachineConfigs::new() };
        assert_eq!(
            lifecycle_after(&[&role, &decommission]),
            Some(NodeLifecycle::Moving { previous_role: Role::Agent, decommissioned_at: Some(Timestamp(1)) })
        );
        assert_eq!(lifecycle_after(&[&role, &end]), None);
        assert_eq!(lifecycle_after(&[&role, &decommission, &end, &StateChange::ForgetNode(node())]), None);
    }
}
