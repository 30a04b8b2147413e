//! The machine specification of each group, as the state file records it when it is applied.
//!
//! A provider cannot change every property of an existing machine. Later plans use this record to find the machines that must
//! be replaced.

use std::collections::BTreeMap;

use castrum_config::blueprint::{Blueprint, Group};
use castrum_model::names::{Digest, GroupName, ResourceKind, Role, SiteName};
use castrum_model::os::{Architecture, unrecorded_release};
use castrum_model::resource::{Capabilities, Disk, MachineSettings};
use castrum_model::settings::Settings;
use serde::{Deserialize, Serialize};

/// The machine setting of agents that a cloud places like public agents.
const INGRESS_SETTING: &str = "ingress";

/// The machine configuration of a group.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MachineConfig {
    pub site: SiteName,
    /// `None` if an older version of Castrum wrote the record.
    pub role: Option<Role>,
    pub count: u32,
    #[serde(default, skip_serializing_if = "Architecture::is_default")]
    pub architecture: Architecture,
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
    /// The group's own `settings`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub group_settings: Settings,
    /// The OS release.
    #[serde(default = "unrecorded_release")]
    pub os: String,
    /// The digest of the group's or the site's `image`; `None` for the provider's own image.
    pub image: Option<Digest>,
}

/// The machine configuration of each group. For listed hosts, sizes, disks and zones are not recorded.
pub type MachineConfigs = BTreeMap<GroupName, MachineConfig>;

/// The desired machine configuration of each group of a blueprint.
pub fn machine_configs(
    blueprint: &Blueprint,
    capabilities: &BTreeMap<SiteName, Capabilities>,
) -> MachineConfigs {
    let config_of = |group: &Group| {
        let provider = capabilities.get(&group.site);
        let image = blueprint.image_of(group);
        let config = MachineConfig {
            site: group.site.clone(),
            role: Some(group.role),
            count: group.count,
            architecture: group.architecture,
            cpus: group.size.cpus,
            memory_mib: group.size.memory_mib,
            disk_gib: group.size.disk_gib,
            disks: group.disks.iter().map(|disk| disk.mount.clone()).collect(),
            disk_sizes_gib: group.disks.iter().map(|disk| disk.size_gib).collect(),
            zones: provider.map_or_else(|| group.zones.clone(), |provider| group_zones(group, provider)),
            settings: provider.map_or_default(|provider| inherited_settings(group, provider)),
            group_settings: group.settings.clone(),
            os: image.release,
            image: image.source.map(|source| source.sha256),
        };
        if group.machines.is_empty() { config } else { config.for_existing_hosts() }
    };

    blueprint.groups.iter().map(|(name, group)| (name.clone(), config_of(group))).collect()
}

/// The site's settings for a group's machines, without those that the group overrides. The digest of the group's
/// `cloudInit` is one of them, because it also applies only when a machine is created.
pub(crate) fn inherited_settings(group: &Group, provider: &Capabilities) -> MachineSettings {
    let role = machine_role(group, provider);
    let mut settings = provider.machine_settings.get(&role).cloned().unwrap_or_default();
    settings.retain(|name, _| !group.settings.contains_key(name));
    if !group.cloud_init.is_empty() {
        settings.insert("cloudInit".to_owned(), Digest::of_json(&group.cloud_init).short().to_owned());
    }
    if role != group.role {
        settings.insert(INGRESS_SETTING.to_owned(), "true".to_owned());
    }
    settings
}

/// The role by which the provider places a group's machines. In a cloud, an agent that accepts outside traffic needs the
/// subnet, the firewall rules and the load balancer of a public agent.
pub(crate) fn machine_role(group: &Group, provider: &Capabilities) -> Role {
    let is_cloud = provider.kinds.contains(&ResourceKind::Firewall);
    if is_cloud && group.role == Role::Agent && group.kind().ingress { Role::PublicAgent } else { group.role }
}

/// The zones over which a group's machines are spread: its own, or else those of the provider.
pub(crate) fn group_zones(group: &Group, provider: &Capabilities) -> Vec<String> {
    if !group.zones.is_empty() || !group.machines.is_empty() {
        group.zones.clone()
    } else {
        provider.zones.clone()
    }
}

impl MachineConfig {
    /// Whether the `ingress` of `group` would move these machines to another subnet. Until their replacement, they would
    /// have no firewall rules.
    pub(crate) fn changes_subnet(&self, group: &Group, provider: &Capabilities) -> bool {
        let stays = self.count > 0 && self.site == group.site && self.role == Some(group.role);
        let is_public = machine_role(group, provider) != group.role;
        stays && self.settings.contains_key(INGRESS_SETTING) != is_public
    }

    /// Clears the properties that Castrum does not control on listed hosts.
    pub(crate) fn for_existing_hosts(self) -> Self {
        Self {
            cpus: 0,
            memory_mib: 0,
            disk_gib: 0,
            disks: Vec::new(),
            disk_sizes_gib: Vec::new(),
            zones: Vec::new(),
            ..self
        }
    }

    pub(crate) fn is_for_existing_hosts(&self) -> bool {
        self.cpus == 0
    }

    pub(crate) fn data_disks(&self) -> Vec<Disk> {
        let sizes = self.disk_sizes_gib.iter().copied().chain(std::iter::repeat(0));
        self.disks.iter().cloned().zip(sizes).map(|(mount, size_gib)| Disk { size_gib, mount }).collect()
    }

    /// The zone of the node with this 1-based ordinal.
    pub(crate) fn zone(&self, ordinal: u32) -> Option<&str> {
        let index = (ordinal as usize - 1).checked_rem(self.zones.len())?;
        self.zones.get(index).map(String::as_str)
    }
}
