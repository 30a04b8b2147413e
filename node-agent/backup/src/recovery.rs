//! The encrypted files that a rebuild needs before it has any key of the cluster. Only the CLI writes them.

use bytes::Bytes;
use castrum_model::names::ClusterId;

use crate::Result;
use crate::names::{cluster_key, cluster_of};
use crate::storage::Storage;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveryFile {
    Keyring,
    /// The backup keys, encrypted like the keyring.
    Keys,
}

impl RecoveryFile {
    /// The file's path in the store.
    pub fn key(self, cluster: &ClusterId) -> String {
        match self {
            Self::Keyring => cluster_key(cluster, "keyring.age"),
            Self::Keys => cluster_key(cluster, "keys.age"),
        }
    }
}

pub async fn read(storage: &dyn Storage, cluster: &ClusterId, file: RecoveryFile) -> Result<Option<Bytes>> {
    storage.read(&file.key(cluster), None).await
}

pub async fn write(
    storage: &dyn Storage,
    cluster: &ClusterId,
    file: RecoveryFile,
    bytes: Bytes,
) -> Result<()> {
    storage.write(&file.key(cluster), bytes).await
}

/// The clusters that have backups or a keyring in the store, sorted.
pub async fn clusters(storage: &dyn Storage) -> Result<Vec<ClusterId>> {
    let mut clusters = Vec::new();
    for directory in storage.directories().await? {
        let Some(cluster) = cluster_of(&directory) else { continue };
        // A probe can leave an empty directory.
        let has_keyring = storage.size(&RecoveryFile::Keyring.key(&cluster)).await?.is_some();
        if has_keyring || !storage.list(&cluster_key(&cluster, "records")).await?.is_empty() {
            clusters.push(cluster);
        }
    }
    clusters.sort();
    Ok(clusters)
}
