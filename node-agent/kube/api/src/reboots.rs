//! The records through which nodes take turns to reboot. A node writes only its own [`Report`], and only the masters write the
//! [`RebootState`].

use std::collections::BTreeMap;

use castrum_model::names::{NodeName, Timestamp};
use serde::{Deserialize, Serialize};

/// The `ConfigMap` in the system namespace that has the [`RebootState`] under [`DATA_KEY`]. Every node may read it.
pub const CONFIG_MAP: &str = "reboots";
pub const DATA_KEY: &str = "state";
/// On a Node: its [`Report`], as JSON.
pub const REPORT_ANNOTATION: &str = "castrum.internal/reboot-report";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub boot_id: String,
    pub health: Health,
    /// Since when the node needs a reboot. `None` while it installs updates.
    pub pending_since: Option<Timestamp>,
    /// Whether the node agent reports the node's turn, for which `castrum apply` waits.
    pub has_announced_turn: bool,
}

/// The state of a node's components.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Health {
    /// A component is starting, or the node agent drains the node.
    Changing,
    /// All components are healthy, but one has only just become so.
    Settling,
    Healthy,
    Unhealthy,
}

impl Health {
    /// Whether a rollout may be in progress.
    pub fn is_transient(self) -> bool {
        matches!(self, Self::Changing | Self::Settling)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RebootState {
    pub turn: Option<Turn>,
    /// When each of the recent turns ended.
    pub recent_turns: BTreeMap<NodeName, Timestamp>,
    /// Whether the components of any node are changing. Nodes then postpone their updates.
    pub is_rolling_out: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Turn {
    pub node: NodeName,
    /// The boot that the turn ends. It permits no later one to reboot.
    pub boot_id: String,
    /// Whether the node is cordoned and its pods are evicted.
    pub drains: bool,
    pub stage: Stage,
}

/// The times are by a master's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    Draining {
        until: Timestamp,
    },
    /// The node may reboot. The stage lasts until the node is healthy again.
    Rebooting {
        since: Timestamp,
    },
}
