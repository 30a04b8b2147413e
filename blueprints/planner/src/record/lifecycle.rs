//! The lifecycle of a node whose machine is being replaced, moved or removed. A node in normal service has none.
//!
//! ```text
//! (none) ──mark──▶ ReplacementPending ──begin──▶ Replacing ──end──▶ (none)
//!    │                     └──cancel──▶ (none)       └──cancel──┐
//!    ├──removed from the blueprint──▶ Decommissioning ◀─────────┘ ──deleted or uncordoned──▶ (none)
//!    └──other site and other role───▶ Moving ──converged──▶ Decommissioning
//! ```

use castrum_model::names::{Role, Timestamp};
use serde::{Deserialize, Serialize};

/// The phase of a node whose machine is going to be deleted.
///
/// `requested` is set if the operator asked for the replacement. If not, the replacement is cancelled once the machine matches
/// the blueprint again.
///
/// `previous_role` is the role that the machine joined with, if the blueprint now declares another one. The node keeps that role
/// for as long as the machine exists. `decommissioned_at` is when a run started to decommission the node. That run may
/// have cordoned the node, so the node must be uncordoned if it stays after all.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "phase", rename_all = "kebab-case", deny_unknown_fields)]
pub enum NodeLifecycle {
    /// The machine is marked for replacement and waits for its turn.
    ReplacementPending { requested: bool, previous_role: Option<Role>, decommissioned_at: Option<Timestamp> },
    /// The replacement has begun: the node may be cordoned or drained, or its machine deleted.
    Replacing { requested: bool, previous_role: Option<Role> },
    /// The node moves to another site and changes its role. The planner detects the move itself from the observed machines.
    Moving { previous_role: Role, decommissioned_at: Option<Timestamp> },
    /// The machine was undeclared when a run started, or its replacement was cancelled after it had begun. `since` is
    /// when that happened. A machine that was created later is not affected.
    Decommissioning { since: Timestamp },
}

impl NodeLifecycle {
    /// The lifecycle of a node that is not being replaced. `None` if both arguments are `None`.
    pub(super) fn unmarked(
        previous_role: Option<Role>,
        decommissioned_at: Option<Timestamp>,
    ) -> Option<Self> {
        match previous_role {
            Some(previous_role) => Some(Self::Moving { previous_role, decommissioned_at }),
            None => decommissioned_at.map(|since| Self::Decommissioning { since }),
        }
    }

    /// Whether the machine is marked for replacement, whether or not the replacement has begun.
    pub fn is_replaced(&self) -> bool {
        matches!(self, Self::ReplacementPending { .. } | Self::Replacing { .. })
    }

    /// Whether the operator asked for the machine to be replaced.
    pub fn is_requested(&self) -> bool {
        matches!(
            self,
            Self::ReplacementPending { requested: true, .. } | Self::Replacing { requested: true, .. }
        )
    }

    /// The role that the machine joined with, if the blueprint now declares another one.
    pub fn previous_role(&self) -> Option<Role> {
        match *self {
            Self::ReplacementPending { previous_role, .. } | Self::Replacing { previous_role, .. } => {
                previous_role
            }
            Self::Moving { previous_role, .. } => Some(previous_role),
            Self::Decommissioning { .. } => None,
        }
    }

    /// When a run started to decommission the node. `None` once a replacement has begun.
    pub fn decommissioned_at(&self) -> Option<Timestamp> {
        match *self {
            Self::ReplacementPending { decommissioned_at, .. } | Self::Moving { decommissioned_at, .. } => {
                decommissioned_at
            }
            Self::Decommissioning { since } => Some(since),
            Self::Replacing { .. } => None,
        }
    }

    /// Replaces `previous_role` and `decommissioned_at`, and keeps the progress of a replacement. Returns `None` if nothing is left to record.
    pub(super) fn with(
        self,
        previous_role: Option<Role>,
        decommissioned_at: Option<Timestamp>,
    ) -> Option<Self> {
        match self {
            Self::ReplacementPending { requested, .. } => {
                Some(Self::ReplacementPending { requested, previous_role, decommissioned_at })
            }
            Self::Replacing { requested, .. } => Some(Self::Replacing { requested, previous_role }),
            Self::Moving { .. } | Self::Decommissioning { .. } => {
                Self::unmarked(previous_role, decommissioned_at)
            }
        }
    }
}
