//! The pins of the software layer.

use std::collections::BTreeMap;

use castrum_model::names::{Digest, ReleaseName};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::LockedComponent;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SoftwarePins {
    /// The chart of each release. An entry stays until its release is uninstalled.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub charts: BTreeMap<ReleaseName, LockedChart>,
    /// The container images that are built from packages' recipes, by `NAME:TAG`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub images: BTreeMap<String, LockedContainerImage>,
}

impl SoftwarePins {
    /// Replaces all pins with `next`, and returns the former ones that changed or were removed.
    #[must_use]
    pub fn replace(&mut self, next: Self) -> Self {
        let mut former = std::mem::replace(self, next);
        former.charts.retain(|name, chart| self.charts.get(name) != Some(chart));
        former.images.retain(|name, image| self.images.get(name) != Some(image));
        former
    }

    pub fn is_empty(&self) -> bool {
        self.charts.is_empty() && self.images.is_empty()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LockedChart {
    /// The URL or path of the chart, or `castrum/NAME`.
    pub source: String,
    pub version: String,
    /// The digest of a downloaded archive, or of the files of a local or built-in chart.
    pub sha256: Digest,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LockedContainerImage {
    /// The digest of the recipe. If it changes, the packages are resolved again.
    pub recipe: Digest,
    /// The packages and the blob of each layer, lowest first.
    pub layers: Vec<LockedComponent>,
    /// The digest of the image's manifest; `None` until the image is built.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<Digest>,
}
