//! What machines are made as, group by group: pinned when it is applied, since a place cannot change all of that of a machine
//! that exists. Such machines are replaced.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::blueprint::{Blueprint, Group};
use castrum_config::stack::{Class, Undo};
use castrum_model::names::{GroupName, NodeName, ResourceKind, Role, SiteName};
use castrum_model::resource::{Abilities, MachineSettings, Property, ResourceSpec};
use serde::{Deserialize, Serialize};

use super::Difference;
use crate::desired::{Desired, last_number};
use crate::lock::Lock;
use crate::observed::Observed;

/// What the machines of a group are made as.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MachineMakeup {
    /// Where.
    pub site: SiteName,
    /// What for; `None`: a Castrum wrote it down that did not note that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<Role>,
    /// How many.
    pub count: u32,
    /// Processors.
    pub cpus: u32,
    /// Memory, in MiB.
    pub memory_mib: u64,
    /// Root disk, in GiB.
    pub disk_gib: u64,
    /// Where further disks are mounted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<String>,
    /// The zones that they are spread over.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub zones: Vec<String>,
    /// The site settings that the machines were created with.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: MachineSettings,
}

/// What the machines of each group are made as. Machines that exist already are not made: only place, role and number count of them.
pub type Machines = BTreeMap<GroupName, MachineMakeup>;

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

/// What the machines of a blueprint shall be made as, in places of these abilities.
pub fn machines(blueprint: &Blueprint, abilities: &BTreeMap<SiteName, Abilities>) -> Machines {
    let makeup = |group: &Group| {
        // Where there are subnets, who names no zone is spread over all of them.
        let spread = group.zones.is_empty()
            && abilities.get(&group.site).is_some_and(|place| place.kinds.contains(&ResourceKind::Subnet));
        let zones = if spread { blueprint.zones(&group.site) } else { group.zones.clone() };
        let settings = abilities.get(&group.site).and_then(|site| site.machine_settings.get(&group.role));
        let made = makeup(group, zones, settings.cloned().unwrap_or_default());
        if group.machines.is_empty() { made } else { made.lent() }
    };
    blueprint.groups.iter().map(|(name, group)| (name.clone(), makeup(group))).collect()
}

fn makeup(group: &Group, zones: Vec<String>, settings: MachineSettings) -> MachineMakeup {
    MachineMakeup {
        site: group.site.clone(),
        role: Some(group.role),
        count: group.count,
        cpus: group.size.cpus,
        memory_mib: group.size.memory_mib,
        disk_gib: group.size.disk_gib,
        disks: group.disks.iter().map(|disk| disk.mount.clone()).collect(),
        zones,
        settings,
    }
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
            let Some(from) = lock.machines.get(group) else { continue };
            let last = last_number(&lock.sites, group);
            let numbered =
                |made: &MachineMakeup| MachineMakeup { count: made.count.max(last), ..made.clone() };
            let (from, to) = (&numbered(from), &numbered(to));
            let fixed = abilities.get(&to.site).map(|abilities| &abilities.fixed);
            let is_fixed = |property| fixed.is_some_and(|fixed| fixed.contains(&property));
            let comparison = Comparison { group, from, to };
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
    pub fn take_in(&self, lock: &mut Lock, desired: &Desired, observed: &Observed) {
        replace_others(lock, (desired, observed), &self.differing);
        self.keep_roles(lock, (desired, observed));
        for (group, to) in &self.wanted {
            let known = lock.machines.get(group);
            let hidden = observed.blind.iter().any(|blind| blind.site == to.site);
            // What machines were made as that nobody knows is found out when they are as wanted.
            let unknown = known.is_none() && !are_as_wanted(group, desired, observed);
            if hidden || unknown {
                continue;
            }
            let count = to.count.max(known.map_or(0, |known| known.count));
            lock.machines.insert(group.clone(), MachineMakeup { count, ..to.clone() });
        }
        lock.machines.retain(|group, _| self.wanted.contains_key(group));
    }

    /// Writes down of whoever is to get another machine for another role, or elsewhere, which role it has until then.
    fn keep_roles(&self, lock: &mut Lock, (desired, observed): (&Desired, &Observed)) {
        let seen = desired.as_seen(observed);
        let moves = |name: &NodeName| {
            let machine = |of: &Desired| of.nodes.get(name).map(|node| node.machine.clone());
            machine(&seen) != machine(desired)
        };
        let replacing = &lock.replacing;
        let goes = |name: &NodeName| replacing.contains(name) || moves(name);
        lock.former_roles.retain(|name, _| goes(name));
        for (name, role) in self.former_roles.iter().filter(|(name, _)| goes(name)) {
            // One that was written down before is that of a machine which is there still.
            lock.former_roles.entry(name.clone()).or_insert(*role);
        }
    }

    /// What is told of it once it was taken in: who is as wanted already is not replaced.
    pub fn changes(&self, lock: &Lock) -> Vec<MachineChange> {
        let told = self.changes.iter().filter_map(|change| {
            if change.nodes.is_disjoint(&self.differing) {
                return Some(change.clone());
            }
            let nodes: BTreeSet<NodeName> = change.nodes.intersection(&lock.replacing).cloned().collect();
            (!nodes.is_empty()).then(|| MachineChange { nodes, ..change.clone() })
        });
        told.collect()
    }
}

/// Writes down of each of `nodes` whose machine is there whether that is to be replaced: if it was made otherwise than it shall
/// be, or somebody named it.
pub fn replace_others<'n>(
    lock: &mut Lock,
    (desired, observed): (&Desired, &Observed),
    nodes: impl IntoIterator<Item = &'n NodeName>,
) {
    for name in nodes {
        match is_as_wanted(name, desired, observed) {
            Some(true) if lock.named.contains(name) => {}
            Some(true) => {
                if lock.parting.contains(name) {
                    // It takes no workload any more, until somebody takes that back.
                    lock.leaving.insert(name.clone(), observed.taken_at);
                }
                lock.end_replacement(name);
            }
            Some(false) => drop(lock.replacing.insert(name.clone())),
            None => {}
        }
    }
}

/// Whether a machine that is there was made as it shall be; `None`: it is not there.
pub fn is_as_wanted(name: &NodeName, desired: &Desired, observed: &Observed) -> Option<bool> {
    let machine = &desired.nodes.get(name)?.machine;
    let seen = observed.resources.get(machine)?;
    let wanted = desired.resources.get(machine).map(ResourceSpec::digest);
    Some(seen.spec.is_some() && seen.spec == wanted)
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
            all.push(difference("role", (former.to_string(), role.to_string()), (Class::Recreate, reason)));
        }
        if from.site != to.site {
            let reason = format!("the machines of {} are in another place: {REPLACED}", self.group);
            let ends = (from.site.to_string(), to.site.to_string());
            all.push(difference("site", ends, (Class::Recreate, reason)));
            return all;
        }
        let names: BTreeSet<&String> = from.settings.keys().chain(to.settings.keys()).collect();
        for name in names.into_iter().filter(|name| from.settings.get(*name) != to.settings.get(*name)) {
            let value =
                |of: &MachineMakeup| of.settings.get(name).map_or("default", String::as_str).to_owned();
            let reason = format!("this setting only applies when a machine is created: {REPLACED}");
            all.push(difference(name, (value(from), value(to)), (Class::Recreate, reason)));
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
            let class = if is_fixed(property) {
                (
                    Class::Recreate,
                    format!("the place cannot change that of a machine that exists: {REPLACED}"),
                )
            } else {
                (Class::Live, "the place changes it on the machine".to_owned())
            };
            difference(property.as_str(), ends(property), class)
        });
        all.extend(told);
        all
    }
}

/// What becomes of such machines.
const REPLACED: &str = "it is replaced, a few at a time, and what only its disks hold goes with it";

fn difference(what: &str, (from, to): (String, String), (class, reason): (Class, String)) -> Difference {
    let what = format!("{what} of its machines");
    Difference { what, from: Some(from), to: Some(to), class, undo: Undo::Reversible, reason, remedy: None }
}

fn listed(names: &[String]) -> String {
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}

impl MachineMakeup {
    /// The same of machines that exist already, which are as they are.
    fn lent(self) -> Self {
        let (cpus, memory_mib, disk_gib) = (0, 0, 0);
        Self {
            cpus,
            memory_mib,
            disk_gib,
            disks: Vec::new(),
            zones: Vec::new(),
            settings: MachineSettings::new(),
            ..self
        }
    }

    /// The zone of the node with that number, from 1.
    fn zone(&self, ordinal: u32) -> Option<&str> {
        let index = (ordinal as usize - 1).checked_rem(self.zones.len())?;
        self.zones.get(index).map(String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lock::LockedSite;
    use castrum_model::resource::ExistingMachine;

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
        lock.machines = first;
        let mut wanted = agents();
        change(&mut wanted);
        let remade = Remade::of(&lock, [(group("agents"), wanted)].into(), &abilities);
        let told = remade.changes.iter().flat_map(|change| &change.differences);
        let told = told.map(|d| format!("{} {:?} {:?}", d.what, d.from, d.class)).collect();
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
            lent: lent.into(),
        };
        lock.sites = [("here".parse().expect("a name"), site)].into();
        let two = || MachineMakeup { count: 2, ..agents().lent() };
        lock.machines = [(group("agents"), two())].into();
        let public = MachineMakeup { role: Some(Role::PublicAgent), ..two() };
        let remade = Remade::of(&lock, [(group("agents"), public)].into(), &BTreeMap::new());
        assert!(remade.differing.contains("agents-4"), "{:?}", remade.differing);
    }

    #[test]
    fn another_role_replaces_the_machines_of_agents_in_every_place_where_it_is_known() {
        let to = |from: Option<Role>, role| {
            let mut lock = Lock::new("0123456789ab".parse().expect("an id"), "demo".parse().expect("a name"));
            lock.machines = [(group("agents"), MachineMakeup { role: from, ..agents() })].into();
            let wanted = MachineMakeup { role: Some(role), ..agents() };
            let remade = Remade::of(&lock, [(group("agents"), wanted)].into(), &BTreeMap::new());
            let told = remade.changes.iter().flat_map(|change| &change.differences);
            (told.map(|d| (d.what.clone(), d.class)).collect::<Vec<_>>(), remade.differing.len())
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
