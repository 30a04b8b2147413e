//! Availability: whether a node takes workload. What is wanted is pinned in the lock file and stands in the node's manifest;
//! the node itself asks a master for it, by calls that the stack describes.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::call::Call;
use crate::names::Timestamp;

/// Whether a node takes workload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Availability {
    /// It takes workload.
    #[default]
    Active,
    /// It keeps what it has, and takes nothing more.
    Cordoned,
    /// It takes nothing more, and what it has goes elsewhere.
    Drained,
}

impl Availability {
    /// The word for it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Cordoned => "cordoned",
            Self::Drained => "drained",
        }
    }

    /// Whether it is what nodes are unless somebody says otherwise.
    pub fn is_active(&self) -> bool {
        *self == Self::Active
    }
}

impl std::fmt::Display for Availability {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}

/// What somebody wants of a node, as the lock file pins it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PinnedAvailability {
    /// What is wanted.
    pub want: Availability,
    /// Since when.
    pub since: Timestamp,
    /// Why, in somebody's words.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// How many seconds its workload may take to end; `None`: what the blueprint's limits say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub patience_seconds: Option<u32>,
    /// Whether workload that does not end in time holds nothing up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub force: bool,
}

/// How far a node is with the availability that its manifest wants; said of any other than active, and on the way back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AvailabilityStatus {
    /// What the manifest wants.
    pub want: Availability,
    /// Whether it is so: a master has set it, and of a drained node's workload nothing is left.
    pub reached: bool,
    /// How much workload runs on the node, where that matters and was counted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<u32>,
    /// What hinders it, in a line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
}

/// How a component's workload is kept from a node, and sent away: calls on masters and on the node itself.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct AvailabilityCalls {
    /// On a master: finds the members that a node is known by.
    pub members: Members,
    /// On a master: sets the availability of one of them.
    pub set: SetAvailability,
    /// On the node: lists the workload that runs on it; the answer is a JSON array.
    pub workload: Call,
    /// How a node that leaves for good is seen off.
    pub leave: LeaveCalls,
}

/// How far a node that leaves for good is seen off by a master.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Leave {
    /// It does not leave after all, and takes workload again.
    Stay,
    /// It takes nothing more.
    Cordon,
    /// What it has goes elsewhere; once nothing runs there, it is no member any more.
    Drain,
    /// It is no member any more, whatever runs there.
    Force,
}

/// What is left of a node that leaves for good.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Left {
    /// As how many members it is known, over all components.
    pub members: u32,
    /// How much workload has not ended on them.
    pub workload: u32,
}

/// How members that leave for good are seen off: calls on a master.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct LeaveCalls {
    /// Where in each member it stands whether it is there. Of one that is not, nothing is waited for.
    pub alive: Sight,
    /// Lists the workload of a member as a JSON array; `${id}` in the URL is the member's.
    pub tasks: Call,
    /// Where in each task it stands how far it is (JSON pointer, RFC 6901).
    pub state: String,
    /// The states of tasks that have ended.
    pub ended: BTreeSet<String>,
    /// Makes a member one no more, also while it is there; `${id}` in the URL is the member's.
    pub forget: Call,
    /// On a node: tells which member it is itself.
    pub own: Call,
    /// Where in that answer its id stands.
    pub own_id: String,
}

/// A value that is looked for in an answer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Sight {
    /// Where it stands (JSON pointer, RFC 6901).
    pub pointer: String,
    /// What it is then.
    pub equals: Value,
}

/// How the members that a node is known by are found.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Members {
    /// Lists them as a JSON array; `${node}` in the URL is the node's name.
    pub call: Call,
    /// Where in each member its id stands (JSON pointer, RFC 6901).
    pub id: String,
    /// Where its version stands: whoever changes an older one is refused.
    pub version: String,
    /// Where that of it stands which can be changed.
    pub spec: String,
}

/// How a member's availability is set: its spec is read, one value in it changed, and the whole sent back.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct SetAvailability {
    /// Takes the changed spec as its body; `${id}` and `${version}` in the URL are the member's.
    pub call: Call,
    /// The value's key in the spec.
    pub key: String,
    /// The value for a node that takes workload.
    pub active: String,
    /// The value for a cordoned node.
    pub cordoned: String,
    /// The value for a drained node.
    pub drained: String,
}

impl SetAvailability {
    /// The component's own word for an availability.
    pub fn word(&self, availability: Availability) -> &str {
        match availability {
            Availability::Active => &self.active,
            Availability::Cordoned => &self.cordoned,
            Availability::Drained => &self.drained,
        }
    }
}

/// What was last asked of a master about the node's availability in what a component is for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Asked {
    /// Nothing: the node is active, as it joined.
    #[default]
    Nothing,
    /// This, and a master has set it.
    Granted(Availability),
    /// Something, and no answer was heard.
    Unsure,
}

impl Asked {
    /// Whether the node is known to have this availability.
    pub fn is(self, availability: Availability) -> bool {
        match self {
            Self::Nothing => availability.is_active(),
            Self::Granted(granted) => granted == availability,
            Self::Unsure => false,
        }
    }
}
