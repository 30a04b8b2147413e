//! The format of `castrum.lock`, which people review in pull requests.
//!
//! Each package has one line, and bundles refer to it by name, as in `Cargo.lock`. So an upgrade of a library changes
//! that line and the digests of the bundles that contain it.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::manifest::Blob;
use castrum_model::names::{ClusterId, ClusterName, ComponentName, Digest, ReleaseName, SiteName};
use castrum_model::os::{Architecture, unrecorded_release};
use castrum_model::package::LockedPackage;
use castrum_planner::record::{
    FORMAT_VERSION, Header, ImageKey, LockError, LockedChart, LockedComponent, LockedContainerImage,
    LockedImage, LockedSite, LockedStack, Pins, SoftwarePins,
};
use serde::{Deserialize, Serialize};
use serde_saphyr::{FlowMap, FlowSeq};

const COMMENT: &str =
    "# Castrum writes this file. Commit it with the blueprint, and change it with `castrum upgrade`.\n";

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct LockFile {
    format_version: u32,
    cluster_id: ClusterId,
    cluster_name: ClusterName,
    /// See [`super::KeyringPin`].
    #[serde(skip_serializing_if = "Option::is_none")]
    keyring_key: Option<String>,
    #[serde(default = "unrecorded_release")]
    default_os: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    defaults_version: Option<u32>,
    /// See [`Pins::patch_serial`].
    #[serde(skip_serializing_if = "Option::is_none")]
    patch_serial: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stack: Option<LockedStack>,
    /// The account of each site, and the node name of each listed host. They lead to the masters if the state is lost.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    sites: BTreeMap<SiteName, LockedSite>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    charts: BTreeMap<ReleaseName, FlowMap<LockedChart>>,
    /// One entry, for the architecture of the masters. It holds the builds for other architectures as variants.
    #[serde(default)]
    architectures: BTreeMap<Architecture, ArchitecturePins>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ArchitecturePins {
    #[serde(skip_serializing_if = "Option::is_none")]
    agent: Option<FlowMap<Blob>>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    agent_variants: BTreeMap<Architecture, FlowMap<Blob>>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    machine_images: BTreeMap<ImageKey, FlowMap<LockedImage>>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    components: BTreeMap<ComponentName, BundlePin>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    container_images: BTreeMap<String, ContainerImagePin>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    packages: PackageTable,
}

type PackageTable = BTreeMap<String, FlowMap<LockedPackage>>;

/// A [`LockedComponent`] whose packages are keys of the [`PackageTable`].
#[serde_with::skip_serializing_none]
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct BundlePin {
    source: Option<Digest>,
    release: Option<String>,
    packages: FlowSeq<Vec<String>>,
    bundle: Option<FlowMap<Blob>>,
    glibc: Option<FlowSeq<(u32, u32)>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    variants: BTreeMap<Architecture, BundlePin>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ContainerImagePin {
    recipe: Digest,
    #[serde(skip_serializing_if = "Option::is_none")]
    digest: Option<Digest>,
    layers: Vec<BundlePin>,
}

/// Leaves out what only the state has: the pins before the last upgrade, observed addresses, and the fingerprints of
/// variables and secrets.
pub(super) fn to_text(pins: &Pins, keyring_key: Option<String>) -> String {
    let keys = package_keys(pins);
    let bundle = |locked: &LockedComponent| BundlePin::new(locked, &keys);
    let binaries = ArchitecturePins {
        agent: pins.agent.clone().map(FlowMap),
        agent_variants: map_values(&pins.agent_variants, |agent| FlowMap(agent.clone())),
        machine_images: map_values(&pins.images, |image| FlowMap(image.clone())),
        components: map_values(&pins.components, bundle),
        container_images: map_values(&pins.software.images, |image| ContainerImagePin {
            recipe: image.recipe.clone(),
            digest: image.digest.clone(),
            layers: image.layers.iter().map(bundle).collect(),
        }),
        packages: keys.iter().map(|(&package, key)| (key.clone(), FlowMap(package.clone()))).collect(),
    };

    let file = LockFile {
        format_version: FORMAT_VERSION,
        cluster_id: pins.cluster_id.clone(),
        cluster_name: pins.cluster_name.clone(),
        keyring_key,
        default_os: pins.default_os.clone(),
        defaults_version: pins.defaults_version,
        patch_serial: pins.patch_serial,
        stack: pins.stack.clone(),
        sites: map_values(&pins.sites, |site| LockedSite { node_addresses: BTreeMap::new(), ..site.clone() }),
        charts: map_values(&pins.software.charts, |chart| FlowMap(chart.clone())),
        architectures: BTreeMap::from([(pins.architecture, binaries)]),
    };
    COMMENT.to_owned() + &serde_saphyr::to_string(&file).expect("pins are plain data")
}

pub(super) fn from_text(text: &str) -> Result<Pins, LockError> {
    let unreadable = |error: serde_saphyr::Error| LockError::Unreadable(error.to_string());
    serde_saphyr::from_str::<Header>(text).map_err(unreadable)?.check()?;
    let mut file: LockFile = serde_saphyr::from_str(text).map_err(unreadable)?;
    let (architecture, binaries) = file.architectures.pop_first().unwrap_or_default();
    if !file.architectures.is_empty() {
        return Err(LockError::Unreadable("`architectures` has more than one entry".to_owned()));
    }

    let mut components = BTreeMap::new();
    for (name, bundle) in binaries.components {
        components.insert(name, bundle.resolve(&binaries.packages)?);
    }
    let mut images = BTreeMap::new();
    for (name, ContainerImagePin { recipe, digest, layers }) in binaries.container_images {
        let layers =
            layers.into_iter().map(|layer| layer.resolve(&binaries.packages)).collect::<Result<_, _>>()?;
        images.insert(name, LockedContainerImage { recipe, layers, digest });
    }

    Ok(Pins {
        architecture,
        default_os: file.default_os,
        defaults_version: file.defaults_version,
        patch_serial: file.patch_serial,
        stack: file.stack,
        agent: binaries.agent.map(|agent| agent.0),
        agent_variants: map_values(&binaries.agent_variants, |agent| agent.0.clone()),
        sites: file.sites,
        images: map_values(&binaries.machine_images, |image| image.0.clone()),
        components,
        software: SoftwarePins { charts: map_values(&file.charts, |chart| chart.0.clone()), images },
        ..Pins::new(file.cluster_id, file.cluster_name)
    })
}

/// Parses only this entry's line, because every read of the keyring needs it.
pub(super) fn keyring_key(text: &str) -> Option<String> {
    let value = text.lines().find_map(|line| line.strip_prefix("keyring_key:"))?;
    Some(serde_saphyr::from_str(value).unwrap_or_default())
}

impl BundlePin {
    fn new(locked: &LockedComponent, keys: &BTreeMap<&LockedPackage, String>) -> Self {
        Self {
            source: locked.source.clone(),
            release: locked.release.clone(),
            packages: FlowSeq(locked.packages.iter().map(|package| keys[package].clone()).collect()),
            bundle: locked.bundle.clone().map(FlowMap),
            glibc: locked.glibc.map(FlowSeq),
            variants: map_values(&locked.variants, |variant| Self::new(variant, keys)),
        }
    }

    fn resolve(self, table: &PackageTable) -> Result<LockedComponent, LockError> {
        let packages = self.packages.0.iter().map(|key| match table.get(key) {
            Some(FlowMap(package)) => Ok(package.clone()),
            None => Err(LockError::Unreadable(format!("`packages` has no entry `{key}`"))),
        });
        let variants =
            self.variants.into_iter().map(|(architecture, pin)| Ok((architecture, pin.resolve(table)?)));
        Ok(LockedComponent {
            variants: variants.collect::<Result<_, LockError>>()?,
            source: self.source,
            release: self.release,
            packages: packages.collect::<Result<_, _>>()?,
            bundle: self.bundle.map(|bundle| bundle.0),
            glibc: self.glibc.map(|version| version.0),
        })
    }
}

/// The key of a package is its name. Further versions and builds of it get `NAME/2`, `NAME/3` and so on.
fn package_keys(pins: &Pins) -> BTreeMap<&LockedPackage, String> {
    let layers = pins.software.images.values().flat_map(|image| &image.layers);
    let builds = pins.components.values().chain(layers).flat_map(LockedComponent::builds);
    let packages: BTreeSet<_> = builds.flat_map(|locked| &locked.packages).collect();

    let mut counts = BTreeMap::new();
    let mut keys = BTreeMap::new();
    for package in packages {
        let name = &package.name;
        let count = counts.entry(name).or_insert(0);
        *count += 1;
        keys.insert(package, if *count == 1 { name.clone() } else { format!("{name}/{count}") });
    }
    keys
}

fn map_values<K: Ord + Clone, A, B>(map: &BTreeMap<K, A>, convert: impl Fn(&A) -> B) -> BTreeMap<K, B> {
    map.iter().map(|(key, value)| (key.clone(), convert(value))).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// One component for each version of the same library.
    fn pins(id: &str, versions: &[&str]) -> Pins {
        let mut pins = Pins::new(id.parse().unwrap(), "no".parse().unwrap());
        for (index, version) in versions.iter().enumerate() {
            let package = LockedPackage {
                name: "libstdc++6".to_owned(),
                version: (*version).to_owned(),
                architecture: "amd64".to_owned(),
                sha256: Digest::of(version.as_bytes()),
                size: 1,
                path: None,
            };
            let locked = LockedComponent {
                packages: vec![package],
                glibc: Some((2, 36)),
                ..LockedComponent::default()
            };
            pins.components.insert(format!("component-{index}").parse().unwrap(), locked);
        }
        pins
    }

    #[test]
    fn upgrade_of_a_shared_package_changes_one_line() {
        let [old, new] = ["1.9", "1.10"].map(|version| to_text(&pins("0123456789ab", &[version; 3]), None));
        assert_eq!(old.lines().zip(new.lines()).filter(|(old, new)| old != new).count(), 1, "{new}");
    }

    proptest! {
        #[test]
        fn text_that_looks_like_a_number_survives(id in "[01be]{12}", version in "[0-9][0-9e.:~+-]{0,5}") {
            let variants = Pins { architecture: Architecture::Arm64, ..pins(&id, &["1.11"]) };
            let mut pins = pins(&id, &[&version, "1.10"]);
            pins.set_variants(variants);
            prop_assert_eq!(from_text(&to_text(&pins, None)), Ok(pins));
        }
    }
}
