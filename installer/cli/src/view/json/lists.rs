//! The items of lists.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::backup::Backup;
use castrum_model::keys::RotationStage;
use castrum_model::names::{
    ComponentName, Digest, GroupName, NodeName, ResourceKind, ResourcePath, Role, SiteName, Timestamp,
};
use castrum_model::network::Protocol;
use castrum_model::resource::Capabilities;
use castrum_model::status::Verdict;
use castrum_provider::{Failure, PowerState};
use schemars::JsonSchema;
use serde::Serialize;

#[derive(Serialize, JsonSchema)]
pub struct Check<'a> {
    pub node: &'a NodeName,
    pub component: &'a ComponentName,
    pub check: &'a str,
    /// `COMPONENT/CHECK`.
    pub name: String,
    pub verdict: Verdict,
    pub since: Timestamp,
    pub age_ms: Option<u64>,
    pub at: Timestamp,
    pub output: &'a str,
    pub description: &'a str,
}

#[derive(Serialize, JsonSchema)]
pub struct Resource<'a> {
    pub path: &'a ResourcePath,
    pub site: &'a SiteName,
    pub kind: ResourceKind,
    pub name: &'a str,
    pub state: &'a str,
    pub id: Option<&'a String>,
    pub note: Option<&'a String>,
    pub power: Option<PowerState>,
    pub address: Option<String>,
    pub created_at: Option<Timestamp>,
}

/// Components that require only those of earlier waves.
#[derive(Serialize, JsonSchema)]
pub struct Wave<'a> {
    pub wave: u32,
    pub components: Vec<&'a ComponentName>,
    pub requires: BTreeSet<String>,
}

#[derive(Serialize, JsonSchema)]
pub struct PinnedPackage<'a> {
    pub component: &'a ComponentName,
    pub name: &'a str,
    pub version: &'a str,
    pub architecture: &'a str,
    pub size_bytes: u64,
    pub sha256: &'a Digest,
}

#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
pub enum Ports {
    One(u16),
    /// Such as `30000-32767`.
    Range(String),
}

#[derive(Serialize, JsonSchema)]
pub struct ListeningPort<'a> {
    pub port: Ports,
    pub protocol: Protocol,
    pub component: &'a str,
    pub purpose: &'a str,
    /// By the role of the listening node.
    #[serde(flatten)]
    pub sources: BTreeMap<&'a str, Option<BTreeSet<&'a str>>>,
}

/// A rule that a packet filter in front of the nodes needs.
#[derive(Serialize, JsonSchema)]
pub struct RequiredRule<'a> {
    pub group: &'a GroupName,
    pub role: Role,
    pub port: Ports,
    pub protocol: Protocol,
    pub from: &'a str,
    pub component: &'a str,
    pub purpose: &'a str,
}

#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
pub enum ListedBackup<'a> {
    Readable(&'a Backup),
    Unreadable { name: &'a str, error: &'a str },
}

#[derive(Serialize, JsonSchema)]
pub struct Provider<'a> {
    pub name: &'a str,
    /// Null for a built-in provider.
    pub path: Option<String>,
    pub version: Option<&'a str>,
    pub capabilities: Option<&'a Capabilities>,
    pub failure: Option<&'a Failure>,
}

/// A certificate authority, with the other keys of its generation.
#[derive(Serialize, JsonSchema)]
pub struct Authority<'a> {
    pub authority: &'a Digest,
    pub r#use: &'a str,
    pub from: Option<Timestamp>,
    pub until: Option<Timestamp>,
    pub verify_key: Option<&'a str>,
    pub login: Option<&'a str>,
    pub certificates: usize,
}

#[derive(Serialize, JsonSchema)]
pub struct IssuedCertificate<'a> {
    pub node: &'a NodeName,
    pub authority: Option<&'a Digest>,
    pub issued: Timestamp,
    pub until: Timestamp,
    pub expired: bool,
    pub in_use: &'a str,
}

#[derive(Serialize, JsonSchema)]
pub struct Keys<'a> {
    pub stage: RotationStage,
    pub rotation_started_at: Option<Timestamp>,
    pub authorities: Vec<Authority<'a>>,
    pub nodes: Vec<IssuedCertificate<'a>>,
    /// The public keys to which the keyring is encrypted, by name.
    pub administrators: BTreeMap<&'a str, &'a str>,
}
