//! The machine specification of each group, as the lock file records it when it is applied.
//!
//! A provider cannot change every property of an existing machine. Later plans use this record to find the machines that must
//! be replaced.

use std::collections::BTreeMap;

use castrum_config::blueprint::{Blueprint, Group};
use castrum_model::names::{GroupName, ResourceKind, Role, SiteName};
use castrum_model::resource::{Capabilities, MachineSettings};
use serde::{Deserialize, Serialize};

/// The machine configuration of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MachineConfig {
    pub site: SiteName,
    /// `None` if an older version of Castrum wrote the record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<Role>,
    pub count: u32,
    pub cpus: u32,
    pub memory_mib: u64,
    /// Root disk, in GiB.
    pub disk_gib: u64,
    /// The mount points of the data disks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<String>,
    /// The size of each data disk in GiB, in the order of `disks`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disk_sizes_gib: Vec<u64>,
    /// The zones that the machines are spread over.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub zones: Vec<String>,
    /// The site settings that the machines were created with.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: MachineSettings,
}

/// The machine configuration of each group. For existing hosts, only site, role and count are recorded.
pub type MachineConfigs = BTreeMap<GroupName, MachineConfig>;

/// The desired machine configuration of each group of a blueprint.
pub fn machine_configs(
    blueprint: &Blueprint,
    capabilities: &BTreeMap<SiteName, Capabilities>,
) -> MachineConfigs {
    let config_of = |group: &Group| {
        let provider = capabilities.get(&group.site);
        // On a provider with subnets, a group without zones is spread over all zones of the site.
        let spread = group.zones.is_empty()
            && provider.is_some_and(|provider| provider.kinds.contains(&ResourceKind::Subnet));
        let settings = provider.and_then(|provider| provider.machine_settings.get(&group.role));
        let config = MachineConfig {
            site: group.site.clone(),
            role: Some(group.role),
            count: group.count,
            cpus: group.size.cpus,
            memory_mib: group.size.memory_mib,
            disk_gib: group.size.disk_gib,
            disks: group.disks.iter().map(|disk| disk.mount.clone()).collect(),
            disk_sizes_gib: group.disks.iter().map(|disk| disk.size_gib).collect(),
            zones: if spread { blueprint.zones(&group.site) } else { group.zones.clone() },
            settings: settings.cloned().unwrap_or_default(),
        };
        if group.machines.is_empty() { config } else { config.for_existing_hosts() }
    };
    blueprint.groups.iter().map(|(name, group)| (name.clone(), config_of(group))).collect()
}

impl MachineConfig {
    /// Clears the properties that Castrum does not control on existing hosts.
    pub(crate) fn for_existing_hosts(self) -> Self {
        Self {
            cpus: 0,
            memory_mib: 0,
            disk_gib: 0,
            disks: Vec::new(),
            disk_sizes_gib: Vec::new(),
            zones: Vec::new(),
            settings: MachineSettings::new(),
            ..self
        }
    }

    /// The zone of the node with this 1-based ordinal.
    pub(crate) fn zone(&self, ordinal: u32) -> Option<&str> {
        let index = (ordinal as usize - 1).checked_rem(self.zones.len())?;
        self.zones.get(index).map(String::as_str)
    }
}
