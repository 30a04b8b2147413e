//! Streams snapshots from backup files to masters during a restore. The plaintext is never written to the
//! local disk.

use std::collections::BTreeMap;

use bytes::Bytes;
use castrum_model::names::Digest;
use castrum_planner::lock::ClusterRecord;
use tokio::sync::mpsc;

use super::file::{BackupReader, Decryption, unlocks};
use super::{BackupFileError, BackupStore};
use crate::store::Project;

/// Maps the snapshot digest of each pending restore to the store and the name of its backup.
#[derive(Debug, Default)]
pub struct Snapshots(BTreeMap<Digest, (BackupStore, String)>);

impl Snapshots {
    /// Collects the snapshots of the state file's pending restores.
    pub fn from_record(record: &ClusterRecord, project: &Project) -> Self {
        let store = BackupStore::for_project(project, None);
        let restores = record.state.restores().values();
        Self(
            restores
                .map(|restore| (restore.snapshot.digest.clone(), (store.clone(), restore.backup.clone())))
                .collect(),
        )
    }

    /// Whether the blob with this digest is the snapshot of a pending restore.
    pub fn contains(&self, digest: &Digest) -> bool {
        self.0.contains_key(digest)
    }

    /// Streams a decrypted snapshot. The returned task reports whether the whole file was intact.
    pub fn open(&self, digest: &Digest) -> Result<(mpsc::Receiver<Bytes>, Decryption), BackupFileError> {
        let missing = || BackupFileError::Missing { name: digest.to_string(), store: String::new() };
        let (store, name) = self.0.get(digest).ok_or_else(missing)?;
        let metadata = store.metadata(name)?;
        let (path, file) = store.open(name)?;
        BackupReader::new(&unlocks(&metadata.cluster)?, &path, file)?.stream(&metadata)
    }
}
