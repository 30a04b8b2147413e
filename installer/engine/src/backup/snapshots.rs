//! Streams snapshots from backup files to masters during a restore. The plaintext is never written to the
//! local disk.

use std::collections::BTreeMap;

use bytes::Bytes;
use castrum_model::names::Digest;
use castrum_planner::lock::Lock;
use tokio::sync::mpsc;

use super::file::{BackupReader, Decryption, unlocks};
use super::{BackupError, BackupStore};
use crate::state::Project;

/// Maps the snapshot digest of each pending restore to its backup.
#[derive(Debug, Default)]
pub struct Snapshots(Option<SnapshotIndex>);

#[derive(Debug)]
struct SnapshotIndex {
    store: BackupStore,
    names: BTreeMap<Digest, String>,
}

impl Snapshots {
    /// Collects the snapshots of the lock file's pending restores.
    pub fn from_lock(lock: &Lock, project: &Project) -> Self {
        let one = |restore: &castrum_planner::lock::PendingRestore| {
            (restore.snapshot.digest.clone(), restore.backup.clone())
        };
        let names = lock.state.restores().values().map(one).collect();
        Self(Some(SnapshotIndex { store: BackupStore::for_project(project, None), names }))
    }

    /// Whether a blob is the snapshot of a backup.
    pub fn contains(&self, digest: &Digest) -> bool {
        self.0.as_ref().is_some_and(|index| index.names.contains_key(digest))
    }

    /// Streams a decrypted snapshot. The returned task reports whether the whole file was intact.
    pub fn open(&self, digest: &Digest) -> Result<(mpsc::Receiver<Bytes>, Decryption), BackupError> {
        let Some((index, name)) = self.0.as_ref().and_then(|index| Some((index, index.names.get(digest)?)))
        else {
            return Err(BackupError::Missing { name: digest.to_string(), store: String::new() });
        };
        let metadata = index.store.metadata(name)?;
        let (path, file) = index.store.open(name)?;
        let reader = BackupReader::new(&unlocks(&metadata.cluster)?, &path, file)?;
        if reader.metadata != metadata {
            return Err(BackupError::Mismatch {
                name: metadata.name,
                reason: "the file header describes a different backup".to_owned(),
            });
        }
        Ok(reader.stream())
    }
}
