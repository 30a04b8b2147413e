//! The Azure provider. A site is one region of one existing resource group.
//!
//! [`layout`] describes the objects of each resource, and [`objects`] reads and writes them. Changes to machines and disks go
//! through the SDK in [`compute`]. All requests end in [`arm`].

mod arm;
mod catalog;
mod compute;
mod credentials;
mod json;
mod layout;
mod model;
mod objects;
mod preflight;
mod removal;
mod types;

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::sync::Arc;

use async_trait::async_trait;
use castrum_kit::cidr;
use castrum_kit::preflight::Demand;
use castrum_kit::settings::CloudSettings;
use castrum_kit::sizes::MachineType;
use castrum_kit::{Cloud, NODES, PowerAction, Site};
use castrum_model::names::ResourceKind;
use castrum_model::network::Ipv4Net;
use castrum_model::os::Architecture;
use castrum_model::resource::MachineProperty;
use castrum_model::settings::SettingProblem;
use castrum_provider::{Capabilities, Failure, ObservedResource, StorageCredentials};
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::sync::OnceCell;

use crate::arm::Arm;
use crate::model::Size;
use crate::types::{CHILD, Type};

/// Azure allows 50 tags on an object, and Castrum uses up to 8.
const MAX_USER_TAGS: usize = 42;

fn main() -> ExitCode {
    castrum_common::tls::install_provider();
    castrum_kit::run::<Azure>()
}

/// The settings of an `azure` site.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct AzureSettings {
    /// The subscription ID, which `az account show --query id` prints.
    #[schemars(pattern("^[0-9A-Fa-f]{8}(-[0-9A-Fa-f]{4}){3}-[0-9A-Fa-f]{12}$"))]
    subscription: String,
    /// The name of an existing resource group for the cluster's objects. Castrum never creates or deletes a resource
    /// group.
    #[schemars(pattern("^[A-Za-z0-9_().-]{0,89}[A-Za-z0-9_()-]$"))]
    resource_group: String,
    /// The region's name, in lower case and without spaces.
    #[schemars(pattern("^[a-z0-9]+$"), extend("examples" = ["germanywestcentral"]))]
    region: String,
    /// A marketplace image as `PUBLISHER:OFFER:SKU` with an optional `:VERSION`, or the resource ID of a managed image
    /// or of a gallery image version. Defaults to the newest official image of each group's `os`.
    #[schemars(pattern(r"^([\w.-]+(:[\w.-]+){2}(:[0-9.]+)?|/subscriptions/[0-9A-Fa-f-]+/resource[Gg]roups/[\w().-]+/providers/Microsoft\.Compute/(images/[\w.-]+|galleries/[\w.]+/images/[\w.-]+/versions/[0-9.]+))$"))]
    #[schemars(extend("examples" = ["Debian:debian-12:12-gen2"]))]
    image: Option<String>,
}

struct Azure {
    site: Site,
    settings: AzureSettings,
    arm: Arc<Arm>,
    /// The region's machine sizes, listed on first use.
    sizes: OnceCell<Vec<Size>>,
}

impl Azure {
    fn subscription_id(&self) -> String {
        format!("/subscriptions/{}", self.settings.subscription)
    }

    fn group_id(&self) -> String {
        format!("{}/resourceGroups/{}", self.subscription_id(), self.settings.resource_group)
    }

    /// The path of a resource provider's regional API, such as that of `Microsoft.Compute`.
    fn region_path(&self, namespace: &str) -> String {
        format!("{}/providers/{namespace}/locations/{}", self.subscription_id(), self.settings.region)
    }

    fn collection_path(&self, object_type: Type) -> String {
        format!("{}/providers/{}", self.group_id(), object_type.resource_type())
    }

    fn id(&self, object_type: Type, name: &str) -> String {
        format!("{}/{name}", self.collection_path(object_type))
    }
}

#[async_trait]
impl Cloud for Azure {
    type Settings = AzureSettings;

    const NAME: &'static str = "azure";
    const SCHEMA_PATCH: &'static str = include_str!("schema-patch.json");
    const MAX_DISK_GIB: u64 = 32_767;
    const MIN_ROOT_GIB: u64 = 30;

    fn validate(settings: &CloudSettings, zones: &[String]) -> Vec<SettingProblem> {
        let mut problems = Vec::new();
        let mut report = |name, text: String, hint| problems.push(SettingProblem::new(name, text, hint));

        for zone in zones.iter().filter(|zone| zone.parse::<u8>().is_err()) {
            let hint = r#"use zone numbers in quotes, as in `zones: ["1", "2"]`"#;
            report("zones", format!("`{zone}` is not an Azure availability zone"), hint);
        }

        // https://learn.microsoft.com/azure/azure-resource-manager/management/tag-resources#limitations
        for (key, value) in &settings.tags {
            let has_valid_length = (1..=512).contains(&key.chars().count()) && value.chars().count() <= 256;
            if !has_valid_length || key.contains(['<', '>', '%', '&', '\\', '?', '/']) {
                let hint = r"use at most 512 characters without `<>%&\?/` for a name, and 256 for a value";
                report("tags", format!("Azure does not accept the tag `{key}`"), hint);
            }
        }

        let distinct: BTreeSet<_> = settings.tags.keys().map(|key| key.to_lowercase()).collect();
        if distinct.len() < settings.tags.len() {
            report(
                "tags",
                "two tags differ only in case, which Azure ignores".to_owned(),
                "remove one of them",
            );
        }
        if settings.tags.len() > MAX_USER_TAGS {
            report(
                "tags",
                format!("Azure has room for only {MAX_USER_TAGS} of your tags"),
                "remove some tags",
            );
        }
        problems
    }

    async fn open(site: Site, settings: AzureSettings) -> Result<Self, Failure> {
        let arm = Arc::new(Arm::new(site.settings.endpoint.as_deref(), &settings.subscription)?);
        Ok(Self { site, settings, arm, sizes: OnceCell::new() })
    }

    fn site(&self) -> &Site {
        &self.site
    }

    fn adjust_capabilities(&self, capabilities: &mut Capabilities) {
        // Azure resizes an OS disk only while its machine is deallocated.
        capabilities.immutable.insert(MachineProperty::Disk);
    }

    fn variables(&self) -> Vec<(&'static str, String)> {
        let name = |kind| self.name(&self.site.path(kind, NODES));
        let existing = self.site.settings.network.as_ref();
        let subnet = existing.and_then(|network| network.subnets.first()).map_or(CHILD, String::as_str);
        let network_id = match existing {
            Some(network) => network.id.clone(),
            None => self.id(Type::Network, &name(ResourceKind::Network)),
        };
        // The ID is `/subscriptions/S/resourceGroups/GROUP/providers/Microsoft.Network/virtualNetworks/NAME`.
        let segment = |index| network_id.split('/').nth(index).unwrap_or_default().to_owned();
        vec![
            ("region", self.settings.region.clone()),
            ("subscription", self.settings.subscription.clone()),
            ("resourceGroup", self.settings.resource_group.clone()),
            ("networkResourceGroup", segment(4)),
            ("network", segment(8)),
            ("subnet", subnet.to_owned()),
            ("securityGroup", name(ResourceKind::Firewall)),
        ]
    }

    /// The subnet has half of the range.
    fn capacity(range: Ipv4Net, _zones: usize) -> usize {
        cidr::capacity(range.prefix_len() + 1)
    }

    async fn identity(&self) -> Result<String, Failure> {
        self.arm.get::<IgnoredAny>(&self.group_id(), arm::RESOURCES_API).await?;
        let AzureSettings { subscription, resource_group, region, .. } = &self.settings;
        Ok(format!("subscription {subscription}, resource group {resource_group}, region {region}")
            .to_lowercase())
    }

    async fn find_image(&self, release: &str, architecture: Architecture) -> Result<String, Failure> {
        self.newest_image(release, architecture).await
    }

    async fn zones(&self) -> Result<Vec<String>, Failure> {
        self.region_zones().await
    }

    async fn machine_types(&self, zone: Option<&str>) -> Result<Vec<MachineType>, Failure> {
        let offered = self.sizes().await?.iter().filter(|size| size.is_offered_in(zone));
        let mut types: Vec<_> = offered.map(Size::machine_type).collect();
        let quotas = self.quotas("Microsoft.Compute", arm::COMPUTE_API).await?;
        catalog::avoid_exhausted_families(&mut types, &quotas);
        Ok(types)
    }

    async fn preflight(&self, demand: &Demand<'_>) -> Vec<Failure> {
        preflight::check(self, demand).await
    }

    async fn console_output(&self, machine: &ObservedResource) -> Result<String, Failure> {
        self.arm.serial_log(&machine.id).await
    }

    async fn storage_credentials() -> Result<StorageCredentials, Failure> {
        let token = arm::storage_token().await?;
        Ok(StorageCredentials { token: Some(token), ..StorageCredentials::default() })
    }

    async fn set_power(&self, machine: &ObservedResource, action: PowerAction) -> Result<(), Failure> {
        self.power(machine, action).await
    }
}
