//! Cordon and drain: whether a node accepts workload.
//!
//! The desired availability is pinned in the lock file and copied into the node's manifest. The node then
//! requests it from a master, through HTTP calls that the stack declares.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::call::Call;
use crate::names::Timestamp;

/// Whether a node accepts workload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Availability {
    /// The node accepts new tasks.
    #[default]
    Active,
    /// The node keeps its tasks and accepts no new ones.
    Cordoned,
    /// The node accepts no new tasks, and its tasks move to other nodes.
    Drained,
}

impl Availability {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Cordoned => "cordoned",
            Self::Drained => "drained",
        }
    }

    pub fn is_active(&self) -> bool {
        *self == Self::Active
    }
}

impl std::fmt::Display for Availability {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}

/// An operator's cordon or drain request, as pinned in the lock file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PinnedAvailability {
    pub desired: Availability,
    pub since: Timestamp,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The drain timeout in seconds; `None` uses the blueprint's `timeouts.drain`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_seconds: Option<u32>,
    /// Whether a drain counts as finished, instead of failed, if tasks still run after the timeout.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// A node's progress towards its desired availability. Omitted from the status of a node that is active and has
/// no availability change in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AvailabilityStatus {
    pub desired: Availability,
    /// Whether a master has set the availability and, for a drain, no task is left.
    pub reached: bool,
    /// The number of tasks on the node; `None` if they were not counted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<u32>,
    /// One line on why the availability has not been reached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// The HTTP calls that cordon, drain and decommission a node in one component.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct AvailabilityCalls {
    /// Runs on a master: looks up the component's member records for a node.
    pub members: MemberLookup,
    /// Runs on a master: sets the availability of one member.
    pub set: SetAvailability,
    /// Runs on the node: lists the node's tasks as a JSON array.
    pub workload: Call,
    /// The calls that decommission a node.
    pub leave: DecommissionCalls,
}

/// The decommissioning step that a master is asked to perform for a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DecommissionStep {
    /// Cancel the decommissioning and make the node active again.
    Cancel,
    /// Stop scheduling new tasks on the node.
    Cordon,
    /// Move the node's tasks to other nodes, then remove its membership.
    Drain,
    /// Remove the node's membership even if tasks still run on it.
    Force,
}

/// The memberships and tasks that remain of a node that is being decommissioned.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DecommissionProgress {
    /// The number of member records for the node, over all components.
    pub members: u32,
    /// The number of unfinished tasks on those members.
    pub workload: u32,
}

/// The HTTP calls that a master makes to decommission a member.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct DecommissionCalls {
    /// Matches the record of a member that is up. The master does not wait for the tasks of a member that is
    /// down.
    pub alive: JsonMatch,
    /// Lists a member's tasks as a JSON array. `${id}` in the URL is the member ID.
    pub tasks: Call,
    /// The JSON pointer (RFC 6901) to the state in each task.
    pub state: String,
    /// The task states that count as finished.
    pub ended: BTreeSet<String>,
    /// Removes a member, even one that is up. `${id}` in the URL is the member ID.
    pub forget: Call,
    /// Runs on a node: returns the node's own member record.
    pub own: Call,
    /// The JSON pointer to the member ID in the response of `own`.
    pub own_id: String,
}

/// Matches one value in a JSON response.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JsonMatch {
    /// The JSON pointer (RFC 6901) to the value.
    pub pointer: String,
    /// The expected value.
    pub equals: Value,
}

/// How to look up a component's member records for a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct MemberLookup {
    /// Lists the members as a JSON array. `${node}` in the URL is the node name.
    pub call: Call,
    /// The JSON pointer (RFC 6901) to the ID in each member.
    pub id: String,
    /// The JSON pointer to the member's version. The component rejects an update that names an older version.
    pub version: String,
    /// The JSON pointer to the member's spec, the part that can be updated.
    pub spec: String,
}

/// How to set a member's availability: read its spec, change one value, and send the whole spec back.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct SetAvailability {
    /// Takes the changed spec as its body. `${id}` and `${version}` in the URL are those of the member.
    pub call: Call,
    /// The key of the availability in the spec.
    pub key: String,
    /// The value for an active node.
    pub active: String,
    /// The value for a cordoned node.
    pub cordoned: String,
    /// The value for a drained node.
    pub drained: String,
}

impl SetAvailability {
    /// The value that the component's API uses for `availability`.
    pub fn value_for(&self, availability: Availability) -> &str {
        match availability {
            Availability::Active => &self.active,
            Availability::Cordoned => &self.cordoned,
            Availability::Drained => &self.drained,
        }
    }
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
