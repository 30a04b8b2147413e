//! The images in a master's registry.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One push of a container image. The pushes of a tag sort by time.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
pub struct StoredImage {
    pub name: String,
    pub tag: String,
    /// In Unix milliseconds.
    pub pushed: u64,
    pub digest: String,
    /// The compressed size. Images may share layers.
    pub bytes: u64,
    /// Whether a later push has taken the tag, so that the image is available only by its digest.
    #[serde(default)]
    pub superseded: bool,
}
