//! Compares the desired machines of each group with the applied ones, and marks machines for replacement where the provider
//! cannot change them in place.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::stack::{Class, Undo};
use castrum_model::names::{GroupName, NodeName, ResourceKind, ResourcePath, Role, SiteName};
use castrum_model::resource::{Abilities, INSTANCE_TYPE, Property, ResourceSpec, VolumeSpec};
use serde::{Deserialize, Serialize};

use super::Difference;
use crate::desired::Desired;
use crate::lock::{
    Attribute, ClusterState, Lock, MachineMakeup, Machines, NodeLifecycle, StateChange, last_number,
};
use crate::observed::Observed;

/// What is otherwise of the machines of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineChange {
    /// The group.
    pub group: GroupName,
    /// Those of its nodes that there were.
    pub nodes: BTreeSet<NodeName>,
    /// The worst of the differences.
    pub class: Class,
    /// What is otherwise; the worst first.
    pub differences: Vec<Difference>,
}

/// What is otherwise of machines by now, and who may have to be replaced for it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Remade {
    wanted: Machines,
    changes: Vec<MachineChange>,
    /// The nodes of which something differs that their place cannot change.
    differing: BTreeSet<NodeName>,
    /// The role that machines were made with, where it is another one by now.
    former_roles: BTreeMap<NodeName, Role>,
}

impl Remade {
    /// Compares what machines were made as with what they shall be.
    pub fn of(lock: &Lock, wanted: Machines, abilities: &BTreeMap<SiteName, Abilities>) -> Self {
        let mut remade = Self { wanted, ..Self::default() };
        for (group, to) in &remade.wanted {
            let Some(from) = lock.state.applied_machines().get(group) else { continue };
            let last = last_number(&lock.pins.sites, group);
            let numbered =
                |made: &MachineMakeup| MachineMakeup { count: made.count.max(last), ..made.clone() };
            let (from, to) = (&numbered(from), &numbered(to));
            let comparison = Comparison { group, from, to };
            let site = abilities.get(&to.site);
            let is_fixed = |property| site.is_some_and(|site| comparison.needs_replacement(property, site));
            let mut differences = comparison.differences(&is_fixed);
            differences.sort_by_key(|difference| std::cmp::Reverse(difference.class));
            let Some(class) = differences.iter().map(|difference| difference.class).max() else { continue };
            let (role, name) = (comparison.former_role(), |n| NodeName::of(group, n));
            if from.site == to.site {
                let fixed = || Property::ALL.into_iter().filter(|property| is_fixed(*property));
                let all_differ = role.is_some() || from.settings != to.settings;
                let differs = |n: &u32| all_differ || fixed().any(|p| comparison.differs(p, *n));
                remade.differing.extend(comparison.ordinals().filter(differs).map(name));
            }
            let nodes: BTreeSet<NodeName> = comparison.ordinals().map(name).collect();
            remade.former_roles.extend(nodes.iter().filter_map(|node| Some((node.clone(), role?))));
            remade.changes.push(MachineChange { group: group.clone(), nodes, class, differences });
        }
        remade
    }

    /// Takes it in, by what is seen: a machine that is as wanted stays, whatever was written down of its group.
    pub fn take_in(&self, state: &mut ClusterState, desired: &Desired, observed: &Observed) {
        replace_others(state, desired, observed, &self.differing);
        self.keep_roles(state, desired, observed);
        let mut machines = state.applied_machines().clone();
        for (group, to) in &self.wanted {
            let known = machines.get(group);
            let hidden = observed.blind.iter().any(|blind| blind.site == to.site);
            // What machines were made as that nobody knows is found out when they are as wanted.
            let unknown = known.is_none() && !are_as_wanted(group, desired, observed);
            if hidden || unknown {
                continue;
            }
            let count = to.count.max(known.map_or(0, |known| known.count));
            machines.insert(group.clone(), MachineMakeup { count, ..to.clone() });
        }
        machines.retain(|group, _| self.wanted.contains_key(group));
        state.apply(StateChange::SetAppliedMachines(machines));
    }

    /// Writes down of whoever is to get another machine for another role, or elsewhere, which role it has until then.
    fn keep_roles(&self, state: &mut ClusterState, desired: &Desired, observed: &Observed) {
        let seen = desired.as_seen(observed);
        let moves = |name: &NodeName| {
            let machine = |of: &Desired| of.nodes.get(name).map(|node| node.machine.clone());
            machine(&seen) != machine(desired)
        };
        // A role that is already recorded belongs to a machine that still exists, so it takes precedence.
        let mut roles = self.former_roles.clone();
        roles.extend(state.previous_roles().map(|(node, role)| (node.clone(), role)));
        for (node, role) in roles {
            let role = (state.is_replaced(&node) || moves(&node)).then_some(role);
            state.apply(StateChange::SetPreviousRole { node, role });
        }
    }

    /// What is told of it once it was taken in: who is as wanted already is not replaced.
    pub fn changes(&self, state: &ClusterState) -> Vec<MachineChange> {
        let told = self.changes.iter().filter_map(|change| {
            if change.nodes.is_disjoint(&self.differing) {
                return Some(change.clone());
            }
            let nodes: BTreeSet<NodeName> =
                change.nodes.iter().filter(|node| state.is_replaced(node)).cloned().collect();
            (!nodes.is_empty()).then(|| MachineChange { nodes, ..change.clone() })
        });
        told.collect()
    }
}

/// Writes down of each of `nodes` whose machine is there whether that is to be replaced: if it was made otherwise than it shall
/// be, or somebody named it.
pub fn replace_others<'n>(
    state: &mut ClusterState,
    desired: &Desired,
    observed: &Observed,
    nodes: impl IntoIterator<Item = &'n NodeName>,
) {
    for name in nodes {
        let node = name.clone();
        match is_as_wanted(name, desired, observed) {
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
    let undeclared = machine_paths(observed).filter(|path| !desired.resources.contains_key(*path));
    for node in undeclared.filter_map(|path| path.name.parse().ok()) {
        state.apply(StateChange::Decommission { node, at: observed.taken_at });
    }
}

/// Forgets the nodes that are neither declared nor have a machine. Does nothing unless every site was observed.
pub fn forget_deleted_nodes(state: &mut ClusterState, desired: &Desired, observed: &Observed) {
    if !observed.blind.is_empty() {
        return;
    }
    let exists = |node: &NodeName| {
        desired.nodes.contains_key(node) || machine_paths(observed).any(|path| path.name == node.as_str())
    };
    let recorded = state.cordons().keys().chain(state.lifecycles().keys());
    let deleted: Vec<NodeName> = recorded.filter(|node| !exists(node)).cloned().collect();
    for node in deleted {
        state.apply(StateChange::ForgetNode(node));
    }
}

fn machine_paths(observed: &Observed) -> impl Iterator<Item = &ResourcePath> {
    observed.resources.keys().filter(|path| path.kind == ResourceKind::Machine)
}

/// Whether a machine that is there was made as it shall be; `None`: it is not there.
pub fn is_as_wanted(name: &NodeName, desired: &Desired, observed: &Observed) -> Option<bool> {
    let machine = &desired.nodes.get(name)?.machine;
    let seen = observed.resources.get(machine)?;
    let wanted = desired.resources.get(machine).map(ResourceSpec::digest);
    Some(seen.spec.is_some() && seen.spec == wanted)
}

/// An existing data volume that is larger than the blueprint now declares.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShrunkVolume {
    /// The volume.
    pub path: ResourcePath,
    /// Its current size.
    pub from_gib: u64,
    /// Its declared size.
    pub to_gib: u64,
}

/// The first volume that would have to shrink. No plan can do that: a volume outlives a replacement of its machine.
pub fn shrunk_volume(applied: &Machines, desired: &Desired, observed: &Observed) -> Option<ShrunkVolume> {
    desired.nodes.values().find_map(|node| {
        let ResourceSpec::Machine(machine) = desired.resources.get(&node.machine)? else { return None };
        let sizes = &applied.get(&node.group)?.disk_sizes_gib;
        machine.attached.volumes.iter().zip(sizes).find_map(|(name, &from_gib)| {
            let path = ResourcePath {
                site: node.machine.site.clone(),
                kind: ResourceKind::Volume,
                name: name.clone(),
            };
            let ResourceSpec::Volume(wanted) = desired.resources.get(&path)? else { return None };
            // The lock file also records a size that the volume failed to grow to, so compare with the observed digest.
            let recorded = ResourceSpec::Volume(VolumeSpec { size_gib: from_gib, ..wanted.clone() });
            let shrinks =
                wanted.size_gib < from_gib && observed.resources.get(&path)?.spec == Some(recorded.digest());
            shrinks.then_some(ShrunkVolume { path, from_gib, to_gib: wanted.size_gib })
        })
    })
}

/// Whether every machine of a group that is there was made as it shall be.
fn are_as_wanted(group: &GroupName, desired: &Desired, observed: &Observed) -> bool {
    let mut nodes = desired.nodes.iter().filter(|(_, node)| node.group == *group);
    nodes.all(|(name, _)| is_as_wanted(name, desired, observed) != Some(false))
}

struct Comparison<'a> {
    group: &'a GroupName,
    from: &'a MachineMakeup,
    to: &'a MachineMakeup,
}

impl Comparison<'_> {
    /// The numbers of the nodes that there were and shall be.
    fn ordinals(&self) -> impl Iterator<Item = u32> + use<> {
        1..=self.from.count.min(self.to.count)
    }

    /// Whether a node of that number is otherwise.
    fn differs(&self, property: Property, ordinal: u32) -> bool {
        let (from, to) = (self.from, self.to);
        match property {
            Property::Cpus => from.cpus != to.cpus,
            Property::Memory => from.memory_mib != to.memory_mib,
            Property::Disk => from.disk_gib != to.disk_gib,
            Property::Disks => from.disks != to.disks,
            Property::Zone => from.zone(ordinal) != to.zone(ordinal),
        }
    }

    /// Whether the site's `instanceType` decides `property`, so that its value in the blueprint has no effect.
    fn is_overridden(&self, property: Property) -> bool {
        matches!(property, Property::Cpus | Property::Memory) && self.to.settings.contains_key(INSTANCE_TYPE)
    }

    /// Whether a change of `property` replaces the machines in `site`.
    fn needs_replacement(&self, property: Property, site: &Abilities) -> bool {
        // Where a site has block volumes, the root disk is one. A volume can grow but not shrink.
        let shrinks_volume = property == Property::Disk
            && site.kinds.contains(&ResourceKind::Volume)
            && self.to.disk_gib < self.from.disk_gib;
        shrinks_volume || (site.fixed.contains(&property) && !self.is_overridden(property))
    }

    /// The role that the machines were made with, if they are replaced for another one. Masters are not: they stay what they are.
    fn former_role(&self) -> Option<Role> {
        let (from, to) = (self.from.role?, self.to.role?);
        (from != to && ![from, to].contains(&Role::Master)).then_some(from)
    }

    fn differences(&self, is_fixed: &dyn Fn(Property) -> bool) -> Vec<Difference> {
        let (from, to) = (self.from, self.to);
        let mut all = Vec::new();
        if let Some((former, role)) = self.former_role().zip(to.role) {
            let reason = format!("a machine keeps the role that it has joined with: {REPLACED}");
            all.push(difference("role", former.to_string(), role.to_string(), Class::Recreate, reason));
        }
        if from.site != to.site {
            let reason = format!("the machines of {} are in another place: {REPLACED}", self.group);
            all.push(difference("site", from.site.to_string(), to.site.to_string(), Class::Recreate, reason));
            return all;
        }
        let names: BTreeSet<&String> = from.settings.keys().chain(to.settings.keys()).collect();
        for name in names.into_iter().filter(|name| from.settings.get(*name) != to.settings.get(*name)) {
            let value =
                |of: &MachineMakeup| of.settings.get(name).map_or("default", String::as_str).to_owned();
            let reason = format!("this setting only applies when a machine is created: {REPLACED}");
            all.push(difference(name, value(from), value(to), Class::Recreate, reason));
        }
        let ends = |property| match property {
            Property::Cpus => (from.cpus.to_string(), to.cpus.to_string()),
            Property::Memory => (format!("{} MiB", from.memory_mib), format!("{} MiB", to.memory_mib)),
            Property::Disk => (format!("{} GiB", from.disk_gib), format!("{} GiB", to.disk_gib)),
            Property::Disks => (listed(&from.disks), listed(&to.disks)),
            Property::Zone => (listed(&from.zones), listed(&to.zones)),
        };
        let differing = Property::ALL.into_iter().filter(|p| self.ordinals().any(|n| self.differs(*p, n)));
        let told = differing.map(|property| {
            let (class, reason) = if is_fixed(property) {
                (
                    Class::Recreate,
                    format!("the place cannot change that of a machine that exists: {REPLACED}"),
                )
            } else if self.is_overridden(property) {
                (Class::Live, format!("this has no effect, because the site sets `{INSTANCE_TYPE}`"))
            } else {
                (Class::Live, "the place changes it on the machine".to_owned())
            };
            let (from, to) = ends(property);
            difference(property.as_str(), from, to, class, reason)
        });
        all.extend(told);
        all
    }
}

/// What becomes of such machines.
const REPLACED: &str = "it is replaced, a few at a time, and what only its disks hold goes with it";

fn difference(what: &str, from: String, to: String, class: Class, reason: String) -> Difference {
    let attribute = Attribute::Machine(what.to_owned());
    Difference {
        attribute,
        from: Some(from),
        to: Some(to),
        class,
        undo: Undo::Reversible,
        reason,
        remedy: None,
    }
}

fn listed(names: &[String]) -> String {
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lock::LockedSite;
    use castrum_model::resource::{ExistingMachine, MachineSettings};

    fn group(text: &str) -> GroupName {
        text.parse().expect("a name")
    }

    fn agents() -> MachineMakeup {
        let site = "here".parse().expect("a name");
        let (disks, zones) = (vec!["/data".to_owned()], vec!["a".to_owned(), "b".to_owned()]);
        let role = Some(Role::Agent);
        MachineMakeup {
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
        }
    }

    /// What is told, and of whom something differs that cannot be changed, where `fixed` cannot.
    fn changed(fixed: &[Property], change: impl FnOnce(&mut MachineMakeup)) -> (Vec<String>, Vec<String>) {
        let name = "demo".parse().expect("a name");
        let mut lock = Lock::new("0123456789ab".parse().expect("an id"), name);
        let abilities = Abilities { fixed: fixed.iter().copied().collect(), ..Abilities::default() };
        let abilities = BTreeMap::from([("here".parse().expect("a name"), abilities)]);
        let first: Machines = [(group("agents"), agents())].into();
        assert_eq!(Remade::of(&lock, first.clone(), &abilities).changes, [], "nothing is known");
        lock.state.apply(StateChange::SetAppliedMachines(first));
        let mut wanted = agents();
        change(&mut wanted);
        let remade = Remade::of(&lock, [(group("agents"), wanted)].into(), &abilities);
        let told = remade.changes.iter().flat_map(|change| &change.differences);
        let told = told.map(|d| format!("{} {:?} {:?}", d.attribute, d.from, d.class)).collect();
        (told, remade.differing.iter().map(ToString::to_string).collect())
    }

    type Change = fn(&mut MachineMakeup);

    const ALL: [&str; 3] = ["agents-1", "agents-2", "agents-3"];

    #[test]
    fn what_a_place_cannot_change_replaces_the_machines_and_nothing_else_does() {
        let cpus = |fixed: &[Property]| changed(fixed, |machines| machines.cpus = 4);
        let (told, replaced) = cpus(&[Property::Cpus, Property::Memory]);
        assert_eq!(told, ["cpus of its machines Some(\"2\") Recreate"]);
        assert_eq!(replaced, ALL);
        let (told, replaced) = cpus(&[Property::Memory]);
        assert_eq!(
            (told.as_slice(), replaced.len()),
            (&["cpus of its machines Some(\"2\") Live".to_owned()][..], 0)
        );
        let cases: [(Property, Change); 3] = [
            (Property::Memory, |machines| machines.memory_mib = 1),
            (Property::Disk, |machines| machines.disk_gib = 1),
            (Property::Disks, |machines| machines.disks.clear()),
        ];
        for (property, change) in cases {
            assert_eq!(changed(&[property], change).1, ALL, "{property:?}");
            assert!(changed(&[], change).1.is_empty(), "{property:?}");
        }
        assert_eq!(changed(&Property::ALL, |_| {}), (Vec::new(), Vec::new()));
    }

    #[test]
    fn who_stays_in_its_zone_and_who_was_not_there_is_not_replaced() {
        let fixed = [Property::Zone, Property::Cpus];
        let (_, replaced) = changed(&fixed, |machines| machines.zones = vec!["a".to_owned(), "c".to_owned()]);
        assert_eq!(replaced, ["agents-2"]);
        let (_, replaced) = changed(&fixed, |machines| (machines.cpus, machines.count) = (4, 5));
        assert_eq!(replaced, ALL);
        let (_, replaced) = changed(&fixed, |machines| (machines.cpus, machines.count) = (4, 1));
        assert_eq!(replaced, ["agents-1"]);
        assert_eq!(changed(&fixed, |machines| machines.count = 9), (Vec::new(), Vec::new()));
    }

    #[test]
    fn machines_that_were_lent_are_found_by_the_numbers_that_they_keep() {
        let mut lock = Lock::new("0123456789ab".parse().expect("an id"), "demo".parse().expect("a name"));
        let machine: ExistingMachine =
            serde_json::from_value(serde_json::json!({ "address": "x" })).expect("one");
        let lent = ["agents-2", "agents-4"].map(|node| (node.parse().expect("a name"), machine.clone()));
        let site = LockedSite {
            provider: "ssh".to_owned(),
            identity: None,
            settings: BTreeMap::new(),
            hosts: lent.into(),
        };
        lock.pins.sites = [("here".parse().expect("a name"), site)].into();
        let two = || MachineMakeup { count: 2, ..agents().lent() };
        lock.state.apply(StateChange::SetAppliedMachines([(group("agents"), two())].into()));
        let public = MachineMakeup { role: Some(Role::PublicAgent), ..two() };
        let remade = Remade::of(&lock, [(group("agents"), public)].into(), &BTreeMap::new());
        assert!(remade.differing.contains("agents-4"), "{:?}", remade.differing);
    }

    #[test]
    fn another_role_replaces_the_machines_of_agents_in_every_place_where_it_is_known() {
        let to = |from: Option<Role>, role| {
            let mut lock = Lock::new("0123456789ab".parse().expect("an id"), "demo".parse().expect("a name"));
            lock.state.apply(StateChange::SetAppliedMachines(
                [(group("agents"), MachineMakeup { role: from, ..agents() })].into(),
            ));
            let wanted = MachineMakeup { role: Some(role), ..agents() };
            let remade = Remade::of(&lock, [(group("agents"), wanted)].into(), &BTreeMap::new());
            let told = remade.changes.iter().flat_map(|change| &change.differences);
            (told.map(|d| (d.attribute.to_string(), d.class)).collect::<Vec<_>>(), remade.differing.len())
        };
        let replaced = (vec![("role of its machines".to_owned(), Class::Recreate)], 3);
        assert_eq!(to(Some(Role::Agent), Role::PublicAgent), replaced);
        assert_eq!(to(Some(Role::PublicAgent), Role::Agent), replaced);
        for (from, role) in
            [(None, Role::PublicAgent), (Some(Role::Agent), Role::Master), (Some(Role::Master), Role::Agent)]
        {
            assert_eq!(to(from, role), (Vec::new(), 0), "{from:?} {role:?}");
        }
    }

    #[test]
    fn another_site_is_told_and_left_to_who_sees_where_machines_are() {
        let (told, replaced) = changed(&[], |machines| machines.site = "there".parse().expect("a name"));
        assert_eq!(told, ["site of its machines Some(\"here\") Recreate"]);
        assert!(replaced.is_empty());
    }
}
