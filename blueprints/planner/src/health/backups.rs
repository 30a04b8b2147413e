//! The health of the scheduled backups.

use schemars::JsonSchema;
use serde::Serialize;

#[derive(Debug, Clone, Default)]
pub enum ObservedBackups {
    /// The masters were not asked, or have no backups to take.
    #[default]
    Skipped,
    Unknown,
    Answered(Vec<BackupFault>),
}

impl ObservedBackups {
    pub fn faults(&self) -> &[BackupFault] {
        if let Self::Answered(faults) = self { faults } else { &[] }
    }
}

/// A backup that has failed, is overdue, or may not be usable.
#[derive(Debug, Clone, Serialize, JsonSchema, derive_more::Display)]
#[display("{message}")]
pub struct BackupFault {
    /// As in `backups.problems`, such as `backup-overdue`.
    pub kind: String,
    /// A claim, a component, the images or the bucket.
    #[serde(skip)]
    pub subject: String,
    #[serde(skip)]
    pub message: String,
}
