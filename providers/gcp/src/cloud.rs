//! One region of one project: its settings, zones, machine types and images.

use async_trait::async_trait;
use castrum_kit::preflight::Demand;
use castrum_kit::settings::CloudSettings;
use castrum_kit::sizes::MachineType;
use castrum_kit::{Cloud, NODES, PowerAction, Site};
use castrum_model::names::Role;
use castrum_model::os::Architecture;
use castrum_model::settings::SettingProblem;
use castrum_provider::{Capabilities, Failure, ObservedResource, PowerState, StorageCredentials};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::OnceCell;

use crate::api::{Api, InstanceChange, access_token};
use crate::errors::optional;
use crate::model::{self, Image, Region};
use crate::types::Type;
use crate::{link, preflight};

/// The machine series that are selected by size, cheapest first. All of them support Persistent Disk.
const GENERAL_PURPOSE: [&str; 4] = ["e2", "n2d", "n2", "t2a"];

/// The settings of a `gcp` site.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct GcpSettings {
    /// The ID of the project, not its name or number.
    #[schemars(pattern("^([a-z0-9.-]+:)?[a-z][a-z0-9-]{4,28}[a-z0-9]$"))]
    #[schemars(extend("examples" = ["my-project"]))]
    pub project: String,
    /// The region, such as `europe-west3`.
    #[schemars(pattern("^[a-z]+-[a-z]+[0-9]+$"), extend("examples" = ["europe-west3"]))]
    pub region: String,
    /// An image as `projects/PROJECT/global/images/NAME`, or a family as `projects/PROJECT/global/images/family/NAME`.
    /// Defaults to the public image of each group's `os`.
    #[schemars(pattern("^projects/[a-z0-9.:-]+/global/images/(family/)?[a-z0-9-]+$"))]
    #[schemars(extend("examples" = ["projects/my-images/global/images/family/debian-12-hardened"]))]
    image: Option<String>,
    /// The type of new root disks and data volumes. Machine series from the fourth generation on need
    /// `hyperdisk-balanced`.
    #[serde(default = "default_disk_type")]
    #[schemars(extend("enum" = ["pd-balanced", "pd-ssd", "pd-standard", "hyperdisk-balanced"]))]
    pub disk_type: String,
    /// Whether machines are Shielded VMs with Secure Boot, which load only signed kernel modules.
    #[serde(default)]
    pub secure_boot: bool,
}

fn default_disk_type() -> String {
    "pd-balanced".to_owned()
}

pub struct Gcp {
    pub site: Site,
    pub settings: GcpSettings,
    api: OnceCell<Api>,
}

/// The links of the network and subnet that the site's machines are in.
#[derive(Debug)]
pub struct Placement {
    pub network: String,
    pub subnet: String,
}

impl Gcp {
    /// The clients. They are created on first use, because some commands need no credentials.
    pub async fn api(&self) -> Result<&Api, Failure> {
        self.api.get_or_try_init(|| Box::pin(Api::new(self.site.settings.endpoint.as_deref()))).await
    }

    /// The project that has the objects of a type. The firewall rules of a Shared VPC are in its host project.
    fn project_of(&self, object_type: Type) -> String {
        match self.existing_network() {
            Some(existing) if object_type == Type::Firewall => link::project(&existing.network).to_owned(),
            _ => self.settings.project.clone(),
        }
    }

    /// The link of the site's region in the project that has the objects of a type.
    pub fn region_link(&self, object_type: Type) -> String {
        format!("projects/{}/regions/{}", self.project_of(object_type), self.settings.region)
    }

    pub fn zone_link(&self, zone: &str) -> String {
        format!("projects/{}/zones/{zone}", self.settings.project)
    }

    /// The link of the object `name`. Only zonal types use `zone`.
    pub fn link(&self, object_type: Type, zone: &str, name: &str) -> String {
        let scope = match object_type {
            Type::Network | Type::Firewall => format!("projects/{}/global", self.project_of(object_type)),
            _ if object_type.is_zonal() => self.zone_link(zone),
            _ => self.region_link(object_type),
        };
        format!("{scope}/{}/{name}", object_type.collection())
    }

    pub fn disk_type_link(&self, zone: &str) -> String {
        format!("{}/diskTypes/{}", self.zone_link(zone), self.settings.disk_type)
    }

    /// The site's `network` setting as links.
    pub fn existing_network(&self) -> Option<Placement> {
        let existing = self.site.settings.network.as_ref()?;
        let project =
            if existing.id.contains('/') { link::project(&existing.id) } else { &self.settings.project };
        let region = &self.settings.region;
        let subnet = existing.subnets.first()?;
        Some(Placement {
            network: format!("projects/{project}/global/networks/{}", link::name(&existing.id)),
            subnet: format!("projects/{project}/regions/{region}/subnetworks/{subnet}"),
        })
    }

    /// The region, with its zones and quotas.
    pub async fn region(&self) -> Result<Region, Failure> {
        let GcpSettings { project, region, .. } = &self.settings;
        let found = optional(self.api().await?.region(&self.region_link(Type::Instance)).await)?;
        found.ok_or_else(|| {
            Failure::invalid(format!("the project `{project}` or its region `{region}` does not exist"))
                .with_hint("check the site's `project` and `region` settings")
        })
    }

    pub async fn image(&self, link: &str) -> Result<Image, Failure> {
        optional(self.api().await?.image(link).await)?.ok_or_else(|| {
            Failure::invalid(format!("the image `{link}` does not exist")).with_hint(
                "check the site's `image` setting, or run `castrum upgrade --images` to pin a newer image",
            )
        })
    }
}

/// The series of a machine type, such as `n2` for `n2-standard-4`.
pub fn series(machine_type: &str) -> &str {
    machine_type.split('-').next().unwrap_or_default()
}

/// The architecture of a machine type or an image.
pub fn architecture_of(stated: Option<&str>) -> Architecture {
    if stated == Some("ARM64") { Architecture::Arm64 } else { Architecture::Amd64 }
}

fn machine_type(listed: model::MachineType) -> MachineType {
    let rank = GENERAL_PURPOSE.iter().position(|general| *general == series(&listed.name));
    MachineType {
        name: listed.name,
        cpus: listed.guest_cpus,
        memory_mib: listed.memory_mb,
        architecture: Some(architecture_of(listed.architecture.as_deref())),
        // A shared-core type reports two CPUs, but sustains at most one.
        preference: if listed.is_shared_cpu { None } else { rank },
        reference: listed.self_link.into(),
    }
}

/// See <https://cloud.google.com/compute/docs/labeling-resources#requirements>.
fn is_valid_label(key: &str, value: &str) -> bool {
    let is_letter = |c: char| c.is_alphabetic() && !c.is_uppercase();
    let is_valid = |text: &str| {
        text.chars().count() <= 63 && text.chars().all(|c| is_letter(c) || c.is_numeric() || "_-".contains(c))
    };
    key.starts_with(is_letter) && is_valid(key) && is_valid(value)
}

#[async_trait]
impl Cloud for Gcp {
    type Settings = GcpSettings;

    const NAME: &'static str = "gcp";
    const SCHEMA_PATCH: &'static str = include_str!("schema-patch.json");
    const MAX_DISK_GIB: u64 = 65_536;
    const MIN_ROOT_GIB: u64 = 10;

    fn validate(settings: &CloudSettings, zones: &[String]) -> Vec<SettingProblem> {
        let mut problems = Vec::new();

        if let Some(region) = &settings.region {
            let hint = format!("list zones of the region, as in `zones: [{region}-b, {region}-c]`");
            if zones.is_empty() {
                problems.push(SettingProblem::new("zones", "the site has no zones", &hint));
            }
            for zone in
                zones.iter().filter(|zone| zone.rsplit_once('-').is_none_or(|(start, _)| start != region))
            {
                let message = format!("the zone `{zone}` is not in the region `{region}`");
                problems.push(SettingProblem::new("zones", message, &hint));
            }
        }

        for (key, _) in settings.tags.iter().filter(|(key, value)| !is_valid_label(key, value)) {
            let hint =
                "use at most 63 lowercase letters, digits, `_` and `-`, and begin the key with a letter";
            problems.push(SettingProblem::new(
                "tags",
                format!("the tag `{key}` is not a valid Google Cloud label"),
                hint,
            ));
        }
        problems
    }

    async fn open(site: Site, settings: GcpSettings) -> Result<Self, Failure> {
        Ok(Self { site, settings, api: OnceCell::new() })
    }

    fn adjust_capabilities(&self, capabilities: &mut Capabilities) {
        if self.settings.secure_boot {
            for settings in capabilities.machine_settings.values_mut() {
                settings.insert("secureBoot".to_owned(), "true".to_owned());
            }
        }
    }

    fn site(&self) -> &Site {
        &self.site
    }

    fn variables(&self) -> Vec<(&'static str, String)> {
        let Placement { network, subnet } = self.existing_network().unwrap_or_else(|| {
            let name = self.site.object_name(NODES);
            Placement {
                network: self.link(Type::Network, "", &name),
                subnet: self.link(Type::Subnet, "", &name),
            }
        });
        vec![
            ("region", self.settings.region.clone()),
            ("project", self.settings.project.clone()),
            ("networkProject", link::project(&network).to_owned()),
            ("network", link::name(&network).to_owned()),
            ("subnetwork", link::name(&subnet).to_owned()),
            ("nodeTag", self.network_tag(Role::Agent)),
        ]
    }

    async fn identity(&self) -> Result<String, Failure> {
        self.region().await?;
        Ok(format!("project {}, region {}", self.settings.project, self.settings.region))
    }

    async fn find_image(&self, release: &str, architecture: Architecture) -> Result<String, Failure> {
        let vendor = castrum_kit::images::vendor_image(release, architecture)?;
        let default = format!("projects/{}/global/images/family/{}", vendor.gcp_project, vendor.gcp_family);
        let image = self.image(self.settings.image.as_ref().unwrap_or(&default)).await?;
        Ok(image.self_link.into())
    }

    async fn zones(&self) -> Result<Vec<String>, Failure> {
        Ok(self.region().await?.zones.iter().map(|zone| zone.name().to_owned()).collect())
    }

    async fn machine_types(&self, zone: Option<&str>) -> Result<Vec<MachineType>, Failure> {
        let zone = self.zone_link(require_zone(zone)?);
        Ok(self.api().await?.machine_types(&zone).await?.into_iter().map(machine_type).collect())
    }

    async fn preflight(&self, demand: &Demand<'_>) -> Vec<Failure> {
        preflight::check(self, demand).await
    }

    async fn console_output(&self, machine: &ObservedResource) -> Result<String, Failure> {
        Ok(self.api().await?.serial_output(&machine.id).await?)
    }

    async fn storage_credentials() -> Result<StorageCredentials, Failure> {
        let token = access_token().await?;
        Ok(StorageCredentials { token: Some(token), ..StorageCredentials::default() })
    }

    async fn set_power(&self, machine: &ObservedResource, action: PowerAction) -> Result<(), Failure> {
        let change = match (action, machine.machine.as_ref().map(|machine| machine.power)) {
            (PowerAction::Start, Some(PowerState::Paused)) => InstanceChange::Resume,
            _ => InstanceChange::Power(action),
        };
        Ok(self.api().await?.change_instance(&machine.id, change).await?)
    }
}

pub fn require_zone(zone: Option<&str>) -> Result<&str, Failure> {
    zone.filter(|zone| !zone.is_empty()).ok_or_else(|| {
        Failure::invalid("machines and volumes need a zone").with_hint("set `zones` in the site's settings")
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn settings_that_compute_engine_would_refuse_are_reported() {
        let problems = |settings: Value, zones: &[&str]| {
            let zones: Vec<_> = zones.iter().map(|zone| (*zone).to_owned()).collect();
            Gcp::validate(&serde_json::from_value(settings).unwrap(), &zones).len()
        };
        let valid =
            json!({ "region": "europe-west1", "admin": ["10.0.0.0/8"], "tags": { "cost_center": "" } });
        assert_eq!(problems(valid.clone(), &["europe-west1-b"]), 0);
        assert_eq!(problems(valid.clone(), &[]), 1);
        assert_eq!(problems(valid, &["europe-west10-b"]), 1);
        assert_eq!(problems(json!({ "tags": { "Team": "a", "team": "a.b", "1st": "a" } }), &[]), 3);
    }
}
