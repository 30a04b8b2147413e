//! The backup of each claim whose data a plan deletes or finds lost, and whether the run restores it.

use castrum_model::backup::{Backup, BackupSubject, LastRestore};
use castrum_model::names::Timestamp;
use castrum_model::volumes::ClaimName;
use schemars::JsonSchema;
use serde::Serialize;

/// A claim whose data a plan deletes, or finds lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ClaimPlan {
    pub claim: ClaimName,
    pub uid: String,
    /// Whether the claim remains without its local volume, so that its pods wait for a restore.
    pub needs_restore: bool,
    /// Why the run takes no backup first, to follow "because".
    pub obstacle: Option<String>,
    pub backup: PlannedBackup,
    /// Why the claim's pods can run on none of the remaining nodes, which makes the restore fail.
    pub unschedulable: Option<String>,
    /// A recent backup of another claim that has had this name. It may have the wanted data.
    pub namesake_backup: Option<String>,
    #[serde(skip)]
    pub last_restore: Option<LastRestore>,
}

/// The backup that has a claim's data once its volume is gone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema, strum::IntoStaticStr)]
#[serde(tag = "kind", rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum PlannedBackup {
    /// The run takes one before it changes anything.
    New,
    /// The claim is annotated `skip`. Its restore is an empty volume.
    Exempt,
    /// The newest existing backup.
    Stored { name: String, taken_at: Timestamp, is_consistent: bool },
    /// The store has no backup of the claim.
    Missing { store: String },
    /// The store cannot be read, so a backup may exist.
    Unknown { cause: String },
}

impl PlannedBackup {
    pub fn stored(backup: &Backup) -> Self {
        Self::Stored {
            name: backup.name.clone(),
            taken_at: backup.taken_at,
            is_consistent: backup.is_consistent(),
        }
    }
}

impl ClaimPlan {
    pub fn subject(&self) -> BackupSubject {
        BackupSubject::Claim { claim: self.claim.clone(), uid: self.uid.clone() }
    }

    /// Whether the run gives the claim a new volume.
    pub fn is_restored(&self) -> bool {
        self.needs_restore
            && !matches!(self.backup, PlannedBackup::Missing { .. } | PlannedBackup::Unknown { .. })
    }

    /// The facts that a saved plan depends on. A scheduled backup may become the newest one at any time.
    pub fn approved_facts(&self) -> (&str, &'static str, bool) {
        (&self.uid, (&self.backup).into(), self.needs_restore)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn approval_outlasts_a_newer_backup_but_not_an_unreadable_store() {
        let lost = |backup| ClaimPlan {
            claim: ClaimName { namespace: "shop".to_owned(), name: "data".to_owned() },
            uid: "a".to_owned(),
            needs_restore: true,
            obstacle: None,
            unschedulable: None,
            namesake_backup: None,
            last_restore: None,
            backup,
        };
        let stored = |at: u64| {
            lost(PlannedBackup::Stored {
                name: format!("data-{at}"),
                taken_at: Timestamp(at),
                is_consistent: true,
            })
        };
        let unknown = lost(PlannedBackup::Unknown { cause: "timeout".to_owned() });

        assert_eq!(stored(1).approved_facts(), stored(2).approved_facts());
        assert_ne!(stored(1).approved_facts(), unknown.approved_facts());
        assert!(stored(1).is_restored() && !unknown.is_restored());
    }
}
