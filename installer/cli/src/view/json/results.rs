//! The results of the other commands.

use std::collections::{BTreeMap, BTreeSet};

use castrum_config::document;
use castrum_config::document::explain::Explanation;
use castrum_engine::ops::{Kubeconfig, PowerAction};
use castrum_image::Target;
use castrum_model::names::{Digest, NodeName, ResourcePath};
use castrum_planner::recover;
use castrum_provider::conformance::CheckReport;
use castrum_provider::{PowerState, StageTime};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

use crate::view::graph::Vertex;

#[derive(Serialize, JsonSchema)]
pub struct Edge<'a> {
    pub from: &'a str,
    pub needs: &'a str,
}

#[derive(Serialize, JsonSchema)]
pub struct Graph<'a> {
    pub vertices: &'a [Vertex],
    pub edges: Vec<Edge<'a>>,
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
pub struct Recovery<'a> {
    /// `present` or `missing`.
    pub keyring: &'a str,
    pub findings: &'a [recover::Finding],
}

#[derive(Serialize, JsonSchema)]
pub struct CommandResult {
    pub changed: bool,
}

#[derive(Serialize, JsonSchema)]
pub struct FieldHelp<'a> {
    pub field: &'a Explanation,
    /// The JSON schema of blueprints, if no field was named.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema: Option<Value>,
}

#[derive(Serialize, JsonSchema)]
pub struct MetCondition<'a> {
    pub condition: &'a str,
    pub met: bool,
}

#[derive(Serialize, JsonSchema)]
pub struct WrittenKubeconfig<'a> {
    pub path: String,
    #[serde(flatten)]
    pub issued: &'a Kubeconfig,
}

#[derive(Serialize, JsonSchema)]
pub struct Power<'a> {
    pub node: &'a NodeName,
    pub action: PowerAction,
    pub before: PowerState,
    pub power: PowerState,
}

#[derive(Serialize, JsonSchema)]
pub struct Console<'a> {
    pub node: &'a NodeName,
    pub stages: &'a [StageTime],
    pub lines: &'a [String],
}

#[derive(Serialize, JsonSchema)]
pub struct ConsoleLine<'a> {
    pub node: &'a NodeName,
    pub line: &'a str,
}

#[derive(Serialize, JsonSchema)]
pub struct Cancellation<'a> {
    pub node: &'a NodeName,
    pub cancelled: bool,
}

#[derive(Serialize, JsonSchema)]
pub struct Password<'a> {
    pub name: &'a str,
    pub password: &'a str,
}

#[derive(Serialize, JsonSchema)]
pub struct ProviderCheck<'a> {
    pub provider: &'a str,
    pub checks: &'a [CheckReport],
    pub cleanup_error: Option<&'a String>,
}

#[derive(Serialize, JsonSchema)]
pub struct Version<'a> {
    pub version: &'a str,
}

#[derive(Serialize, JsonSchema)]
pub struct Dashboard<'a> {
    pub url: &'a str,
}

#[derive(Serialize, JsonSchema)]
pub struct Validation<'a> {
    pub file: &'a str,
    pub valid: bool,
    pub findings: &'a [document::Finding],
    /// The number of further findings.
    pub left_out: usize,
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

#[derive(Serialize, JsonSchema)]
pub struct DryRun<'a> {
    /// The resources that the command would delete.
    pub removals: &'a BTreeSet<ResourcePath>,
}
