//! The site that a provider process manages: object names, and the options of its machines.

use std::collections::BTreeMap;

use castrum_model::boot::USER_DATA_LIMIT;
use castrum_model::names::{ClusterId, Digest, ResourceKind, ResourcePath, Role, SiteName};
use castrum_model::network::{overlap, parse_cidr};
use castrum_provider::{EnsureRequest, Failure, MachineSpec, UserData, settings};
use tokio::sync::Mutex;

use crate::cloud::Cloud;
use crate::settings::{CloudSettings, GroupSettings};
use crate::sizes::{self, MachineType};

/// The longest object name, and label value, that Compute Engine accepts. The other clouds accept more.
const MAX_NAME: usize = 63;

/// The name that the planner gives to a site's network resource and to its firewall resource.
pub const NODES: &str = "nodes";

/// One site of one cluster.
#[derive(Debug)]
pub struct Site {
    pub cluster: ClusterId,
    pub name: SiteName,
    pub settings: CloudSettings,
    /// See [`Hello::container_ranges`](castrum_provider::Hello::container_ranges).
    pub(crate) container_ranges: BTreeMap<String, String>,
    /// See [`Hello::offline`](castrum_provider::Hello::offline).
    pub is_offline: bool,
    /// The machine types by zone, listed on first use.
    machine_types: Mutex<BTreeMap<Option<String>, Vec<MachineType>>>,
}

/// The settings of one machine: those of its group, or else those of the site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MachineOptions<'a> {
    /// `None`: the machine's size selects the type.
    pub instance_type: Option<&'a str>,
    /// Never true for a master.
    pub spot: bool,
    /// The existing cloud identity whose credentials the machine gets.
    pub identity: Option<&'a str>,
    /// Whether the machine has a public address: the static one that it is attached to, or else one of its own.
    pub is_public: bool,
}

impl Site {
    pub fn new(cluster: ClusterId, name: SiteName, settings: CloudSettings) -> Self {
        Self {
            cluster,
            name,
            settings,
            container_ranges: BTreeMap::new(),
            is_offline: false,
            machine_types: Mutex::default(),
        }
    }

    pub fn path(&self, kind: ResourceKind, name: &str) -> ResourcePath {
        ResourcePath { site: self.name.clone(), kind, name: name.to_owned() }
    }

    /// The name under which the cloud's Kubernetes controllers know the site, such as `castrum-0123456789ab-1f3a`.
    pub fn cluster_name(&self) -> String {
        format!("castrum-{}-{}", self.cluster, &Digest::of(self.name.as_str().as_bytes()).as_str()[..4])
    }

    /// The start of all object names in this site.
    pub fn name_prefix(&self) -> String {
        format!("{}-", self.cluster_name())
    }

    /// The object name for `suffix`, such as `masters-1`. A digest replaces the end of a name that exceeds 63 characters.
    pub fn object_name(&self, suffix: &str) -> String {
        let name = format!("{}{suffix}", self.name_prefix());
        if name.len() <= MAX_NAME {
            return name;
        }
        let start: String = name.chars().take(MAX_NAME - 9).collect();
        format!("{start}-{}", &Digest::of(suffix.as_bytes()).as_str()[..8])
    }

    pub fn options<'a>(&'a self, machine: &'a MachineSpec) -> MachineOptions<'a> {
        let site = &self.settings;
        // Castrum has checked the settings against the schema.
        let group: GroupSettings<'a> =
            settings::parse("the group", &machine.group_settings).unwrap_or_default();
        MachineOptions {
            instance_type: group.instance_type.or(site.instance_type.for_role(machine.role)),
            spot: group.spot.unwrap_or(site.spot) && machine.role != Role::Master,
            identity: group.identity.or(site.identity.as_deref()),
            is_public: !site.private && machine.role != Role::Agent,
        }
    }

    /// Fails if `cidr`, the range of the existing subnet `name`, overlaps a range of the containers.
    pub fn check_subnet(&self, name: &str, cidr: &str) -> Result<(), Failure> {
        let Some(subnet) = parse_cidr(cidr) else { return Ok(()) };
        for (setting, range) in &self.container_ranges {
            if parse_cidr(range).is_some_and(|range| overlap(range, subnet)) {
                let text = format!("the subnet `{name}` ({cidr}) overlaps the container range {range}");
                return Err(Failure::invalid(text)
                    .with_hint(format!("set `{setting}` to a range that your networks do not use")));
            }
        }
        Ok(())
    }

    /// The type for a new machine: the one that its settings name, or else the smallest that fits. Fails if the machine's
    /// zone offers no such type.
    pub async fn machine_type(
        &self,
        cloud: &impl Cloud,
        machine: &MachineSpec,
    ) -> Result<MachineType, Failure> {
        let mut by_zone = self.machine_types.lock().await;
        if !by_zone.contains_key(&machine.zone) {
            by_zone.insert(machine.zone.clone(), cloud.machine_types(machine.zone.as_deref()).await?);
        }
        sizes::select(&by_zone[&machine.zone], machine, self.options(machine).instance_type).cloned()
    }
}

/// The user data for a machine that must be created. Fails if there is none: the caller then expected the machine to exist,
/// and a machine without user data would never join the cluster.
pub fn user_data(request: &EnsureRequest) -> Result<&str, Failure> {
    let path = &request.path;
    let Some(text) = request.user_data.as_ref().map(UserData::expose) else {
        let text = format!("`{path}` does not exist, and the request has no user data to create it with");
        return Err(
            Failure::not_ready(text).with_hint("the next refresh detects the missing machine and creates it")
        );
    };
    if text.len() > USER_DATA_LIMIT {
        let text =
            format!("the user data of `{path}` has {} bytes, but the limit is {USER_DATA_LIMIT}", text.len());
        return Err(Failure::invalid(text).with_hint("list fewer `authorizedKeys` or `disks`"));
    }
    Ok(text)
}
