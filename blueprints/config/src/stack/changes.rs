//! How disruptive a change is, and whether it can be rolled back.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// How disruptive a change is for a node, ordered from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum ChangeClass {
    /// Applied while the process keeps running.
    Live,
    /// The process is restarted: masters one at a time, agents in batches.
    Restart,
    /// The machine is replaced: masters one at a time, agents in batches.
    Recreate,
    /// Rejected, because the change would lose data or break the cluster.
    Forbidden,
}

/// Whether a change can be rolled back, ordered from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum Reversibility {
    /// Reverting the change restores the original state.
    #[default]
    Reversible,
    /// The change can be reverted, but data that the newer version wrote remains.
    Compensable,
    /// The change cannot be rolled back.
    Irreversible,
}
