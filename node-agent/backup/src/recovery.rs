//! The encrypted files that a rebuild needs before it has any key of the cluster. Only the CLI writes them.

use bytes::Bytes;
use castrum_model::names::ClusterId;

use crate::names::{cluster_key, cluster_of};
use crate::storage::Storage;
use crate::{Result, now};

/// The directory with the files that only an earlier recovery key opens.
const FORMER: &str = "former";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecoveryFile {
    Keyring,
    /// The backup keys, encrypted like the keyring.
    Keys,
}

impl RecoveryFile {
    /// The file's path in the store.
    pub fn key(self, cluster: &ClusterId) -> String {
        cluster_key(cluster, self.name())
    }

    fn name(self) -> &'static str {
        match self {
            Self::Keyring => "keyring.age",
            Self::Keys => "keys.age",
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

/// Copies both files, before they are replaced with ones for another recovery key.
pub async fn keep_as_former(storage: &dyn Storage, cluster: &ClusterId) -> Result<()> {
    let time = now().0;
    for file in [RecoveryFile::Keys, RecoveryFile::Keyring] {
        if let Some(bytes) = read(storage, cluster, file).await? {
            let key = cluster_key(cluster, &format!("{FORMER}/{time}-{}", file.name()));
            storage.write(&key, bytes).await?;
        }
    }
    Ok(())
}

/// The copies that [`keep_as_former`] has made, newest first.
pub async fn read_former(
    storage: &dyn Storage,
    cluster: &ClusterId,
    file: RecoveryFile,
) -> Result<Vec<Bytes>> {
    let directory = cluster_key(cluster, FORMER);
    let mut copies = Vec::new();
    for name in storage.list(&directory).await?.into_keys().rev() {
        if name.ends_with(file.name()) {
            copies.extend(storage.read(&format!("{directory}/{name}"), None).await?);
        }
    }
    Ok(copies)
}

pub async fn remove_former(storage: &dyn Storage, cluster: &ClusterId) -> Result<()> {
    let directory = cluster_key(cluster, FORMER);
    for name in storage.list(&directory).await?.into_keys() {
        storage.remove(&format!("{directory}/{name}")).await?;
    }
    Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::memory;

    #[tokio::test]
    async fn former_files_outlast_their_replacement() {
        let storage = memory();
        let cluster = ClusterId::from_bytes([7; 6]);
        write(&*storage, &cluster, RecoveryFile::Keys, "old".into()).await.unwrap();
        keep_as_former(&*storage, &cluster).await.unwrap();
        write(&*storage, &cluster, RecoveryFile::Keys, "new".into()).await.unwrap();
        assert_eq!(read_former(&*storage, &cluster, RecoveryFile::Keys).await.unwrap(), [Bytes::from("old")]);

        remove_former(&*storage, &cluster).await.unwrap();
        assert!(read_former(&*storage, &cluster, RecoveryFile::Keys).await.unwrap().is_empty());
    }
}
