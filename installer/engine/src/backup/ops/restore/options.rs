//! What a restore is asked to do.

use castrum_model::volumes::ClaimName;

use crate::backup::store::BackupSource;

pub struct RestoreOptions {
    pub selection: RestoreSelection,
    /// The name of the release or the claim to restore into, instead of the one that was backed up.
    pub rename: Option<String>,
    pub source: BackupSource,
    /// Whether the files that a restore replaces are backed up first.
    pub save_first: bool,
}

/// The backups to restore.
pub enum RestoreSelection {
    /// Names, at most one per component or claim.
    Backups(Vec<String>),
    /// The newest backups of the claims of this release.
    Release(String),
    /// The newest backup of the claim with this name.
    Claim(ClaimName),
    /// The newest backups of everything, on new machines. With `confirm_lost`, the sites and hosts that the blueprint no longer
    /// declares count as lost without evidence. `snapshots` names backups of components to use instead of the newest.
    All { confirm_lost: bool, snapshots: Vec<String> },
}
