//! The pinned packages and bundle of a component.

use std::collections::BTreeMap;

use castrum_model::manifest::Blob;
use castrum_model::names::Digest;
use castrum_model::os::Architecture;
use castrum_model::package::LockedPackage;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The pinned packages and bundle of a component.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LockedComponent {
    /// The digest of the source declaration in the stack. If it changes, the packages are resolved again.
    pub source: Option<Digest>,
    /// The Debian release that the packages come from. `None` means the default suite.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<String>,
    /// The packages, in order of name.
    #[serde(default)]
    pub packages: Vec<LockedPackage>,
    /// The bundle built from the packages.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bundle: Option<Blob>,
    /// The oldest glibc of a host that can run the bundle, as major and minor version. `None` if the bundle needs none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub glibc: Option<(u32, u32)>,
    /// The builds for other CPU architectures. They follow this pin: an upgrade or a rollback replaces them with it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub variants: BTreeMap<Architecture, LockedComponent>,
}

impl LockedComponent {
    /// This pin, followed by its variants.
    pub fn builds(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.variants.values())
    }
}
