//! The identity of a cluster, and the versions that it is built from.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use castrum_config::blueprint::{Blueprint, Group};
use castrum_model::manifest::Blob;
use castrum_model::names::{ClusterId, ClusterName, ComponentName, Digest, SiteName};
use castrum_model::os::{Architecture, RELEASE, unrecorded_release};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_with::{DeserializeFromStr, SerializeDisplay};

use super::components::LockedComponent;
use super::{LockedSite, SoftwarePins};

/// The identity of a cluster, and the versions that it is built from.
///
/// A value is pinned by the first `apply` that needs it. After that, versions change through `upgrade` and `rollback`, or when
/// the stack declares another source.
#[serde_with::skip_serializing_none]
#[serde_with::apply(BTreeMap => #[serde(default, skip_serializing_if = "BTreeMap::is_empty")])]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pins {
    /// The random ID that labels every resource of the cluster.
    pub cluster_id: ClusterId,
    /// The name of the cluster. A blueprint with another name is refused.
    pub cluster_name: ClusterName,
    /// The default OS release when the cluster was created. A newer default must not replace the machines.
    #[serde(default = "unrecorded_release")]
    pub default_os: String,
    /// The version of the stack's defaults when the cluster was created; `None` for a cluster from Castrum 0.1.0.
    /// Templates read it to apply a new default only to new clusters.
    pub defaults_version: Option<u32>,
    /// The CPU architecture of the masters, of `agent` and of `components`. Builds for other architectures are *variants*.
    #[serde(default)]
    pub architecture: Architecture,
    /// Digests of the values with which the last `apply` overrode the defaults of variables. A command that omits one is refused.
    pub variables: BTreeMap<String, Digest>,
    pub stack: Option<LockedStack>,
    pub agent: Option<Blob>,
    pub agent_variants: BTreeMap<Architecture, Blob>,
    /// The sites in use. A site that is removed from the blueprint stays here until it is empty.
    pub sites: BTreeMap<SiteName, LockedSite>,
    /// The machine images of the sites whose provider has images, one for each OS release.
    pub images: BTreeMap<ImageKey, LockedImage>,
    /// The images before the last image upgrade, for `rollback --images`.
    pub previous_images: BTreeMap<ImageKey, LockedImage>,
    pub components: BTreeMap<ComponentName, LockedComponent>,
    /// The components that the last upgrade changed, as they were before it, for `rollback`.
    pub previous_components: BTreeMap<ComponentName, LockedComponent>,
    /// The stack's version before the last upgrade, if that upgrade changed it.
    pub previous_version: Option<String>,
    /// The number of the last OS update; `None` before the first.
    pub os_update: Option<u32>,
    /// Counts the changes of versions by `watch`, which cannot write the lock file. It tells a lock file that has missed such a
    /// change from one that a person has reverted.
    pub patch_serial: Option<u32>,
    /// A keyed fingerprint of each secret that the blueprint gives to a component, by reference.
    pub secrets: BTreeMap<String, Digest>,
    #[serde(default, skip_serializing_if = "SoftwarePins::is_empty")]
    pub software: SoftwarePins,
    /// The charts and images that the last upgrade changed, as they were before it.
    #[serde(default, skip_serializing_if = "SoftwarePins::is_empty")]
    pub previous_software: SoftwarePins,
}

impl Pins {
    pub fn new(cluster_id: ClusterId, cluster_name: ClusterName) -> Self {
        Self {
            cluster_id,
            cluster_name,
            default_os: RELEASE.to_owned(),
            defaults_version: Some(1),
            architecture: Architecture::default(),
            variables: BTreeMap::new(),
            stack: None,
            agent: None,
            agent_variants: BTreeMap::new(),
            sites: BTreeMap::new(),
            images: BTreeMap::new(),
            previous_images: BTreeMap::new(),
            components: BTreeMap::new(),
            previous_components: BTreeMap::new(),
            previous_version: None,
            os_update: None,
            patch_serial: None,
            secrets: BTreeMap::new(),
            software: SoftwarePins::default(),
            previous_software: SoftwarePins::default(),
        }
    }

    /// Takes the versions that a lock file pins. If they differ from these, `rollback` returns to these.
    ///
    /// A pin that the lock file lacks stays, because the cluster may still run it. So do the sites, which may hold resources.
    /// So do the versions that `watch` may change, if it has changed any since the lock file was written.
    pub fn take_versions(&mut self, mut locked: Self) {
        if locked.patch_serial < self.patch_serial {
            locked.stack.clone_from(&self.stack);
            locked.components.clear();
            locked.software.images.clear();
        } else {
            self.patch_serial = locked.patch_serial;
        }

        let mut images = locked.images;
        // An image's ID is valid only in the account and region in which it was looked up.
        images.retain(|key, _| {
            let sites = self.sites.get(&key.site).zip(locked.sites.get(&key.site));
            sites.is_some_and(|(applied, locked)| applied.identity == locked.identity)
        });
        self.previous_images.extend(overwrite(&mut self.images, images));

        let components = overwrite(&mut self.components, locked.components);
        let software = SoftwarePins {
            charts: overwrite(&mut self.software.charts, locked.software.charts),
            images: overwrite(&mut self.software.images, locked.software.images),
        };
        if !components.is_empty() || !software.is_empty() {
            let version = |stack: &Option<LockedStack>| stack.as_ref().map(|stack| stack.version.clone());
            self.previous_version =
                version(&self.stack).filter(|applied| Some(applied) != version(&locked.stack).as_ref());
            self.previous_components = components;
            self.previous_software = software;
        }

        self.default_os = locked.default_os;
        self.defaults_version = locked.defaults_version;
        self.stack = locked.stack.or(self.stack.take());
        self.agent = locked.agent.or(self.agent.take());
        self.agent_variants.extend(locked.agent_variants);
    }

    /// See [`LockedStack::emulated_version`].
    pub fn emulated_version(&self) -> Option<&str> {
        self.stack.as_ref()?.emulated_version.as_deref()
    }

    pub fn set_emulated_version(&mut self, version: Option<&str>) {
        if let Some(stack) = &mut self.stack {
            stack.emulated_version = version.map(str::to_owned);
        }
    }

    /// The pin of a component for `architecture`.
    pub fn component(&self, name: &ComponentName, architecture: Architecture) -> Option<&LockedComponent> {
        let locked = self.components.get(name)?;
        if architecture == self.architecture { Some(locked) } else { locked.variants.get(&architecture) }
    }

    /// The node agent and the components of another `architecture`, as if they were the only ones.
    #[must_use]
    pub fn variants(&self, architecture: Architecture) -> Self {
        let variant = |locked: &LockedComponent| locked.variants.get(&architecture).cloned();
        let components =
            self.components.iter().filter_map(|(name, locked)| Some((name.clone(), variant(locked)?)));
        Self {
            architecture,
            stack: self.stack.clone(),
            agent: self.agent_variants.get(&architecture).cloned(),
            components: components.collect(),
            ..Self::new(self.cluster_id.clone(), self.cluster_name.clone())
        }
    }

    /// Takes the masters' architecture from the blueprint, and drops the variants that no node needs.
    pub fn select_architectures(&mut self, blueprint: &Blueprint) {
        self.architecture = blueprint.master_architecture();
        let needed = blueprint.other_architectures();
        self.agent_variants.retain(|architecture, _| needed.contains_key(architecture));
        for locked in self.components.values_mut() {
            locked.variants.retain(|architecture, _| needed.contains_key(architecture));
        }
    }

    /// The inverse of [`Self::variants`].
    pub fn set_variants(&mut self, mut variants: Self) {
        let architecture = variants.architecture;
        self.agent_variants.remove(&architecture);
        self.agent_variants.extend(variants.agent.map(|agent| (architecture, agent)));
        for (name, locked) in &mut self.components {
            locked.variants.remove(&architecture);
            locked.variants.extend(variants.components.remove(name).map(|variant| (architecture, variant)));
        }
    }

    /// Restores the images from before the last image upgrade, and returns the sites whose image changed. The previous images
    /// are consumed, so a second rollback does not undo the first.
    pub fn roll_back_images(&mut self) -> BTreeSet<SiteName> {
        let mut changed = BTreeSet::new();
        for (key, image) in std::mem::take(&mut self.previous_images) {
            if self.images.insert(key.clone(), image).is_some() {
                changed.insert(key.site);
            }
        }
        changed
    }
}

/// Inserts `new` into `pins`, and returns the former values of the entries that changed.
fn overwrite<K: Ord + Clone, V: PartialEq>(pins: &mut BTreeMap<K, V>, new: BTreeMap<K, V>) -> BTreeMap<K, V> {
    let mut former = BTreeMap::new();
    for (key, value) in new {
        if pins.get(&key) != Some(&value)
            && let Some(old) = pins.insert(key.clone(), value)
        {
            former.insert(key, old);
        }
    }
    former
}

/// The pinned stack. `digest` covers all of the stack's files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LockedStack {
    pub name: String,
    pub version: String,
    /// The version before a minor upgrade that is not committed. Components that can emulate it run `version`, and the
    /// others still run this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub emulated_version: Option<String>,
    pub digest: Digest,
}

/// Identifies a pinned image. Written as `SITE/RELEASE`, followed by `/ARCHITECTURE` unless that is the default.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, SerializeDisplay, DeserializeFromStr)]
pub struct ImageKey {
    pub site: SiteName,
    pub release: String,
    pub architecture: Architecture,
}

impl ImageKey {
    pub fn of(blueprint: &Blueprint, group: &Group) -> Self {
        Self {
            site: group.site.clone(),
            release: blueprint.image_of(group).release,
            architecture: group.architecture,
        }
    }

    /// The keys of all groups, whether or not their providers have images.
    pub fn all(blueprint: &Blueprint) -> BTreeSet<Self> {
        blueprint.groups.values().map(|group| Self::of(blueprint, group)).collect()
    }
}

impl fmt::Display for ImageKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { site, release, architecture } = self;
        if architecture.is_default() {
            write!(f, "{site}/{release}")
        } else {
            write!(f, "{site}/{release}/{architecture}")
        }
    }
}

impl FromStr for ImageKey {
    type Err = <SiteName as FromStr>::Err;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let unrecorded = unrecorded_release();
        let (site, release) = text.split_once('/').unwrap_or((text, &unrecorded));
        let split =
            release.split_once('/').and_then(|(release, name)| Some((release, Architecture::named(name)?)));
        let (release, architecture) = split.unwrap_or((release, Architecture::default()));
        Ok(Self { site: site.parse()?, release: release.to_owned(), architecture })
    }
}

/// A machine image of a provider.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LockedImage {
    /// The OS release that was looked up, such as `debian-12`.
    pub release: String,
    pub id: String,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pins_without_a_platform_are_for_debian_12_on_amd64() {
        let image = |release| json!({ "release": release, "id": "a" });
        let images = json!({ "here": image("debian-12"), "here/rocky-9": image("rocky-9") });
        let written = json!({ "cluster_id": "0123456789ab", "cluster_name": "demo", "images": images });
        let pins: Pins = serde_json::from_value(written).unwrap();
        assert!(
            pins.images
                .iter()
                .all(|(key, image)| key.site.as_str() == "here" && key.release == image.release)
        );
        assert_eq!((pins.architecture, pins.default_os.as_str()), (Architecture::Amd64, "debian-12"));
        assert_eq!(pins.defaults_version, None);
    }
}
