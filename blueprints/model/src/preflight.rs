//! Preflight: checks that a machine meets the stack's requirements before any component is installed.
//!
//! ```text
//! stack.yaml: requirements ──summed per role──▶ manifest ──▶ the agent takes Measurements
//!                                                                         │
//! plan: wait, or fail the node ◀── status: PreflightReport ◀── evaluate_requirements
//! ```
//!
//! The stack declares the requirements, the node agent measures, and this module decides what is a failure. A
//! value that could not be measured is a failure. Each failure has a hint. The planner separately compares
//! the CLI's clock with the nodes' clocks.

mod conflicts;
mod evaluate;
mod paths;
mod platform;
mod requirements;
mod resources;

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::diagnostic::Severity;
use crate::names::{Digest, NodeName, Timestamp};
use crate::network::Port;

pub use conflicts::{CONFLICTS_SCRIPT, Conflict, Sign};
pub use evaluate::{CLOCK_HINT, CLOCK_WARNING_MS, ROUTE_HINT, clock_severity, evaluate_requirements};
pub use paths::{PathMtu, PathState, SitePath};
pub use platform::{PLATFORM_SCRIPT, Platform};
pub use requirements::{ComponentRequirements, KernelRequirement, Recommendation, Requirements, ServedPort};
pub use resources::RESOURCES_SCRIPT;

/// A category of preflight checks. Each name is valid in a blueprint's `preflight.ignore`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display, strum::VariantArray, strum::VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub enum PreflightCategory {
    Cpus,
    Memory,
    Disk,
    Inodes,
    /// Kernel modules, file systems, cgroup controllers and sysctl values.
    Kernel,
    /// Ports that another process already uses.
    Ports,
    /// Connectivity between this node and its peers, in both directions.
    Reach,
    /// Whether full-size packets pass between nodes.
    Mtu,
    Clock,
    /// Existing software that a component would break or take over.
    Conflicts,
    /// The CPU architecture, systemd, the C library and installed programs.
    Os,
    /// Routes of an existing host that overlap a container range.
    Routes,
    /// The rules of ufw or firewalld on an existing host.
    Firewall,
}

impl PreflightCategory {
    pub const ALL: &[Self] = strum::VariantArray::VARIANTS;
}

/// A requirement that a node does not meet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PreflightFailure {
    pub category: PreflightCategory,
    pub severity: Severity,
    /// One line with the measured and the required value.
    pub message: String,
    /// One sentence on how to fix the failure.
    pub hint: String,
    /// The other node, if the failure is between two nodes and either could be the cause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<NodeName>,
}

/// The requirements for the machines of a role, as stored in their manifests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preflight {
    /// The digest of the requirements, which a [`PreflightReport`] refers to.
    pub digest: Digest,
    pub requirements: Requirements,
}

impl Preflight {
    pub fn new(requirements: Requirements) -> Self {
        // Rewording the name or the hint of a conflict must not change the digest. Neither must a new group,
        // whose own nodes measure the new paths.
        let signs: Vec<_> = requirements.conflicts.iter().map(|conflict| &conflict.signs).collect();
        let rest = Requirements { conflicts: Vec::new(), sites: BTreeMap::new(), ..requirements.clone() };
        let digest = Digest::of_json(&(rest, signs));
        Self { digest, requirements }
    }
}

/// The result of a node's preflight checks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PreflightReport {
    pub requirements_digest: Digest,
    /// When the checks ran, by the node's clock.
    pub at: Timestamp,
    /// How many times these requirements have been checked.
    pub attempt: u32,
    /// The unmet requirements; empty if all checks passed.
    pub failures: Vec<PreflightFailure>,
    /// The measured paths to other sites, including those that passed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<SitePath>,
    /// Whether the report blocks the installation: the node has no components yet, and some failure is an
    /// error.
    #[serde(default)]
    pub blocks_install: bool,
}

impl PreflightReport {
    pub fn errors(&self) -> impl Iterator<Item = &PreflightFailure> {
        self.failures.iter().filter(|failure| failure.severity == Severity::Error)
    }

    /// The errors, except those between this node and one of `failed_peers`.
    pub fn errors_excluding<'a>(
        &'a self,
        failed_peers: &'a BTreeSet<NodeName>,
    ) -> impl Iterator<Item = &'a PreflightFailure> {
        self.errors().filter(|failure| failure.peer.as_ref().is_none_or(|peer| !failed_peers.contains(peer)))
    }

    /// The missing kernel features that the node runs without.
    pub fn kernel_warnings(&self) -> impl Iterator<Item = &PreflightFailure> {
        let warnings = self.failures.iter().filter(|failure| failure.severity == Severity::Warning);
        warnings.filter(|failure| failure.category == PreflightCategory::Kernel)
    }

    pub fn error_peers(&self) -> impl Iterator<Item = &NodeName> {
        self.errors().filter_map(|failure| failure.peer.as_ref())
    }

    /// One line with the first error and the number of further errors; `None` if there are only warnings.
    pub fn summary(&self) -> Option<String> {
        let first = self.errors().next()?;
        let message = format!("{}: {}", first.category, first.message);
        Some(match self.errors().count() - 1 {
            0 => message,
            more => format!("{message} (and {more} more)"),
        })
    }
}

/// The node agent's measurements of its machine. A missing value could not be measured.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Measurements {
    /// Whether the node has no components yet. Conflicts, disks, ports and peers are checked only on such a node,
    /// because installed components would themselves occupy the disk space and the ports.
    pub is_fresh: bool,
    pub millicpus: Option<u64>,
    pub memory_mib: Option<u64>,
    /// The file system of each directory.
    pub disks: BTreeMap<String, DiskMeasurement>,
    /// For each kernel requirement: 1 if present, 0 if absent, or the sysctl value.
    pub kernel: BTreeMap<KernelRequirement, u64>,
    /// For each port, the process that uses it; `None` if the port is free.
    pub ports: BTreeMap<Port, Option<String>>,
    /// The output of [`CONFLICTS_SCRIPT`].
    pub conflicts: Option<String>,
    /// The output of [`PLATFORM_SCRIPT`].
    pub platform: Option<String>,
    /// Connectivity to each peer that was up.
    pub peers: BTreeMap<NodeName, PeerMeasurement>,
    /// The paths to a few nodes of each other site that were up.
    pub paths: Vec<SitePath>,
}

/// Measured connectivity between this node and one peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerMeasurement {
    /// Why the peer's node agent was unreachable; `None` if it responded.
    pub agent_error: Option<String>,
    /// How far the peer's clock is ahead of this node's, in milliseconds.
    pub ahead_ms: i64,
    /// The results of probing the peer's ports from this node.
    pub outbound: BTreeMap<Port, Reachability>,
    /// The results of probing this node's ports from the peer.
    pub inbound: BTreeMap<Port, Reachability>,
    /// Whether full-size packets reach the peer; `None` if that could not be tested.
    pub mtu_outbound: Option<bool>,
    /// Whether full-size packets from the peer reach this node.
    pub mtu_inbound: Option<bool>,
}

/// The result of probing a port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reachability {
    /// A process responded.
    Open,
    /// The machine responded that nothing listens. This passes, because the component is not installed yet.
    Closed,
    /// The probe timed out, or was rejected on the way.
    Blocked(String),
}

/// The file system that contains, or will contain, a directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskMeasurement {
    /// The device number, which identifies the file system.
    pub device: u64,
    pub free_mib: u64,
    /// Free inodes; `None` if the file system has no inode limit.
    pub free_inodes: Option<u64>,
}

/// The longest delay before failed preflight checks run again, in milliseconds.
pub const PREFLIGHT_RETRY_MS: u64 = 5_000;
