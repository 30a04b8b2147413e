//! The `pins` section of the lock file.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::manifest::Blob;
use castrum_model::names::{ClusterId, ClusterName, ComponentName, Digest, SiteName};
use castrum_model::package::LockedPackage;
use serde::{Deserialize, Serialize};

use super::{LockedSite, SoftwarePins};

/// The identity of a cluster, and the versions that it is built from.
///
/// A value is pinned by the first `apply` that needs it. After that, versions change through `upgrade` and `rollback`, or when
/// the stack declares another source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pins {
    /// The random ID that labels every resource of the cluster.
    pub cluster_id: ClusterId,
    /// The name of the cluster. A blueprint with another name is refused.
    pub cluster_name: ClusterName,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stack: Option<LockedStack>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent: Option<Blob>,
    /// The sites in use. A site that is removed from the blueprint stays here until it is empty.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sites: BTreeMap<SiteName, LockedSite>,
    /// The machine image of each site whose provider has images.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub images: BTreeMap<SiteName, LockedImage>,
    /// The images before the last image upgrade, for `rollback --images`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub previous_images: BTreeMap<SiteName, LockedImage>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub components: BTreeMap<ComponentName, LockedComponent>,
    /// The components that the last upgrade changed, as they were before it, for `rollback`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub previous_components: BTreeMap<ComponentName, LockedComponent>,
    /// The stack's version before the last upgrade, if that upgrade changed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_version: Option<String>,
    /// A keyed fingerprint of each secret that the blueprint gives to a component, by reference.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, Digest>,
    #[serde(default, skip_serializing_if = "SoftwarePins::is_empty")]
    pub software: SoftwarePins,
    /// The charts and images that the last upgrade changed, as they were before it.
    #[serde(default, skip_serializing_if = "SoftwarePins::is_empty")]
    pub previous_software: SoftwarePins,
}

impl Pins {
    pub(super) fn new(cluster_id: ClusterId, cluster_name: ClusterName) -> Self {
        Self {
            cluster_id,
            cluster_name,
            stack: None,
            agent: None,
            sites: BTreeMap::new(),
            images: BTreeMap::new(),
            previous_images: BTreeMap::new(),
            components: BTreeMap::new(),
            previous_components: BTreeMap::new(),
            previous_version: None,
            secrets: BTreeMap::new(),
            software: SoftwarePins::default(),
            previous_software: SoftwarePins::default(),
        }
    }

    /// Restores the images from before the last image upgrade, and returns the sites whose image changed. The previous images
    /// are consumed, so a second rollback does not undo the first.
    pub fn roll_back_images(&mut self) -> BTreeSet<SiteName> {
        let mut changed = BTreeSet::new();
        for (site, image) in std::mem::take(&mut self.previous_images) {
            if self.images.insert(site.clone(), image).is_some() {
                changed.insert(site);
            }
        }
        changed
    }
}

/// The pinned stack. `digest` covers all of the stack's files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockedStack {
    pub name: String,
    pub version: String,
    pub digest: Digest,
}

/// A machine image of a provider.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LockedImage {
    /// The OS release that was looked up, such as `debian-12`.
    pub release: String,
    pub id: String,
}

/// The pinned packages and bundle of a component.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LockedComponent {
    /// The digest of the source declaration in the stack. If it changes, the packages are resolved again.
    pub source: Option<Digest>,
    /// The Debian release that the packages come from. `None` means the nodes' own release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<String>,
    /// The packages, in order of name.
    #[serde(default)]
    pub packages: Vec<LockedPackage>,
    /// The bundle built from the packages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bundle: Option<Blob>,
}
