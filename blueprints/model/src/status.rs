//! What a node says of itself. It flows to the masters and from there to whoever asks.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::availability::AvailabilityStatus;
use crate::manifest::Batch;
use crate::names::{ClusterId, ComponentName, Digest, NodeName, Timestamp};
use crate::preflight::Report;
use crate::trust::Validity;

/// The state of one node, in its own words.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// 1.
    pub format_version: u32,
    /// The cluster that the node believes to be in.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeName,
    /// The machine that the agent runs on; another one after a replacement.
    pub incarnation: String,
    /// The agent's version.
    pub agent_version: String,
    /// The digest of the agent's program, as it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent: Option<Digest>,
    /// The agent that the node should have run, and goes on without.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given_up: Option<GivenUp>,
    /// The kernel's boot id: another one after a reboot.
    pub boot_id: String,
    /// Grows with every status of one agent process; with `started_at` it orders them.
    pub sequence: u64,
    /// When the agent process started, by the node's clock.
    pub started_at: Timestamp,
    /// When this was said, by the node's clock.
    pub at: Timestamp,
    /// The generation that the agent holds; 0 before the first.
    pub generation: u64,
    /// The content of that generation.
    pub content: Option<Digest>,
    /// The state of each component that the node holds.
    pub components: BTreeMap<ComponentName, ComponentStatus>,
    /// The blobs that the node has verified and serves.
    pub blobs: BTreeSet<Digest>,
    /// How long the certificates that it shows and trusts hold, by what each is for.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub certificates: BTreeMap<CertificateUse, Validity>,
    /// The digest of the credentials of a manifest that its agent was started with; `None`: it has those that it joined with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<Digest>,
    /// What its machine lacks of what is asked for; `None` if that was not measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preflight: Option<Report>,
    /// The change that the node went back from, until something newer comes: what it runs is what it ran before.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fell_back: Option<FellBack>,
    /// What it could be recalled to from its last change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub way_back: Option<WayBack>,
    /// How far the node is with its availability, if that is not simply active.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub availability: Option<AvailabilityStatus>,
    /// What keeps the node from converging at all, if anything does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Since when something does, by the node's clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem_since: Option<Timestamp>,
}

/// What a certificate on a node is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CertificateUse {
    /// What its agent shows to others.
    Agent,
    /// What its components show to others.
    Components,
    /// The cluster's CA, which vouches for all of them.
    Authority,
}

impl CertificateUse {
    /// The word for it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Agent => "agent",
            Self::Components => "components",
            Self::Authority => "authority",
        }
    }
}

/// The way back from a change that a node got in a batch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WayBack {
    /// That batch.
    pub batch: Batch,
    /// What the change made otherwise on this node, with the digests of what was applied before.
    pub before: BTreeMap<ComponentName, Digest>,
}

/// A change that a node went back from, since it did not become well with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FellBack {
    /// The generation that brought it.
    pub generation: u64,
    /// What it made otherwise, with the digests of what would be applied.
    pub components: BTreeMap<ComponentName, Digest>,
    /// Why the node rolled back.
    pub why: RollbackReason,
    /// The last journal lines of the failed component's unit, if it crashed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub log: Vec<String>,
    /// When, by the node's clock.
    pub at: Timestamp,
}

impl FellBack {
    /// What must be otherwise before the change is another one: the component that was not well, or all, where it was none of those
    /// that the change is of.
    pub fn at_fault(&self) -> impl Iterator<Item = (&ComponentName, &Digest)> {
        let failed = self.why.component().filter(|name| self.components.contains_key(*name));
        self.components.iter().filter(move |(name, _)| failed.is_none_or(|failed| failed == *name))
    }
}

/// Why a change failed during its bake time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum RollbackReason {
    /// A component kept crashing, or did not become healthy in time.
    Unhealthy {
        /// The component.
        component: ComponentName,
        /// Its last phase; `None` if the agent never got to it.
        phase: Option<Phase>,
        /// The note of that phase.
        note: Option<String>,
    },
    /// The node was not drained in time, so nothing was restarted.
    DrainTimeout {
        /// The timeout.
        seconds: u32,
        /// The number of tasks that still ran, if they were counted.
        tasks: Option<u32>,
        /// Why the drain did not start, if that is known.
        note: Option<String>,
    },
}

impl RollbackReason {
    /// The component that failed, if the reason is about one.
    pub fn component(&self) -> Option<&ComponentName> {
        match self {
            Self::Unhealthy { component, .. } => Some(component),
            Self::DrainTimeout { .. } => None,
        }
    }
}

impl std::fmt::Display for RollbackReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Unhealthy { component, phase, note } => match (phase, note) {
                (Some(phase), Some(note)) => write!(f, "{component} {phase}: {note}"),
                (Some(phase), None) => write!(f, "{component} {phase}"),
                (None, _) => write!(f, "{component} was not begun"),
            },
            Self::DrainTimeout { seconds, tasks, note } => {
                write!(f, "it was not drained within {seconds} s: ")?;
                match tasks {
                    Some(1) => f.write_str("1 task is left"),
                    Some(count) => write!(f, "{count} tasks are left"),
                    None => f.write_str(note.as_deref().unwrap_or("no master has made it so")),
                }
            }
        }
    }
}

/// The state of one component on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComponentStatus {
    /// The [`digest`](crate::manifest::ComponentManifest::digest) of what is applied.
    pub applied: Digest,
    /// How far it is.
    pub phase: Phase,
    /// Since when it is in this phase.
    pub since: Timestamp,
    /// What is awaited or wrong, in a line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// The last result of each check.
    pub checks: BTreeMap<String, CheckResult>,
    /// How often its unit was restarted by the service manager.
    pub restarts: u32,
    /// Whether its unit keeps crashing soon after each start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub crash_loop: bool,
    /// The last journal lines of its unit, from a crash until the component is healthy again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub log: Vec<String>,
    /// The restore that was last laid down on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<String>,
    /// The change of its members that the node has made last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seated: Option<u64>,
    /// By which founding of it the node is a member; 0 by the first, or if it is none.
    #[serde(default, skip_serializing_if = "crate::manifest::is_first")]
    pub founding: u64,
}

/// How far a component is on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    /// Its blob is being fetched or unpacked.
    Fetching,
    /// Accounts, folders and config are being laid down.
    Preparing,
    /// It waits for another component of the same node.
    Waiting,
    /// Its unit is being started.
    Starting,
    /// It is becoming part of the cluster.
    Joining,
    /// It runs, and some check is not ok yet.
    Settling,
    /// It runs and every check is ok.
    Healthy,
    /// It ran and some check is not ok any more, or its unit failed.
    Failing,
}

impl Phase {
    /// The word for this phase.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Fetching => "fetching",
            Self::Preparing => "preparing",
            Self::Waiting => "waiting",
            Self::Starting => "starting",
            Self::Joining => "joining",
            Self::Settling => "settling",
            Self::Healthy => "healthy",
            Self::Failing => "failing",
        }
    }
}

impl std::fmt::Display for Phase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}

/// The last result of a check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckResult {
    /// The verdict. Unknown counts as failure.
    pub verdict: Verdict,
    /// Since when it is this verdict.
    pub since: Timestamp,
    /// When it was last run.
    pub at: Timestamp,
    /// What was seen, in a line.
    pub seen: String,
    /// Whether it was seen that this node leads the others.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leads: bool,
}

/// What a check found; only `Ok` opens a gate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    /// It holds.
    Ok,
    /// It holds, with something to look at.
    Warning,
    /// It does not hold.
    Critical,
    /// It could not be told: not run, not ended in time, not understood.
    Unknown,
}

impl Verdict {
    /// The word for this verdict.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warning => "warning",
            Self::Critical => "critical",
            Self::Unknown => "unknown",
        }
    }
}

impl std::fmt::Display for Verdict {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}

/// An agent that was tried on a node, and is not tried again until the manifest has named another one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GivenUp {
    /// Its program.
    pub agent: Digest,
    /// Why, in a line.
    pub reason: String,
}

/// The name of the check that every component with a unit has: the unit is active.
pub const UNIT_CHECK: &str = "unit";
