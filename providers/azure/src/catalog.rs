//! The machine sizes, images and quotas that the region offers.

use std::collections::{BTreeMap, BTreeSet};

use castrum_kit::json::parse;
use castrum_kit::preflight::Quota;
use castrum_kit::sizes::MachineType;
use castrum_model::os::Architecture;
use castrum_provider::Failure;
use serde_json::{Value, json};

use crate::Azure;
use crate::arm::{COMPUTE_API, GALLERY_API, SKU_API};
use crate::json::reference;
use crate::model::{Body, ImageProperties, ImageVersion, Restriction, Size, Sku, Usage};

/// The families from which a size is selected automatically, best first. All support premium disks over SCSI.
const FAMILIES: [&str; 11] = [
    "standardDSv5Family",
    "standardDASv5Family",
    "standardDLSv5Family",
    "standardDSv4Family",
    "standardDSv3Family",
    "standardFSv2Family",
    "standardESv5Family",
    "standardEASv5Family",
    "standardDPSv5Family",
    "standardDPLSv5Family",
    "standardEPSv5Family",
];

impl Size {
    /// The value of a capability, such as `PremiumIO`; empty if the size does not list it.
    pub fn capability(&self, name: &str) -> &str {
        let found = self.capabilities.iter().find(|capability| capability.name.eq_ignore_ascii_case(name));
        found.map_or("", |capability| &capability.value)
    }

    fn zones(&self) -> impl Iterator<Item = &str> {
        self.location_info.iter().take(1).flat_map(|location| &location.zones).map(String::as_str)
    }

    /// Whether the subscription may use the size in `zone`, or else for a machine without a zone.
    pub fn is_offered_in(&self, zone: Option<&str>) -> bool {
        let applies = |restriction: &Restriction| {
            let zones = &restriction.restriction_info.zones;
            restriction.scope == "Location" || zones.iter().any(|listed| Some(listed.as_str()) == zone)
        };
        zone.is_none_or(|zone| self.zones().any(|offered| offered == zone))
            && !self.restrictions.iter().any(applies)
    }

    pub fn machine_type(&self) -> MachineType {
        let family = self.family.as_str();
        let memory_mib = self.capability("MemoryGB").parse::<f64>().unwrap_or_default() * 1024.0;
        // A size such as `Standard_E4-2s_v5` has fewer usable CPUs than it lists.
        let is_constrained = self.name.contains('-');
        MachineType {
            name: self.name.clone(),
            cpus: self.capability("vCPUs").parse().unwrap_or_default(),
            #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a memory size")]
            memory_mib: memory_mib as u64,
            architecture: Some(match self.capability("CpuArchitectureType") {
                "Arm64" => Architecture::Arm64,
                _ => Architecture::Amd64,
            }),
            preference: FAMILIES
                .iter()
                .position(|known| known.eq_ignore_ascii_case(family) && !is_constrained),
            reference: family.to_owned(),
        }
    }
}

/// Excludes a size from automatic selection if its family's quota has no room for it, and another size can take its place.
/// Without an alternative the size stays, so that preflight names the quota to raise.
pub fn avoid_exhausted_families(sizes: &mut [MachineType], quotas: &BTreeMap<String, Quota>) {
    let has_room = |size: &MachineType| {
        quotas
            .get(&size.reference.to_lowercase())
            .is_none_or(|quota| quota.used + u64::from(size.cpus) <= quota.limit)
    };
    let (available, exhausted): (Vec<_>, Vec<_>) =
        sizes.iter_mut().filter(|size| size.preference.is_some()).partition(|size| has_room(size));
    for size in exhausted {
        let has_alternative = available.iter().any(|other| {
            other.architecture == size.architecture
                && other.cpus >= size.cpus
                && other.memory_mib >= size.memory_mib
        });
        if has_alternative {
            size.preference = None;
        }
    }
}

/// A pinned image.
pub enum Image<'a> {
    Marketplace {
        publisher: &'a str,
        offer: &'a str,
        sku: &'a str,
        version: &'a str,
    },
    /// The resource ID of a managed image or a gallery image version.
    Resource(&'a str),
}

impl<'a> Image<'a> {
    pub fn parse(id: &'a str) -> Result<Self, Failure> {
        match id.split(':').collect::<Vec<_>>()[..] {
            [publisher, offer, sku, version] => Ok(Self::Marketplace { publisher, offer, sku, version }),
            [_] if id.starts_with("/subscriptions/") => Ok(Self::Resource(id)),
            _ => Err(missing_image(id)),
        }
    }

    /// The `imageReference` of a machine.
    pub fn reference(&self) -> Value {
        match self {
            Self::Marketplace { publisher, offer, sku, version } => {
                json!({ "publisher": publisher, "offer": offer, "sku": sku, "version": version })
            }
            Self::Resource(id) => reference(id),
        }
    }
}

fn missing_image(id: &str) -> Failure {
    Failure::invalid(format!("the image `{id}` does not exist in the region"))
        .with_hint("correct the site's `image` setting, or pin a newer image with `castrum upgrade --images`")
}

impl Azure {
    pub(crate) async fn sizes(&self) -> Result<&[Size], Failure> {
        let list = || async {
            let subscription = self.subscription_id();
            let region = &self.settings.region;
            let path =
                format!("{subscription}/providers/Microsoft.Compute/skus?$filter=location eq '{region}'");
            let mut sizes = Vec::new();
            for entry in self.arm.list(&path, SKU_API).await? {
                let sku: Sku = parse(&entry)?;
                let is_in_region = sku.locations.iter().any(|location| location.eq_ignore_ascii_case(region));
                if sku.resource_type == "virtualMachines" && is_in_region {
                    sizes.push(parse(&entry)?);
                }
            }
            if sizes.is_empty() {
                return Err(Failure::invalid(format!(
                    "the subscription has no machine sizes in the region `{region}`"
                ))
                .with_hint("choose a `region` that `az account list-locations` lists"));
            }
            Ok(sizes)
        };
        Ok(self.sizes.get_or_try_init(list).await?)
    }

    pub(crate) async fn region_zones(&self) -> Result<Vec<String>, Failure> {
        let zones: BTreeSet<_> = self.sizes().await?.iter().flat_map(Size::zones).collect();
        Ok(zones.into_iter().map(str::to_owned).collect())
    }

    /// The limited quotas of a resource provider in the region, by their API name in lower case.
    pub(crate) async fn quotas(
        &self,
        namespace: &str,
        version: &str,
    ) -> Result<BTreeMap<String, Quota>, Failure> {
        let usages = self.arm.list(&format!("{}/usages", self.region_path(namespace)), version).await?;
        let limited = usages.into_iter().filter_map(|Usage { name, limit, current_value }| {
            let key = name.value.to_lowercase();
            let name = name.localized_value.unwrap_or(name.value);
            Some((key, Quota { name, limit: limit.try_into().ok()?, used: current_value.try_into().ok()? }))
        });
        Ok(limited.collect())
    }

    fn versions_path(&self, publisher: &str, offer: &str, sku: &str) -> String {
        let region = self.region_path("Microsoft.Compute");
        format!("{region}/publishers/{publisher}/artifacttypes/vmimage/offers/{offer}/skus/{sku}/versions")
    }

    pub(crate) async fn newest_image(
        &self,
        release: &str,
        architecture: Architecture,
    ) -> Result<String, Failure> {
        let official = castrum_kit::images::vendor_image(release, architecture)?.azure.map(str::to_owned);
        let unknown = || {
            Failure::invalid(format!("no Azure image is known for `{release}`"))
                .with_hint("set the site's `image`")
        };
        let image = self.settings.image.clone().or(official).ok_or_else(unknown)?;
        let [publisher, offer, sku] = image.split(':').collect::<Vec<_>>()[..] else {
            self.image(&image).await?;
            return Ok(image);
        };
        let versions: Vec<ImageVersion> =
            self.arm.get(&self.versions_path(publisher, offer, sku), COMPUTE_API).await?.unwrap_or_default();
        let numbers =
            |version: &&str| version.split('.').map(|part| part.parse::<u64>().ok()).collect::<Vec<_>>();
        let newest = versions.iter().map(|version| version.name.as_str()).max_by_key(numbers);
        Ok(format!("{image}:{}", newest.ok_or_else(|| missing_image(&image))?))
    }

    /// The description of a pinned image.
    pub(crate) async fn image(&self, id: &str) -> Result<ImageProperties, Failure> {
        let (path, api_version) = match Image::parse(id)? {
            Image::Marketplace { publisher, offer, sku, version } => {
                (format!("{}/{version}", self.versions_path(publisher, offer, sku)), COMPUTE_API)
            }
            Image::Resource(id) if id.contains("/galleries/") => (id.to_owned(), GALLERY_API),
            Image::Resource(id) => (id.to_owned(), COMPUTE_API),
        };
        let image: Body<_> = self.arm.get(&path, api_version).await?.ok_or_else(|| missing_image(id))?;
        Ok(image.properties)
    }
}
