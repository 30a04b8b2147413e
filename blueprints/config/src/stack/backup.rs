//! The blueprint's `backup` section in the stack, and the backup scripts that a component can declare.
//!
//! Each script runs with `sh -eu` as root on a master, in a temporary directory, which is always removed afterwards.

use castrum_model::backup::BackupSettings;
use castrum_model::names::ComponentName;
use serde::{Deserialize, Serialize};

use super::{KubernetesComponent, Stack};

impl Stack {
    pub fn backup_settings(&self) -> Option<&BackupSettings> {
        self.backup.as_ref()
    }

    /// The component that can be rebuilt from a surviving member.
    pub fn recoverable_store(&self) -> Option<&ComponentName> {
        self.components
            .iter()
            .find_map(|(name, component)| component.backup.as_ref()?.salvage.is_some().then_some(name))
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
    /// Like `snapshot`, but reads the files of a member that has no quorum, for `castrum etcd recover`. The member
    /// whose summary has the highest `revision` is restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub salvage: Option<String>,
}

/// Identifies one of the backup scripts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScriptKind {
    Snapshot,
    Verify,
    Restore,
    Salvage,
}

impl BackupScripts {
    pub fn templates(&self) -> impl Iterator<Item = &String> {
        [&self.snapshot, &self.verify, &self.restore].into_iter().chain(&self.salvage)
    }

    pub fn template(&self, kind: ScriptKind) -> Option<&str> {
        match kind {
            ScriptKind::Snapshot => Some(&self.snapshot),
            ScriptKind::Verify => Some(&self.verify),
            ScriptKind::Restore => Some(&self.restore),
            ScriptKind::Salvage => self.salvage.as_deref(),
        }
    }
}
