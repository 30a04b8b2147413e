//! Cordon and drain: whether a node accepts workload.
//!
//! The desired availability is pinned in the lock file and copied into the node's manifest. The node then
//! requests it from a master, which runs a script that the stack declares.

use std::collections::BTreeSet;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::names::{ComponentName, Timestamp};

/// Whether a node accepts workload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum Availability {
    /// The node accepts new workloads.
    #[default]
    Active,
    /// The node keeps its workloads and accepts no new ones.
    Cordoned,
    /// The node accepts no new workloads, and its workloads move to other nodes.
    Drained,
}

impl Availability {
    pub fn is_active(&self) -> bool {
        *self == Self::Active
    }
}

/// An operator's cordon or drain request, as pinned in the lock file.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PinnedAvailability {
    pub desired: Availability,
    pub since: Timestamp,
    pub reason: Option<String>,
    /// The drain timeout in seconds; `None` uses the blueprint's `timeouts.drain`.
    pub timeout_seconds: Option<u32>,
    /// Whether a drain counts as finished, instead of failed, if workloads still run after the timeout.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// A node's progress towards its desired availability. Omitted from the status of a node that is active and has
/// no availability change in progress.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AvailabilityStatus {
    pub desired: Availability,
    /// Whether a master has set the availability and, for a drain, no workload is left.
    pub reached: bool,
    /// The number of workloads on the node; `None` if they were not counted.
    pub workload: Option<u32>,
    /// One line on why the availability has not been reached.
    pub note: Option<String>,
}

/// The scripts that cordon, drain and remove nodes: template paths in a stack, and their text in a manifest.
///
/// Each runs as root with `sh -eu`, must be idempotent, and is killed after 45 seconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct AvailabilityScripts {
    /// Runs on a master: makes the node `$1` `active`, `cordoned` or `drained` (`$2`), without waiting. Prints
    /// `absent` if the node is not registered. A drain prints `workloads COUNT`, and is repeated until the count
    /// is 0. It may also print `blocker TEXT`, and `down` if the node cannot stop its workloads.
    pub set: String,
    /// Runs on a master: removes the node `$1`, even if it is up or already absent.
    pub remove: String,
    /// Components that must be healthy before a drained node accepts workloads again, besides this component
    /// and its dependencies. They must be able to become healthy on a drained node.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub uncordon_after: BTreeSet<ComponentName>,
}

impl AvailabilityScripts {
    pub fn scripts(&self) -> impl Iterator<Item = &String> {
        [&self.set, &self.remove].into_iter()
    }
}

/// The workloads that are left on a draining node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemainingWorkloads {
    pub count: u32,
    /// One line on what keeps a workload from leaving.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocker: Option<String>,
}

/// The decommissioning step that a master is asked to perform for a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DecommissionStep {
    /// Cancel the decommissioning and make the node active again.
    Cancel,
    /// Stop scheduling new workloads on the node.
    Cordon,
    /// Move the node's workloads to other nodes, then remove its membership.
    Drain,
    /// Remove the node's membership even if workloads still run on it.
    Force,
}

/// The memberships and workloads that remain of a node that is being decommissioned.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DecommissionProgress {
    /// The number of components in which the node is still registered.
    pub members: u32,
    /// The number of unfinished workloads in those components.
    pub workload: u32,
    /// One line on what keeps a workload from leaving.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocker: Option<String>,
}

/// The outcome of the node's last request to set its availability in one component.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AvailabilityRequest {
    /// The node has made no request, and has been active since it joined.
    #[default]
    NotRequested,
    /// A master has set this availability.
    Granted(Availability),
    /// The node sent a request and received no response.
    Unconfirmed,
}

impl AvailabilityRequest {
    /// Whether the outcome of the request shows that the node has `availability`.
    pub fn confirms(self, availability: Availability) -> bool {
        match self {
            Self::NotRequested => availability.is_active(),
            Self::Granted(granted) => granted == availability,
            Self::Unconfirmed => false,
        }
    }
}
