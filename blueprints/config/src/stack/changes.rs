//! How disruptive a change is, and whether it can be rolled back.

use serde::{Deserialize, Serialize};

/// What a change takes on a node, from the mildest on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Class {
    /// Taken up while the process goes on.
    Live,
    /// The process goes on, and is told to read its files again.
    Reload,
    /// The process is restarted: masters one at a time, agents in batches.
    Restart,
    /// The machine is replaced: masters one at a time, agents in batches.
    Recreate,
    /// Not done: it would lose data or break the cluster.
    Forbidden,
}

impl Class {
    /// The word for it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Live => "live",
            Self::Reload => "reload",
            Self::Restart => "restart",
            Self::Recreate => "recreate",
            Self::Forbidden => "forbidden",
        }
    }
}

/// How far a change can be undone, from the best on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Undo {
    /// The change back leads to where it began.
    #[default]
    Reversible,
    /// There is a way back, and what was written meanwhile was written by the newer version.
    Compensable,
    /// There is no way back.
    Irreversible,
}

impl Undo {
    /// The word for it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Reversible => "reversible",
            Self::Compensable => "compensable",
            Self::Irreversible => "irreversible",
        }
    }
}
