//! The machine specification of each group, as the lock file records it when it is applied.
//!
//! A provider cannot change every property of an existing machine. Later plans use this record to find the machines that must
//! be replaced.

use std::collections::BTreeMap;

use castrum_config::blueprint::{Blueprint, Group};
use castrum_model::names::{GroupName, ResourceKind, Role, SiteName};
use castrum_model::resource::{Abilities, MachineSettings};
use serde::{Deserialize, Serialize};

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
    /// The size of each data disk in GiB, in the order of `disks`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disk_sizes_gib: Vec<u64>,
    /// The zones that they are spread over.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub zones: Vec<String>,
    /// The site settings that the machines were created with.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: MachineSettings,
}

/// What the machines of each group are made as. Machines that exist already are not made: only place, role and number count of them.
pub type Machines = BTreeMap<GroupName, MachineMakeup>;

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
        disk_sizes_gib: group.disks.iter().map(|disk| disk.size_gib).collect(),
        zones,
        settings,
    }
}

impl MachineMakeup {
    /// The same of machines that exist already, which are as they are.
    pub(crate) fn lent(self) -> Self {
        let (cpus, memory_mib, disk_gib) = (0, 0, 0);
        Self {
            cpus,
            memory_mib,
            disk_gib,
            disks: Vec::new(),
            disk_sizes_gib: Vec::new(),
            zones: Vec::new(),
            settings: MachineSettings::new(),
            ..self
        }
    }

    /// The zone of the node with that number, from 1.
    pub(crate) fn zone(&self, ordinal: u32) -> Option<&str> {
        let index = (ordinal as usize - 1).checked_rem(self.zones.len())?;
        self.zones.get(index).map(String::as_str)
    }
}
