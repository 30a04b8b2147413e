//! The site's settings, and what the project offers: networks, zones, flavors and images.

use std::time::Duration;

use async_trait::async_trait;
use castrum_kit::json::parse;
use castrum_kit::preflight::Demand;
use castrum_kit::settings::CloudSettings;
use castrum_kit::sizes::MachineType;
use castrum_kit::{Cloud, PowerAction, Site};
use castrum_model::names::ResourceKind;
use castrum_model::os::Architecture;
use castrum_model::resource::MachineProperty;
use castrum_model::settings::SettingProblem;
use castrum_provider::{Capabilities, Failure, ObservedResource};
use http::Method;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, OnceCell};

use crate::model::{ConsoleOutput, Flavor, Image, ImageProperties, OctaviaProviders, SubnetState, Zones};
use crate::session::{Service, Session};
use crate::types::{Object, Type};

/// How long `open` waits for the service catalog.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(20);
/// The prefixes of the extra specs that give a flavor special hardware.
const SPECIAL_SPECS: [&str; 4] = ["pci_passthrough:", "resources:", "accel:", "baremetal"];

/// The settings of an `openstack` site.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct OwnSettings {
    /// The entry of `clouds.yaml`. Defaults to `OS_CLOUD`, or else to the other `OS_*` variables.
    #[schemars(length(min = 1))]
    cloud: Option<String>,
    /// Whether new machines get their user data on a drive. Networks without DHCP or a metadata service need this.
    pub config_drive: bool,
    /// The DNS servers of the subnet that Castrum creates. Defaults to those of the cloud.
    #[schemars(length(max = 5))]
    #[schemars(inner(pattern(r"^([0-9]{1,3}\.){3}[0-9]{1,3}$")))]
    #[schemars(extend("examples" = [["192.0.2.53"]], "uniqueItems" = true))]
    pub dns_servers: Vec<String>,
    /// The name or id of the network for floating IPs and outbound traffic. Required if the cloud has several.
    #[schemars(length(min = 1))]
    external_network: Option<String>,
    /// The name or id of the Glance image. Defaults to the newest image of each group's `os`.
    #[schemars(length(min = 1))]
    image: Option<String>,
    /// Whether machines boot from a Cinder volume of `size.disk`, or from the flavor's own disk.
    pub root_disk: RootDisk,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum RootDisk {
    #[default]
    Volume,
    Local,
}

/// One region of one project.
pub struct OpenStack {
    pub site: Site,
    pub settings: OwnSettings,
    pub session: Session,
    /// Held while a change is sent to Octavia.
    pub octavia_turn: Mutex<()>,
    pub has_load_balancers: bool,
    external_network: OnceCell<String>,
    existing_subnet: OnceCell<SubnetState>,
    flavors: OnceCell<Vec<Flavor>>,
    volume_zones: OnceCell<Vec<String>>,
}

/// The only one of `candidates` that has the name or id `wanted`, or the only one at all.
fn select<'a>(
    candidates: &'a [Object],
    wanted: Option<&str>,
    noun: &str,
    setting: &str,
) -> Result<&'a Object, Failure> {
    let is_wanted = |one: &&Object| wanted.is_none_or(|wanted| one.id == wanted || one.name == wanted);
    let subject = wanted.map_or_else(|| noun.to_owned(), |wanted| format!("{noun} `{wanted}`"));
    let problem = match candidates.iter().filter(is_wanted).collect::<Vec<_>>()[..] {
        [only] => return Ok(only),
        [] => format!("the project has no {subject}"),
        _ => format!("the project has more than one {subject}"),
    };
    let choices: Vec<_> =
        candidates.iter().take(10).map(|one| format!("{} ({})", one.name, one.id)).collect();
    Err(Failure::invalid(problem).with_hint(if choices.is_empty() {
        format!("check the site's `{setting}` and `region`")
    } else {
        format!("set `{setting}` to one of {}", choices.join(", "))
    }))
}

/// Whether the properties or the name of a Glance image show an image of `release`, such as `debian-12`.
fn is_release(image: &ImageProperties, release: &str, architecture: Architecture) -> bool {
    let name = image.name.to_lowercase();
    let words: Vec<_> = name.split(|letter: char| !letter.is_ascii_alphanumeric()).collect();
    let described = format!("{}-{}", image.os_distro, image.os_version);
    let has_architecture = match image.architecture.as_str() {
        "" => {
            words.iter().any(|word| matches!(*word, "arm" | "arm64" | "aarch64"))
                == (architecture == Architecture::Arm64)
        }
        stated => [architecture.as_str(), architecture.machine()].contains(&stated),
    };
    // Snapshots and backups of servers inherit the properties of their image.
    let is_copy =
        image.image_type == "snapshot" || image.image_type == "backup" || image.base_image_ref.is_some();
    let wanted: Vec<_> = release.split(['-', '.']).collect();
    let is_named = words.iter().filter(|word| **word != "linux").take(wanted.len()).eq(&wanted);
    (described == release || is_named) && has_architecture && !is_copy
}

impl OpenStack {
    /// The id of the network for floating IPs and outbound traffic.
    pub async fn external_network(&self) -> Result<&str, Failure> {
        let wanted = self.settings.external_network.as_deref();
        let find = || async {
            let networks = self.query(Type::Network, &[("router:external", "true")]).await?;
            select(&networks, wanted, "external network", "externalNetwork").map(|found| found.id.clone())
        };
        Ok(self.external_network.get_or_try_init(find).await?)
    }

    /// The subnet that the site's `network` setting names.
    pub async fn existing_subnet(&self) -> Result<&SubnetState, Failure> {
        let existing = self.site.settings.network.as_ref();
        let existing = existing
            .ok_or_else(|| Failure::invalid("the site has neither its own nor an existing network"))?;
        let find = || async {
            let networks = self.query(Type::Network, &[]).await?;
            let network = select(&networks, Some(&existing.id), "network", "network.id")?;
            let query = [("network_id", network.id.as_str()), ("ip_version", "4")];
            let subnets = self.query(Type::Subnet, &query).await?;
            select(&subnets, existing.subnets.first().map(String::as_str), "IPv4 subnet", "network.subnets")?
                .parse()
        };
        self.existing_subnet.get_or_try_init(find).await
    }

    async fn zones_of(&self, service: Service) -> Result<Vec<String>, Failure> {
        let response = self.session.call(service, Method::GET, "os-availability-zone", None).await?;
        let zones = parse::<Zones>(&response)?.availability_zone_info.into_iter();
        Ok(zones.filter(|zone| zone.zone_state.available).map(|zone| zone.zone_name).collect())
    }

    pub async fn volume_zones(&self) -> Result<&[String], Failure> {
        Ok(self.volume_zones.get_or_try_init(|| self.zones_of(Service::Cinder)).await?)
    }

    /// The Octavia provider for a new load balancer; `None` for the cloud's default.
    ///
    /// `ovn` cannot restrict a listener's clients. The API does not tell which provider is the default, so another one is
    /// named whenever `ovn` is enabled.
    pub async fn octavia_provider(&self) -> Result<Option<String>, Failure> {
        let enabled: Option<OctaviaProviders> = self.session.get(Service::Octavia, "lbaas/providers").await?;
        let names = enabled.into_iter().flat_map(|enabled| enabled.providers).map(|provider| provider.name);
        let (ovn, others): (Vec<_>, Vec<_>) = names.partition(|name| name == "ovn");
        if ovn.is_empty() {
            return Ok(None);
        }
        let best = others.into_iter().min_by_key(|name| !name.starts_with("amphora"));
        best.map(Some).ok_or_else(|| {
            Failure::invalid(
                "Octavia has only the provider `ovn`, which cannot restrict a load balancer's clients",
            )
            .with_hint("set `loadBalancers: false` in the site's settings")
        })
    }

    pub async fn flavors(&self) -> Result<&[Flavor], Failure> {
        Ok(self.flavors.get_or_try_init(|| self.session.list(Service::Nova, "flavors/detail", &[])).await?)
    }
}

#[async_trait]
impl Cloud for OpenStack {
    type Settings = OwnSettings;

    const NAME: &'static str = "openstack";
    const SCHEMA_PATCH: &'static str = include_str!("schema-patch.json");
    const MAX_DISK_GIB: u64 = u64::MAX;
    const NETWORK_SETTINGS: &'static [&'static str] = &["dnsServers"];
    const IS_PUBLIC_CLOUD: bool = false;

    fn validate(_settings: &CloudSettings, _zones: &[String]) -> Vec<SettingProblem> {
        Vec::new()
    }

    async fn open(site: Site, settings: OwnSettings) -> Result<Self, Failure> {
        let session = Session::new(settings.cloud.clone(), site.settings.region.clone());
        // Without the catalog, assume Octavia: the opposite guess could plan the removal of existing load balancers.
        let has_load_balancers = site.settings.load_balancers != Some(false)
            && (site.is_offline
                || match tokio::time::timeout(CATALOG_TIMEOUT, session.login()).await {
                    Ok(Ok(login)) => login.offers(Service::Octavia),
                    _ => true,
                });
        Ok(Self {
            site,
            settings,
            session,
            octavia_turn: Mutex::default(),
            has_load_balancers,
            external_network: OnceCell::new(),
            existing_subnet: OnceCell::new(),
            flavors: OnceCell::new(),
            volume_zones: OnceCell::new(),
        })
    }

    fn site(&self) -> &Site {
        &self.site
    }

    fn adjust_capabilities(&self, capabilities: &mut Capabilities) {
        capabilities.kinds.retain(|kind| self.has_load_balancers || *kind != ResourceKind::LoadBalancer);
        if self.settings.root_disk == RootDisk::Local {
            capabilities.immutable.insert(MachineProperty::Disk);
            for settings in capabilities.machine_settings.values_mut() {
                settings.insert("rootDisk".to_owned(), "local".to_owned());
            }
        }
    }

    /// `region` is empty unless the site sets it.
    fn variables(&self) -> Vec<(&'static str, String)> {
        vec![("region", self.site.settings.region.clone().unwrap_or_default())]
    }

    /// Includes the external network, because a floating IP cannot move to another one.
    async fn identity(&self) -> Result<String, Failure> {
        let login = self.session.login().await?;
        let site = &self.site.settings;
        let mut parts = vec![format!("project {}", login.project)];
        parts.extend(login.region.as_ref().map(|region| format!("region {region}")));
        if site.network.is_none() || !site.private {
            parts.push(format!("external network {}", self.external_network().await?));
        }
        Ok(parts.join(", "))
    }

    async fn find_image(&self, release: &str, architecture: Architecture) -> Result<String, Failure> {
        // The listing omits community images and unaccepted shared ones, which any project can publish.
        let images: Vec<Image> =
            self.session.list(Service::Glance, "images", &[("status", "active"), ("limit", "1000")]).await?;
        let wanted = self.settings.image.as_deref();
        let matching = images.iter().filter(|image| match wanted {
            Some(wanted) => image.id == wanted || image.properties.name == wanted,
            None => is_release(&image.properties, release, architecture),
        });
        let newest = matching.max_by_key(|image| &image.created_at).ok_or_else(|| {
            Failure::invalid(format!("the project has no active image `{}`", wanted.unwrap_or(release)))
                .with_hint("set `image` to a name or id from `openstack image list`")
        })?;
        Ok(newest.id.clone())
    }

    async fn zones(&self) -> Result<Vec<String>, Failure> {
        self.zones_of(Service::Nova).await
    }

    /// Nova does not tell which flavors a zone can run, or their architecture.
    async fn machine_types(&self, _zone: Option<&str>) -> Result<Vec<MachineType>, Failure> {
        let types = self.flavors().await?.iter().map(|flavor| {
            let mut specs = flavor.extra_specs.keys();
            let is_special = specs.any(|key| SPECIAL_SPECS.iter().any(|prefix| key.starts_with(prefix)));
            let disk = usize::try_from(flavor.disk).unwrap_or(usize::MAX);
            let preference = match self.settings.root_disk {
                RootDisk::Volume => Some(disk),
                RootDisk::Local => (disk > 0).then_some(usize::MAX - disk),
            };
            MachineType {
                name: flavor.name.clone(),
                cpus: flavor.vcpus,
                memory_mib: flavor.ram,
                architecture: None,
                preference: preference.filter(|_| !is_special),
                reference: flavor.id.clone(),
            }
        });
        Ok(types.collect())
    }

    async fn preflight(&self, demand: &Demand<'_>) -> Vec<Failure> {
        self.check(demand).await
    }

    async fn console_output(&self, machine: &ObservedResource) -> Result<String, Failure> {
        let path = format!("servers/{}/action", machine.id);
        let request = serde_json::json!({ "os-getConsoleOutput": { "length": 1000 } });
        let response = self.session.call(Service::Nova, Method::POST, &path, Some(&request)).await?;
        Ok(parse::<ConsoleOutput>(&response)?.output)
    }

    async fn set_power(&self, machine: &ObservedResource, action: PowerAction) -> Result<(), Failure> {
        self.power(&machine.id, action).await
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn is_release(image: &Value, release: &str, architecture: Architecture) -> bool {
        super::is_release(&parse(image).unwrap(), release, architecture)
    }

    #[test]
    fn default_image_is_recognized_by_its_properties_or_its_name() {
        for (image, expected) in [
            (json!({ "name": "bookworm", "os_distro": "debian", "os_version": "12" }), true),
            (json!({ "name": "Debian 12 (Bookworm)" }), true),
            (json!({ "name": "debian-12-genericcloud-amd64" }), true),
            (json!({ "name": "debian-12-genericcloud-arm64" }), false),
            (json!({ "name": "Debian 11" }), false),
            (
                json!({ "name": "web", "os_distro": "debian", "os_version": "12", "image_type": "snapshot" }),
                false,
            ),
        ] {
            assert_eq!(is_release(&image, "debian-12", Architecture::Amd64), expected, "{image}");
        }
        assert!(is_release(&json!({ "name": "Ubuntu 24.04 LTS" }), "ubuntu-24.04", Architecture::Amd64));
        assert!(is_release(
            &json!({ "name": "Debian 13", "architecture": "aarch64" }),
            "debian-13",
            Architecture::Arm64
        ));
        assert!(!is_release(&json!({ "name": "Debian 13" }), "debian-13", Architecture::Arm64));
        assert!(is_release(&json!({ "name": "Rocky Linux 9" }), "rocky-9", Architecture::Amd64));
    }
}
