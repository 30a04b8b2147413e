//! The state of a cluster and of its nodes.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use castrum_engine::ops::{BackupHealth, Diagnosis, SiteFailure};
use castrum_model::boot_log::BootDiagnosis;
use castrum_model::names::{
    ClusterId, ClusterName, ComponentName, GroupName, NodeName, ResourcePath, Role, SiteName, Timestamp,
};
use castrum_model::preflight::PreflightFailure;
use castrum_model::resource::{ObservedResource, UnobservedSite};
use castrum_model::status::NodeStatus;
use castrum_planner::health::{HealthReport, RootCause};
use castrum_planner::plan::{Blocked, PlanFailure, Progress};
use castrum_planner::software::ReleaseInfo;
use castrum_software::kubernetes::overview::Overview;
use schemars::JsonSchema;
use serde::Serialize;

use crate::view::blocked::SimilarWaits;
use crate::view::health::{ComponentCounts, NodeAvailability};
use crate::view::logs::Log;

#[derive(Serialize, JsonSchema)]
pub struct Cluster<'a> {
    pub id: &'a ClusterId,
    pub name: &'a ClusterName,
}

#[derive(Serialize, JsonSchema)]
pub struct Status<'a> {
    pub cluster: Cluster<'a>,
    /// Describes only the platform.
    pub progress: Progress,
    pub health: HealthReport<'a>,
    pub causes: Vec<RootCause>,
    pub software: &'a [ReleaseInfo],
    /// Null for a simulated cluster, and for a stack without Kubernetes.
    pub backups: Option<&'a BackupHealth>,
    pub now: Timestamp,
    /// When the providers were observed.
    pub taken_at: Timestamp,
    pub nodes: Vec<Node<'a>>,
    pub components: Vec<Component<'a>>,
    pub endpoints: Vec<Endpoint<'a>>,
    /// The virtual address of Ingresses and `LoadBalancer` Services, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ingress_address: Option<Ipv4Addr>,
    pub warnings: Vec<Warning<'a>>,
    /// One sentence for each Kubernetes object that breaks a rule of the platform, such as an Ingress that is not served,
    /// or that impairs the cluster, such as a webhook without a server.
    pub refusals: &'a [String],
    /// The number of steps that are due now.
    pub steps: usize,
    pub failures: &'a [PlanFailure],
    pub waits: Vec<SimilarWaits>,
    pub logs: Vec<Log<'a>>,
    pub unobserved: &'a [UnobservedSite],
    pub diagnoses: &'a [Diagnosis],
}

#[derive(Serialize, JsonSchema)]
pub struct NodeAgent<'a> {
    pub state: &'a str,
    pub heartbeat_at: Option<Timestamp>,
    pub age_ms: Option<u64>,
}

#[derive(Serialize, JsonSchema)]
pub struct HealthyCount {
    pub healthy: usize,
    pub total: usize,
}

#[derive(Serialize, JsonSchema)]
pub struct Node<'a> {
    pub name: &'a NodeName,
    pub role: Role,
    pub group: &'a GroupName,
    pub site: &'a SiteName,
    pub address: Option<IpAddr>,
    pub machine: String,
    pub agent: NodeAgent<'a>,
    /// The generation of the manifest that the node has applied.
    pub generation: Option<u64>,
    /// The newest generation on the masters.
    pub published: Option<u64>,
    pub components: HealthyCount,
    pub healthy: bool,
    /// By their use.
    pub certificates: BTreeMap<&'a str, Certificate<'a>>,
    pub availability: NodeAvailability<'a>,
    pub problem: Option<String>,
}

#[derive(Serialize, JsonSchema)]
pub struct Certificate<'a> {
    pub from: Timestamp,
    pub until: Timestamp,
    /// `valid`, `expiring` or `expired`.
    pub expiry: &'a str,
}

#[derive(Serialize, JsonSchema)]
pub struct Component<'a> {
    pub name: &'a ComponentName,
    pub category: String,
    pub wave: u32,
    pub version: Option<String>,
    pub nodes: ComponentCounts,
}

#[derive(Serialize, JsonSchema)]
pub struct Endpoint<'a> {
    pub resource: &'a ResourcePath,
    pub site: &'a SiteName,
    pub role: Role,
    pub address: String,
    pub ports: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
pub struct Warning<'a> {
    pub message: &'a str,
    pub hint: &'a str,
    pub nodes: Vec<&'a NodeName>,
}

#[derive(Serialize, JsonSchema)]
pub struct NodeDetails<'a> {
    #[serde(flatten)]
    pub node: Node<'a>,
    pub labels: &'a BTreeMap<String, String>,
    pub resource: Option<&'a ObservedResource>,
    pub status: Option<&'a NodeStatus>,
    pub failures: Vec<PlanFailure>,
    pub waits: Vec<Blocked>,
    pub diagnoses: &'a [Diagnosis],
    pub boot: Option<&'a BootDiagnosis>,
}

#[derive(Serialize, JsonSchema)]
pub struct NodePreflight<'a> {
    pub name: &'a NodeName,
    pub role: Role,
    pub state: String,
    pub blocked: bool,
    pub attempts: Option<u32>,
    pub failures: &'a [PreflightFailure],
    /// Why the node has not been checked.
    pub unmeasured: Option<Advice>,
}

#[derive(Serialize, JsonSchema)]
pub struct Advice {
    pub message: String,
    pub hint: String,
}

#[derive(Serialize, JsonSchema)]
pub struct Preflight<'a> {
    pub cluster: Cluster<'a>,
    /// Whether nothing blocks the installation.
    pub clear: bool,
    pub clocks: &'a [PreflightFailure],
    pub paths: Vec<NetworkPath<'a>>,
    pub sites: &'a [SiteFailure],
    /// Why the backup bucket cannot be listed.
    pub bucket: Option<Advice>,
    pub nodes: Vec<NodePreflight<'a>>,
}

#[derive(Serialize, JsonSchema)]
pub struct PathMeasurement<'a> {
    pub node: &'a NodeName,
    pub peer: &'a NodeName,
    pub rtt_ms: Option<f64>,
    pub mtu: Option<u32>,
    pub interface_mtu: Option<u32>,
    pub mtu_black_hole: Option<bool>,
}

/// The path between two sites.
#[derive(Serialize, JsonSchema)]
pub struct NetworkPath<'a> {
    pub from: &'a SiteName,
    pub to: &'a SiteName,
    pub state: &'a str,
    #[serde(flatten)]
    pub measurement: Option<PathMeasurement<'a>>,
}

/// The objects that the user of a kubeconfig may see.
#[derive(Serialize, JsonSchema)]
pub struct UserStatus<'a> {
    pub user: &'a str,
    pub server: &'a str,
    #[serde(flatten)]
    pub overview: &'a Overview,
}
