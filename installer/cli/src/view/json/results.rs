//! The results of the other commands.

use std::collections::BTreeMap;

use castrum_config::document;
use castrum_config::document::explain::Explanation;
use castrum_engine::ops::Kubeconfig;
use castrum_image::Target;
use castrum_model::names::Digest;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

#[derive(Serialize, JsonSchema)]
pub struct Edge<'a> {
    pub from: &'a str,
    pub needs: &'a str,
}

/// The value for a site's `image`.
#[derive(Serialize, JsonSchema)]
pub struct ImageFile<'a> {
    pub path: String,
    pub sha256: &'a Digest,
}

#[derive(Serialize, JsonSchema)]
pub struct BuiltImage<'a> {
    pub target: Target,
    pub release: &'a str,
    pub dir: String,
    pub files: &'a BTreeMap<String, Digest>,
    pub image: ImageFile<'a>,
}

#[derive(Serialize, JsonSchema)]
pub struct FieldHelp<'a> {
    pub field: &'a Explanation,
    /// The JSON schema of blueprints, if no field was named.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema: Option<Value>,
}

#[derive(Serialize, JsonSchema)]
pub struct WrittenKubeconfig<'a> {
    pub path: String,
    #[serde(flatten)]
    pub issued: &'a Kubeconfig,
}

#[derive(Serialize, JsonSchema)]
pub struct ErrorReport<'a> {
    /// The message, followed by its causes.
    pub error: Vec<&'a str>,
    pub hints: &'a [String],
    /// The exit code.
    pub code: u8,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub findings: Option<&'a [document::Finding]>,
}
