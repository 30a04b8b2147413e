//! Compares the desired machines of each group with the applied ones, and marks machines for replacement where the provider
//! cannot change them in place.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::stack::ChangeClass;
use castrum_model::names::{Digest, GroupName, NodeName, ResourceKind, ResourcePath, Role, SiteName};
use castrum_model::resource::{Capabilities, Disk, INSTANCE_TYPE, MachineProperty, ResourceSpec, VolumeSpec};
use castrum_model::settings::plain_text;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Difference;
use crate::desired::{Desired, image_name};
use crate::diff::differing_keys;
use crate::observed::Observed;
use crate::record::{
    Attribute, ClusterRecord, ClusterState, MachineConfig, MachineConfigs, NodeLifecycle, StateChange,
    highest_ordinal, ordinal_offset,
};

/// The differences between the applied and the desired machines of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MachineChange {
    pub group: GroupName,
    /// The group's existing nodes that the change affects.
    pub nodes: BTreeSet<NodeName>,
    /// The most disruptive class among the differences.
    pub class: ChangeClass,
    /// The differences, most disruptive first.
    pub differences: Vec<Difference>,
}

/// The machine changes of all groups, and the nodes that may need to be replaced because of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MachineDiff {
    desired: MachineConfigs,
    changes: Vec<MachineChange>,
    /// The nodes with a difference that their provider cannot apply in place.
    differing: BTreeSet<NodeName>,
    /// The role that each machine was created with, if its declared role has changed.
    former_roles: BTreeMap<NodeName, Role>,
    /// The data disks that each machine was created with, if its declared mount points have changed.
    former_disks: BTreeMap<NodeName, Vec<Disk>>,
}

impl MachineDiff {
    /// Compares the applied machine configurations with the desired ones.
    pub fn new(
        record: &ClusterRecord,
        desired: MachineConfigs,
        capabilities: &BTreeMap<SiteName, Capabilities>,
    ) -> Self {
        let mut diff = Self { desired, ..Self::default() };
        for (group, to) in &diff.desired {
            let Some(from) = record.state.applied_machines().get(group) else { continue };

            let last = highest_ordinal(&record.pins.sites, group);
            // Listed hosts have their own ordinals.
            let offset = if from.is_for_existing_hosts() {
                0
            } else {
                ordinal_offset(&record.pins.sites, &from.site, group)
            };
            let numbered = |applied: &MachineConfig| MachineConfig {
                count: last.max(offset + applied.count),
                ..applied.clone()
            };
            let from = &numbered(from);
            let to = &numbered(to);

            let comparison = Comparison { group, offset, from, to, site: capabilities.get(&to.site) };
            let mut differences = comparison.differences();
            differences.sort_by_key(|difference| std::cmp::Reverse(difference.class));
            let Some(class) = differences.iter().map(|difference| difference.class).max() else { continue };

            let role = comparison.former_role();
            let name = |n| NodeName::of(group, n);
            if from.site == to.site {
                let all_differ = role.is_some() || !comparison.creation_differences().is_empty();
                let differs = |n: &u32| {
                    let forces_replacement = |p| comparison.needs_replacement(p) && comparison.differs(p, *n);
                    all_differ || MachineProperty::ALL.into_iter().any(forces_replacement)
                };
                diff.differing.extend(comparison.ordinals().filter(differs).map(name));
            }

            let mut nodes: BTreeSet<NodeName> = comparison.ordinals().map(name).collect();
            nodes.retain(|node| !record.state.scaling().omits(group, node));
            diff.former_roles.extend(nodes.iter().filter_map(|node| Some((node.clone(), role?))));
            if from.disks != to.disks {
                diff.former_disks.extend(nodes.iter().map(|node| (node.clone(), from.data_disks())));
            }
            diff.changes.push(MachineChange { group: group.clone(), nodes, class, differences });
        }
        diff
    }

    /// Marks the affected machines for replacement, except those that already match their desired spec, and
    /// records the desired configuration of each group as applied.
    pub fn record(&self, state: &mut ClusterState, desired: &Desired, observed: &Observed) {
        update_replacement_marks(state, desired, observed, &self.differing);
        self.record_old_machines(state, desired, observed);
        let mut machines = state.applied_machines().clone();
        for (group, to) in &self.desired {
            let known = machines.get(group);
            // A group without a record gets one only when its machines match the desired spec.
            let unknown = known.is_none() && !group_matches_desired_spec(group, desired, observed);
            if unknown || observed.is_unobserved(&to.site) {
                continue;
            }
            let count = to.count.max(known.map_or(0, |known| known.count));
            machines.insert(group.clone(), MachineConfig { count, ..to.clone() });
        }
        machines.retain(|group, _| self.desired.contains_key(group));
        state.apply(StateChange::SetAppliedMachines(machines));
    }

    /// Records the current role and data disks of each node that is about to be replaced or moved. The node keeps them until
    /// it has a new machine.
    fn record_old_machines(&self, state: &mut ClusterState, desired: &Desired, observed: &Observed) {
        let effective = desired.adjusted_to(observed);
        let moves = |name: &NodeName| {
            let machine = |cluster: &Desired| cluster.nodes.get(name).map(|node| node.machine.clone());
            machine(&effective) != machine(desired)
        };

        // Let an existing record win, because it belongs to a machine that still exists.
        let mut disks = self.former_disks.clone();
        disks.extend(state.previous_disks().clone());
        disks.retain(|node, _| state.is_replaced(node) || moves(node));
        state.apply(StateChange::SetPreviousDisks(disks));

        let mut roles = self.former_roles.clone();
        roles.extend(state.previous_roles().map(|(node, role)| (node.clone(), role)));
        for (node, role) in roles {
            let role = (state.is_replaced(&node) || moves(&node)).then_some(role);
            state.apply(StateChange::SetPreviousRole { node, role });
        }
    }

    /// The changes to show in the plan. Call it after [`Self::record`]. Nodes that already match their desired spec are left
    /// out.
    pub fn changes(&self, state: &ClusterState) -> Vec<MachineChange> {
        let reported = self.changes.iter().filter_map(|change| {
            if change.nodes.is_disjoint(&self.differing) {
                return Some(change.clone());
            }
            let nodes: BTreeSet<NodeName> =
                change.nodes.iter().filter(|node| state.is_replaced(node)).cloned().collect();
            (!nodes.is_empty()).then(|| MachineChange { nodes, ..change.clone() })
        });
        reported.collect()
    }
}

/// Marks each of `nodes` for replacement if its machine differs from the desired spec. If it matches, cancels
/// the replacement, unless the operator requested it. Skips nodes without a machine.
pub fn update_replacement_marks<'n>(
    state: &mut ClusterState,
    desired: &Desired,
    observed: &Observed,
    nodes: impl IntoIterator<Item = &'n NodeName>,
) {
    for name in nodes {
        let node = name.clone();
        match matches_desired_spec(name, desired, observed) {
            Some(false) => state.apply(StateChange::MarkForReplacement { node, requested: false }),
            Some(true) if !state.lifecycles().get(name).is_some_and(NodeLifecycle::is_requested) => {
                state.apply(StateChange::CancelReplacement { node, at: observed.taken_at });
            }
            _ => {}
        }
    }
}

/// Records that a run is about to decommission the nodes whose machines are no longer declared.
pub fn begin_decommissions(state: &mut ClusterState, desired: &Desired, observed: &Observed) {
    let undeclared = observed.machine_paths().filter(|path| !desired.resources.contains_key(*path));
    for node in undeclared.filter_map(|path| path.name.parse().ok()) {
        state.apply(StateChange::Decommission { node, at: observed.taken_at });
    }
}

/// Forgets the nodes that are neither declared nor have a machine. Does nothing unless every site was observed.
pub fn forget_deleted_nodes(state: &mut ClusterState, desired: &Desired, observed: &Observed) {
    if !observed.unobserved.is_empty() {
        return;
    }
    let exists = |node: &NodeName| desired.nodes.contains_key(node) || observed.machine_path(node).is_some();
    let recorded = state.cordons().keys().chain(state.lifecycles().keys());
    let deleted: Vec<NodeName> = recorded.filter(|node| !exists(node)).cloned().collect();
    for node in deleted {
        state.apply(StateChange::ForgetNode(node));
    }
}

/// Whether the node's machine was created with the desired spec. Returns `None` if it has no machine.
pub fn matches_desired_spec(name: &NodeName, desired: &Desired, observed: &Observed) -> Option<bool> {
    let machine = &desired.nodes.get(name)?.machine;
    let resource = observed.resources.get(machine)?;
    let desired_digest = desired.resources.get(machine).map(ResourceSpec::digest);
    Some(resource.spec.is_some() && resource.spec == desired_digest)
}

/// An existing data volume that is larger than the blueprint now declares.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShrunkVolume {
    pub path: ResourcePath,
    pub from_gib: u64,
    pub to_gib: u64,
}

/// The first volume that would have to shrink. Replacing its machine cannot do that: the volume is kept.
pub fn shrunk_volume(
    applied: &MachineConfigs,
    desired: &Desired,
    observed: &Observed,
) -> Option<ShrunkVolume> {
    desired.nodes.values().find_map(|node| {
        let machine = desired.machine_spec(node)?;
        let sizes = &applied.get(&node.group)?.disk_sizes_gib;
        machine.attached.volumes.iter().zip(sizes).find_map(|(name, &from_gib)| {
            let path =
                ResourcePath { kind: ResourceKind::Volume, name: name.clone(), ..node.machine.clone() };
            let ResourceSpec::Volume(volume) = desired.resources.get(&path)? else { return None };
            // The state file also records a size that the volume failed to grow to, so compare with the observed digest.
            let recorded = ResourceSpec::Volume(VolumeSpec { size_gib: from_gib, ..volume.clone() });
            let shrinks =
                volume.size_gib < from_gib && observed.resources.get(&path)?.spec == Some(recorded.digest());
            shrinks.then_some(ShrunkVolume { path, from_gib, to_gib: volume.size_gib })
        })
    })
}

/// Whether every existing machine of the group was created with the desired spec.
fn group_matches_desired_spec(group: &GroupName, desired: &Desired, observed: &Observed) -> bool {
    let mut nodes = desired.nodes.iter().filter(|(_, node)| node.group == *group);
    nodes.all(|(name, _)| matches_desired_spec(name, desired, observed) != Some(false))
}

struct Comparison<'a> {
    group: &'a GroupName,
    /// The number that precedes the first ordinal. The counts of `from` and `to` include it.
    offset: u32,
    from: &'a MachineConfig,
    to: &'a MachineConfig,
    site: Option<&'a Capabilities>,
}

impl Comparison<'_> {
    /// The ordinals of the nodes that exist both before and after the change.
    fn ordinals(&self) -> impl Iterator<Item = u32> + use<> {
        self.offset + 1..=self.from.count.min(self.to.count)
    }

    /// Whether `property` changes for the node with this ordinal.
    fn differs(&self, property: MachineProperty, ordinal: u32) -> bool {
        let Self { from, to, .. } = *self;
        match property {
            MachineProperty::Cpus => from.cpus != to.cpus,
            MachineProperty::Memory => from.memory_mib != to.memory_mib,
            MachineProperty::Disk => from.disk_gib != to.disk_gib,
            MachineProperty::Disks => from.disks != to.disks,
            MachineProperty::Zone => from.zone(ordinal) != to.zone(ordinal),
        }
    }

    /// Whether an `instanceType` decides `property`, so that its value in the blueprint has no effect.
    fn is_overridden(&self, property: MachineProperty) -> bool {
        matches!(property, MachineProperty::Cpus | MachineProperty::Memory)
            && (self.to.settings.contains_key(INSTANCE_TYPE)
                || self.to.group_settings.contains_key(INSTANCE_TYPE))
    }

    /// Whether a change of `property` replaces the machines.
    fn needs_replacement(&self, property: MachineProperty) -> bool {
        let Some(site) = self.site else { return false };
        // Where a site has block volumes, the root disk is one. A volume can grow but not shrink.
        let shrinks_volume = property == MachineProperty::Disk
            && site.kinds.contains(&ResourceKind::Volume)
            && self.to.disk_gib < self.from.disk_gib;
        shrinks_volume || (site.immutable.contains(&property) && !self.is_overridden(property))
    }

    /// The previous role, if the group changes between private and public agent. Else `None`.
    fn former_role(&self) -> Option<Role> {
        let from = self.from.role?;
        let to = self.to.role?;
        (from != to && ![from, to].contains(&Role::Master)).then_some(from)
    }

    /// The differences in the image and the settings, which a provider reads only when it creates a machine.
    fn creation_differences(&self) -> Vec<Difference> {
        let Self { from, to, .. } = *self;
        let mut all = setting_differences("", &from.settings, &to.settings, String::clone);
        all.extend(setting_differences("settings.", &from.group_settings, &to.group_settings, plain_text));
        let reason = || format!("a machine keeps the image that it was created from: {REPLACED}");
        if from.os != to.os {
            all.push(difference("os", ChangeClass::Recreate, reason()).with_values(&from.os, &to.os));
        }
        if from.image != to.image {
            let name = |image: Option<&Digest>| image.map_or_else(|| "default".to_owned(), image_name);
            let from = name(from.image.as_ref());
            let to = name(to.image.as_ref());
            all.push(difference("image", ChangeClass::Recreate, reason()).with_values(from, to));
        }
        all
    }

    fn differences(&self) -> Vec<Difference> {
        let Self { from, to, .. } = *self;
        let mut all = Vec::new();

        if let Some((former, role)) = self.former_role().zip(to.role) {
            let reason = format!("a machine cannot change its role after joining: {REPLACED}");
            all.push(
                difference("role", ChangeClass::Recreate, reason).with_values(former.as_str(), role.as_str()),
            );
        }

        if from.site != to.site {
            let reason = format!(
                "group {} moves to another site: new nodes join there before the old ones leave",
                self.group
            );
            let from = from.site.as_str();
            let to = to.site.as_str();
            all.push(difference("site", ChangeClass::Recreate, reason).with_values(from, to));
            return all;
        }

        all.extend(self.creation_differences());

        let values = |property| match property {
            MachineProperty::Cpus => (from.cpus.to_string(), to.cpus.to_string()),
            MachineProperty::Memory => (format!("{} MiB", from.memory_mib), format!("{} MiB", to.memory_mib)),
            MachineProperty::Disk => (format!("{} GiB", from.disk_gib), format!("{} GiB", to.disk_gib)),
            MachineProperty::Disks => (join_or_none(&from.disks), join_or_none(&to.disks)),
            MachineProperty::Zone => (join_or_none(&from.zones), join_or_none(&to.zones)),
        };
        let differing =
            MachineProperty::ALL.into_iter().filter(|p| self.ordinals().any(|n| self.differs(*p, n)));
        let reported = differing.map(|property| {
            let (class, reason) = if self.needs_replacement(property) {
                let reason = format!("the provider cannot change this on an existing machine: {REPLACED}");
                (ChangeClass::Recreate, reason)
            } else if self.is_overridden(property) {
                (ChangeClass::Live, format!("this has no effect, because `{INSTANCE_TYPE}` is set"))
            } else {
                (ChangeClass::Live, "the provider changes this in place".to_owned())
            };
            let (from, to) = values(property);
            difference(property.as_str(), class, reason).with_values(from, to)
        });
        all.extend(reported);
        all
    }
}

/// The end of the reason for every difference that replaces machines.
const REPLACED: &str =
    "the machines are replaced a few at a time, and data stored only on their disks is lost";

fn difference(property: &str, class: ChangeClass, reason: String) -> Difference {
    Difference::new(Attribute::Machine(property.to_owned()), class, reason)
}

/// One difference for each setting that was added, changed or removed. Its attribute is the setting's name after `prefix`.
fn setting_differences<T: PartialEq>(
    prefix: &str,
    from: &BTreeMap<String, T>,
    to: &BTreeMap<String, T>,
    text: impl Fn(&T) -> String,
) -> Vec<Difference> {
    let changed = differing_keys(from, to).map(|name| {
        let [from, to] =
            [from, to].map(|settings| settings.get(name).map_or_else(|| "default".to_owned(), &text));
        let reason = format!("this setting only applies when a machine is created: {REPLACED}");
        difference(&format!("{prefix}{name}"), ChangeClass::Recreate, reason).with_values(from, to)
    });
    changed.collect()
}

fn join_or_none(names: &[String]) -> String {
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::LockedSite;
    use castrum_model::resource::{ListedHost, MachineSettings};

    fn group(text: &str) -> GroupName {
        text.parse().expect("a name")
    }

    fn agents() -> MachineConfig {
        let site = "here".parse().expect("a name");
        let disks = vec!["/data".to_owned()];
        let zones = vec!["a".to_owned(), "b".to_owned()];
        let role = Some(Role::Agent);
        MachineConfig {
            site,
            role,
            count: 3,
            cpus: 2,
            memory_mib: 4096,
            disk_gib: 20,
            disks,
            disk_sizes_gib: vec![10],
            zones,
            settings: MachineSettings::new(),
            group_settings: BTreeMap::new(),
            os: "debian-13".to_owned(),
            architecture: castrum_model::os::Architecture::Amd64,
            image: None,
        }
    }

    /// The reported differences and the nodes to replace, on a provider that cannot change `immutable` in place.
    fn changed(
        immutable: &[MachineProperty],
        change: impl FnOnce(&mut MachineConfig),
    ) -> (Vec<String>, Vec<String>) {
        let name = "demo".parse().expect("a name");
        let mut record = ClusterRecord::new("0123456789ab".parse().expect("an id"), name);
        let capabilities =
            Capabilities { immutable: immutable.iter().copied().collect(), ..Capabilities::default() };
        let capabilities = BTreeMap::from([("here".parse().expect("a name"), capabilities)]);
        let first: MachineConfigs = [(group("agents"), agents())].into();
        assert_eq!(
            MachineDiff::new(&record, first.clone(), &capabilities).changes,
            [],
            "no machines are recorded yet"
        );
        record.state.apply(StateChange::SetAppliedMachines(first));
        let mut desired = agents();
        change(&mut desired);
        let diff = MachineDiff::new(&record, [(group("agents"), desired)].into(), &capabilities);
        let reported = diff.changes.iter().flat_map(|change| &change.differences);
        let reported = reported.map(|d| format!("{} {:?} {:?}", d.attribute, d.from, d.class)).collect();
        (reported, diff.differing.iter().map(ToString::to_string).collect())
    }

    type Change = fn(&mut MachineConfig);

    const ALL: [&str; 3] = ["agents-1", "agents-2", "agents-3"];

    #[test]
    fn only_immutable_properties_replace_machines() {
        let cpus = |immutable: &[MachineProperty]| changed(immutable, |machines| machines.cpus = 4);
        let (reported, replaced) = cpus(&[MachineProperty::Cpus, MachineProperty::Memory]);
        assert_eq!(reported, ["cpus of its machines Some(\"2\") Recreate"]);
        assert_eq!(replaced, ALL);
        let (reported, replaced) = cpus(&[MachineProperty::Memory]);
        assert_eq!(
            (reported.as_slice(), replaced.len()),
            (&["cpus of its machines Some(\"2\") Live".to_owned()][..], 0)
        );
        let cases: [(MachineProperty, Change); 3] = [
            (MachineProperty::Memory, |machines| machines.memory_mib = 1),
            (MachineProperty::Disk, |machines| machines.disk_gib = 1),
            (MachineProperty::Disks, |machines| machines.disks.clear()),
        ];
        for (property, change) in cases {
            assert_eq!(changed(&[property], change).1, ALL, "{property:?}");
            assert!(changed(&[], change).1.is_empty(), "{property:?}");
        }
        assert_eq!(changed(&MachineProperty::ALL, |_| {}), (Vec::new(), Vec::new()));
    }

    #[test]
    fn instance_type_of_a_group_overrides_its_size_and_the_type_of_the_site() {
        let configs = |site_type: &str, cpus: u32| {
            let text = format!(
                "apiVersion: castrum/v1\nname: demo\nsites: {{ here: {{ provider: sim }} }}\n\
                 groups: {{ m: {{ role: master, size: {{ cpus: {cpus} }}, settings: {{ instanceType: own }} }} }}\n"
            );
            let document = castrum_config::document::read("test.yaml", text.as_bytes());
            let blueprint = castrum_config::check::check(&document).expect("a blueprint").blueprint;
            let provider = Capabilities {
                immutable: [MachineProperty::Cpus].into(),
                machine_settings: [(Role::Master, [(INSTANCE_TYPE.to_owned(), site_type.to_owned())].into())]
                    .into(),
                ..Capabilities::default()
            };
            let capabilities = BTreeMap::from([("here".parse().expect("a name"), provider)]);
            (crate::record::machine_configs(&blueprint, &capabilities), capabilities)
        };
        let mut record =
            ClusterRecord::new("0123456789ab".parse().expect("an id"), "demo".parse().expect("a name"));
        record.state.apply(StateChange::SetAppliedMachines(configs("small", 2).0));
        let (desired, capabilities) = configs("large", 8);
        let diff = MachineDiff::new(&record, desired, &capabilities);
        assert_eq!((diff.changes[0].class, diff.differing.len()), (ChangeClass::Live, 0));
    }

    #[test]
    fn new_nodes_and_nodes_that_keep_their_zone_are_not_replaced() {
        let immutable = [MachineProperty::Zone, MachineProperty::Cpus];
        let (_, replaced) =
            changed(&immutable, |machines| machines.zones = vec!["a".to_owned(), "c".to_owned()]);
        assert_eq!(replaced, ["agents-2"]);
        let (_, replaced) = changed(&immutable, |machines| (machines.cpus, machines.count) = (4, 5));
        assert_eq!(replaced, ALL);
        let (_, replaced) = changed(&immutable, |machines| (machines.cpus, machines.count) = (4, 1));
        assert_eq!(replaced, ["agents-1"]);
        assert_eq!(changed(&immutable, |machines| machines.count = 9), (Vec::new(), Vec::new()));
    }

    #[test]
    fn existing_hosts_are_compared_by_their_pinned_ordinals() {
        let mut record =
            ClusterRecord::new("0123456789ab".parse().expect("an id"), "demo".parse().expect("a name"));
        let machine: ListedHost = serde_json::from_value(serde_json::json!({ "address": "x" })).expect("one");
        let hosts = ["agents-2", "agents-4"].map(|node| (node.parse().expect("a name"), machine.clone()));
        let site = LockedSite { provider: "ssh".to_owned(), hosts: hosts.into(), ..LockedSite::default() };
        record.pins.sites = [("here".parse().expect("a name"), site)].into();
        let two = || MachineConfig { count: 2, ..agents().for_existing_hosts() };
        record.state.apply(StateChange::SetAppliedMachines([(group("agents"), two())].into()));
        let public = MachineConfig { role: Some(Role::PublicAgent), ..two() };
        let diff = MachineDiff::new(&record, [(group("agents"), public)].into(), &BTreeMap::new());
        assert!(diff.differing.contains("agents-4"), "{:?}", diff.differing);
    }

    #[test]
    fn changing_an_agent_role_replaces_machines_on_every_provider() {
        let to = |from: Option<Role>, role| {
            let mut record =
                ClusterRecord::new("0123456789ab".parse().expect("an id"), "demo".parse().expect("a name"));
            record.state.apply(StateChange::SetAppliedMachines(
                [(group("agents"), MachineConfig { role: from, ..agents() })].into(),
            ));
            let desired = MachineConfig { role: Some(role), ..agents() };
            let diff = MachineDiff::new(&record, [(group("agents"), desired)].into(), &BTreeMap::new());
            let reported = diff.changes.iter().flat_map(|change| &change.differences);
            (reported.map(|d| (d.attribute.to_string(), d.class)).collect::<Vec<_>>(), diff.differing.len())
        };
        let replaced = (vec![("role of its machines".to_owned(), ChangeClass::Recreate)], 3);
        assert_eq!(to(Some(Role::Agent), Role::PublicAgent), replaced);
        assert_eq!(to(Some(Role::PublicAgent), Role::Agent), replaced);
        for (from, role) in
            [(None, Role::PublicAgent), (Some(Role::Agent), Role::Master), (Some(Role::Master), Role::Agent)]
        {
            assert_eq!(to(from, role), (Vec::new(), 0), "{from:?} {role:?}");
        }
    }

    #[test]
    fn site_change_is_reported_but_marks_no_node_for_replacement() {
        let (reported, replaced) = changed(&[], |machines| machines.site = "there".parse().expect("a name"));
        assert_eq!(reported, ["site of its machines Some(\"here\") Recreate"]);
        assert!(replaced.is_empty());
    }
}
