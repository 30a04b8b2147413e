//! The site settings that only AWS has.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The settings of an `aws` site.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct AwsSettings {
    /// The NAT gateways for machines without a public address: `single` or `per-zone`.
    pub(crate) gateways: Gateways,
    /// Selects the AMI, which is then pinned in the lock file. Defaults to the newest official image of each group's
    /// `os`.
    pub(crate) image: Option<ImageName>,
    /// How long a listing may miss a new resource, in milliseconds.
    #[serde(rename = "stale")]
    pub(crate) stale_ms: u64,
}

impl Default for AwsSettings {
    fn default() -> Self {
        Self { gateways: Gateways::Single, image: None, stale_ms: 10_000 }
    }
}

/// The number of NAT gateways.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Gateways {
    Single,
    PerZone,
}

/// Selects AMIs by owner and name.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
pub(crate) struct ImageName {
    /// The owner of the image: a 12-digit account ID in quotes, `self`, `amazon` or `aws-marketplace`.
    #[schemars(pattern("^([0-9]{12}|self|amazon|aws-marketplace)$"))]
    pub(crate) owner: String,
    /// The image name, in which `*` matches any text.
    #[schemars(length(min = 1), extend("examples" = ["base-*"]))]
    pub(crate) name: String,
}
