//! Passes the blueprint's `backup` section to the stack, and defines the backup scripts that a component can declare.
//!
//! Each script runs with `sh -eu` as root on a master, in a temporary directory, which is always removed afterwards.

use castrum_model::backup::BackupSettings;
use castrum_model::names::ComponentName;
use serde::{Deserialize, Serialize};

use super::{KubernetesComponent, Stack};

impl Stack {
    /// Provides the template variable `backup`, and gives the bucket's credential to the component `backup`.
    #[must_use]
    pub fn with_backup(self, backup: Option<BackupSettings>) -> Self {
        Self { backup, ..self }
    }

    pub fn backup_settings(&self) -> Option<&BackupSettings> {
        self.backup.as_ref()
    }

    /// Whether the component `name` connects to the bucket of the `backup` section.
    pub(super) fn uses_backup_bucket(&self, name: &ComponentName) -> bool {
        self.backup.is_some() && name.as_str() == KubernetesComponent::Backup.as_str()
    }
}

/// The script templates that back up and restore a component's data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct BackupScripts {
    /// The package whose version identifies the data format. Defaults to the stack's version.
    #[serde(default)]
    pub engine: Option<String>,
    /// Writes a consistent copy of the data to the file `snapshot`, and prints a summary as a one-line JSON
    /// object.
    pub snapshot: String,
    /// Reads a snapshot from standard input, loads it into a temporary instance, and prints the same kind of
    /// summary.
    pub verify: String,
    /// Replaces a node's data with a snapshot while the process is stopped. The script receives the snapshot
    /// path and the restore id, keeps the old data, and must be idempotent.
    pub restore: String,
}

/// Identifies one of the backup scripts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScriptKind {
    Snapshot,
    Verify,
    Restore,
}

impl BackupScripts {
    pub fn templates(&self) -> [&String; 3] {
        [&self.snapshot, &self.verify, &self.restore]
    }

    pub fn template(&self, kind: ScriptKind) -> &str {
        match kind {
            ScriptKind::Snapshot => &self.snapshot,
            ScriptKind::Verify => &self.verify,
            ScriptKind::Restore => &self.restore,
        }
    }
}
