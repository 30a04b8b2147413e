//! Preflight: what a machine must have before anything of the platform is laid down on it.
//!
//! ```text
//! stack.yaml: demands of each component ──Demands::of(role)──▶ manifest ──▶ the agent measures: Measures
//!                                                                                     │
//!        plan: wait, or set the node aside ◀── status: Report ◀── judge(demands, measures): lacks
//! ```
//!
//! What is asked for is data of the stack, what was found is measured by the agent, and what counts as a failure is
//! decided here. What could not be measured counts as a failure. Each lack says what would mend it. The clock of the machine
//! that looks at all of them is compared with theirs by the planner.

mod conflicts;
mod evaluate;
mod requirements;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::diagnostic::Severity;
use crate::names::{Digest, NodeName, Timestamp};
use crate::network::Port;

pub use conflicts::{CONFLICTS_SCRIPT, Conflict, Sign};
pub use evaluate::{CLOCK_WARNING_MS, SET_CLOCK, clock_severity, judge};
pub use requirements::{ComponentDemands, Demands, KernelDemand, Lookup, Served};

/// What of a machine is looked at. Each word can stand in a blueprint's `preflight.ignore`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Subject {
    /// Processors.
    Cpus,
    /// Memory.
    Memory,
    /// Free space.
    Disk,
    /// Files that the file systems can still take.
    Inodes,
    /// What the kernel can do.
    Kernel,
    /// Names and addresses that must resolve.
    Names,
    /// Ports that somebody else holds.
    Ports,
    /// Ports of other nodes that must be reached, and own ones that they must reach.
    Reach,
    /// Whether packets of full size pass between nodes.
    Mtu,
    /// Whether the clocks of nodes agree.
    Clock,
    /// Existing software that a component would break or take over.
    Conflicts,
}

impl Subject {
    /// All of them.
    pub const ALL: [Self; 11] = [
        Self::Cpus,
        Self::Memory,
        Self::Disk,
        Self::Inodes,
        Self::Kernel,
        Self::Names,
        Self::Ports,
        Self::Reach,
        Self::Mtu,
        Self::Clock,
        Self::Conflicts,
    ];

    /// The word for it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Cpus => "cpus",
            Self::Memory => "memory",
            Self::Disk => "disk",
            Self::Inodes => "inodes",
            Self::Kernel => "kernel",
            Self::Names => "names",
            Self::Ports => "ports",
            Self::Reach => "reach",
            Self::Mtu => "mtu",
            Self::Clock => "clock",
            Self::Conflicts => "conflicts",
        }
    }
}

impl std::fmt::Display for Subject {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}

/// Something that a node lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lack {
    /// What it is about.
    pub subject: Subject,
    /// How bad it is.
    pub severity: Severity,
    /// What was found and what is asked for, in a line.
    pub said: String,
    /// What would mend it, in a sentence.
    pub remedy: String,
    /// The other node, where it is between two and cannot be told whose it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<NodeName>,
}

/// What the machines of a role are asked for, as it stands in their manifests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preflight {
    /// The digest of the demands: what a [`Report`] names as measured.
    pub of: Digest,
    /// The demands.
    pub demands: Demands,
}

impl Preflight {
    /// The demands with their digest.
    pub fn new(demands: Demands) -> Self {
        // Rewording the name or the hint of a conflict must not change the digest.
        let signs: Vec<_> = demands.conflicts.iter().map(|conflict| &conflict.signs).collect();
        let rest = Demands { conflicts: Vec::new(), ..demands.clone() };
        let of = Digest::of(&serde_json::to_vec(&(rest, signs)).expect("requirements serialize to JSON"));
        Self { of, demands }
    }
}

/// What a node found of itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The [digest](Preflight::of) of the demands that it was measured for.
    pub of: Digest,
    /// When, by the node's clock.
    pub at: Timestamp,
    /// How often it was measured for these demands.
    pub attempt: u32,
    /// What it lacks; nothing if all is well.
    pub lacks: Vec<Lack>,
    /// Whether this keeps everything from being laid down: nothing is on the node yet, and some lack is an error.
    #[serde(default)]
    pub holds: bool,
}

impl Report {
    /// The lacks that stop something.
    pub fn errors(&self) -> impl Iterator<Item = &Lack> {
        self.lacks.iter().filter(|lack| lack.severity == Severity::Error)
    }

    /// The errors that stop something although what is between this node and `excused` others is left to those.
    pub fn errors_beside<'a>(&'a self, excused: &'a BTreeSet<NodeName>) -> impl Iterator<Item = &'a Lack> {
        self.errors().filter(|lack| lack.peer.as_ref().is_none_or(|peer| !excused.contains(peer)))
    }

    /// The other nodes that some error is about.
    pub fn error_peers(&self) -> impl Iterator<Item = &NodeName> {
        self.errors().filter_map(|lack| lack.peer.as_ref())
    }

    /// The first error with how many more there are, in a line.
    pub fn summary(&self) -> Option<String> {
        let first = self.errors().next()?;
        let said = format!("{}: {}", first.subject, first.said);
        Some(match self.errors().count() - 1 {
            0 => said,
            more => format!("{said} (and {more} more)"),
        })
    }
}

/// What an agent measured of its machine. What is missing could not be measured.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Measures {
    /// Whether nothing of the platform is on the node yet. Disks and ports are of interest only then: later they are taken by
    /// the components themselves.
    pub bare: bool,
    /// Thousandths of processors that may be used.
    pub millicpus: Option<u64>,
    /// Memory that may be used, in MiB.
    pub memory_mib: Option<u64>,
    /// The file system of each folder.
    pub disks: BTreeMap<String, DiskSeen>,
    /// What the kernel has: 1 or 0, or the value of a setting.
    pub kernel: BTreeMap<KernelDemand, u64>,
    /// What each lookup gave, or why it gave nothing.
    pub names: BTreeMap<Lookup, Result<String, String>>,
    /// Who holds each port that cannot be listened on, or `None` for one that can.
    pub ports: BTreeMap<Port, Option<String>>,
    /// The output of [`CONFLICTS_SCRIPT`].
    pub conflicts: Option<String>,
    /// What is between this node and others that were up.
    pub peers: BTreeMap<NodeName, PeerSeen>,
}

/// What is between a node and another one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerSeen {
    /// Why its agent could not be asked, if that is so.
    pub silent: Option<String>,
    /// By how many milliseconds its clock is ahead of this node's.
    pub ahead_ms: i64,
    /// Its ports, as they are seen from this node.
    pub there: BTreeMap<Port, Reached>,
    /// This node's ports, as they are seen from there.
    pub here: BTreeMap<Port, Reached>,
    /// Whether full-size packets arrive there; `None` if nothing there could tell.
    pub full_there: Option<bool>,
    /// Whether full-size packets from there arrive.
    pub full_here: Option<bool>,
}

/// What became of a try to reach a port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reached {
    /// Somebody answered.
    Open,
    /// The machine answered that nothing listens. It is as good where nothing listens yet.
    Closed,
    /// Nothing came back, or a refusal on the way.
    Blocked(String),
}

/// The file system that a folder is, or will be, on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskSeen {
    /// Tells one file system from another.
    pub device: u64,
    /// Free space, in MiB.
    pub free_mib: u64,
    /// How many more files it takes; `None` if it sets no limit.
    pub free_inodes: Option<u64>,
}

/// A machine that lacks something is looked at again after this at the latest.
pub const PREFLIGHT_AGAIN_MS: u64 = 5_000;
