//! The backups of one cluster in a storage.

mod records;
#[cfg(test)]
mod tests;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{fmt, slice};

use bytes::Bytes;
use castrum_model::backup::{Backup, BackupSubject, Verification};
use castrum_model::names::{ClusterId, Timestamp};

use crate::names::{self, backup_name};
use crate::storage::Storage;
use crate::{DAY_MILLIS, Error, Keys, Listing, Repository, Result};
use records::{Record, Records, precedence};

/// How long writes to a repository rely on the last check of the epoch.
const EPOCH_CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Clones share a cache of the records, so keep a store rather than opening it again.
#[derive(Clone)]
pub struct Store {
    storage: Arc<dyn Storage>,
    cluster: ClusterId,
    keys: Keys,
    fence: Option<Arc<Fence>>,
    cache: Arc<Mutex<Records>>,
}

struct Fence {
    epoch: u64,
    passed_at: Mutex<Option<Instant>>,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.location())
    }
}

impl Store {
    pub fn new(storage: Arc<dyn Storage>, cluster: ClusterId, keys: Keys) -> Self {
        Self { storage, cluster, keys, fence: None, cache: Arc::default() }
    }

    /// Makes every change fail while the stored epoch is above `epoch`. Reading stays possible.
    #[must_use]
    pub fn fenced(self, epoch: u64) -> Self {
        Self { fence: Some(Arc::new(Fence { epoch, passed_at: Mutex::default() })), ..self }
    }

    pub fn location(&self) -> &str {
        self.storage.location()
    }

    pub fn cluster(&self) -> &ClusterId {
        &self.cluster
    }

    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    pub fn storage(&self) -> &Arc<dyn Storage> {
        &self.storage
    }

    /// The restic repository of a claim or of the images. It need not exist.
    pub fn repository(&self, subject: &BackupSubject, key_id: &str, generation: u32) -> Result<Repository> {
        Repository::new(self.clone(), subject, key_id, generation)
    }

    /// The repository for the subject's next backup. It has no known damage, because restic would reuse damaged data.
    pub async fn writable_repository(&self, subject: &BackupSubject, stored: &Listing) -> Result<Repository> {
        let key = self.keys.active_id();
        let backups = stored.of(subject).into_iter().filter(|backup| backup.key == key);
        let last_used =
            backups.filter_map(Backup::files).map(|files| files.generation).max().unwrap_or_default();

        let mut generation = last_used;
        loop {
            let repository = self.repository(subject, &key, generation)?;
            if !repository.is_damaged().await? {
                return Ok(repository);
            }

            // Otherwise, each failed attempt could leave another full copy.
            let is_unused = generation > last_used;
            if is_unused && !stored.has_unreadable(subject) {
                repository.remove_all().await?;
                return Ok(repository);
            }
            generation += 1;
        }
    }

    pub(crate) fn key(&self, path: &str) -> String {
        names::cluster_key(&self.cluster, path)
    }

    pub(crate) fn snapshot_key(&self, name: &str) -> String {
        self.key(&format!("snapshots/{name}.age"))
    }

    fn record_key(&self, file: &str) -> String {
        self.key(&format!("records/{file}"))
    }

    /// Lists all backups. Fails if the storage does not answer, so the result is never partial.
    pub async fn list(&self) -> Result<Listing> {
        Ok(self.load().await?.listing())
    }

    pub async fn get(&self, name: &str) -> Result<Backup> {
        match self.load().await?.current(name) {
            Some(Ok(backup)) => Ok(backup.clone()),
            Some(Err(cause)) => Err(Error::damaged(name, cause)),
            None => Err(Error::Missing { name: name.to_owned(), location: self.location().to_owned() }),
        }
    }

    /// The name for a backup taken `at`, or for the first later second whose name is free.
    pub async fn unused_name(&self, subject: &BackupSubject, mut at: Timestamp) -> Result<String> {
        let snapshots = self.storage.list(&self.key("snapshots")).await?;
        let records = self.load().await?;
        loop {
            let name = backup_name(subject, at);
            if records.current(&name).is_none() && snapshots.keys().all(|file| names::of_file(file) != name) {
                return Ok(name);
            }
            at = at.plus(1000);
        }
    }

    /// Stores a new record, or another `verification` for an existing one. Only a test that ran replaces the result of one.
    pub async fn commit(&self, backup: &Backup) -> Result<()> {
        self.commit_all(slice::from_ref(backup)).await
    }

    /// Like [`Self::commit`] for each backup in turn, with fewer requests.
    pub async fn commit_all(&self, backups: &[Backup]) -> Result<()> {
        let mut records = self.load().await?;
        for backup in backups {
            self.check_epoch().await?;
            if let Some(Ok(stored)) = records.current(&backup.name) {
                self.require_same(stored, backup)?;
                if stored == backup || precedence(stored) > precedence(backup) {
                    continue;
                }
            }

            let record = Record::new(self, backup)?;
            self.storage.write(&self.record_key(&record.file), record.line.clone()).await?;
            for old in records.remove(&backup.name) {
                if old != record.file {
                    self.storage.remove(&self.record_key(&old)).await?;
                }
            }
            records.insert(record);
        }

        self.remember(&mut records).await;
        Ok(())
    }

    /// Fails if two backups of one name differ in more than their tests.
    pub(crate) fn require_same(&self, stored: &Backup, backup: &Backup) -> Result<()> {
        let retested = Backup { verification: backup.verification.clone(), ..stored.clone() };
        if retested == *backup {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "`{}` already has another backup named `{}`",
            self.location(),
            backup.name
        )))
    }

    /// Commits the result of a test, and returns the backup with this result. Fails if the backup was deleted meanwhile.
    pub async fn record_test(&self, backup: &Backup, verification: Verification) -> Result<Backup> {
        let stored = self.get(&backup.name).await?;
        let tested = Backup { verification, ..stored };
        self.commit(&tested).await?;
        Ok(tested)
    }

    /// Deletes the record, and then a component's snapshot. Files stay until their repository is pruned.
    pub async fn delete(&self, backup: &Backup) -> Result<()> {
        self.delete_by_name(&backup.name).await
    }

    /// Like [`Self::delete`], also for an unreadable backup. Succeeds if there is none of this name.
    pub async fn delete_by_name(&self, name: &str) -> Result<()> {
        let mut records = self.load().await?;
        self.check_epoch().await?;

        for file in records.remove(name) {
            self.storage.remove(&self.record_key(&file)).await?;
        }
        self.remember(&mut records).await;

        // A versioned bucket would keep a marker even for an object that never existed.
        let snapshot = self.snapshot_key(name);
        if self.storage.size(&snapshot).await?.is_some() {
            self.storage.remove(&snapshot).await?;
        }
        Ok(())
    }

    /// Removes the snapshots that have had no record for a day. A killed upload or deletion leaves them.
    pub(crate) async fn remove_orphans(&self, now: Timestamp) -> Result<()> {
        let directory = self.key("snapshots");
        let snapshots = self.storage.list(&directory).await?;
        let records = self.load().await?;

        for file in snapshots.into_keys() {
            let name = names::of_file(&file);
            let is_old = names::parse(name).is_some_and(|(_, time)| now.since(time) > DAY_MILLIS);
            if is_old && records.current(name).is_none() {
                self.check_epoch().await?;
                self.storage.remove(&format!("{directory}/{file}")).await?;
            }
        }
        Ok(())
    }

    /// The stored epoch. It is 0 until the first restore of a component.
    pub async fn epoch(&self) -> Result<u64> {
        let key = self.key("epoch");
        let Some(bytes) = self.storage.read(&key, None).await? else { return Ok(0) };
        String::from_utf8_lossy(&bytes).trim().parse().map_err(|_| {
            let location = self.location();
            Error::Invalid(format!(
                "`{location}/{key}` is not a number; delete it once no replaced master can return"
            ))
        })
    }

    /// Fences all writers with a lower epoch. Never lowers the stored one.
    pub async fn raise_epoch(&self, epoch: u64) -> Result<()> {
        if self.epoch().await? < epoch {
            self.storage.write(&self.key("epoch"), Bytes::from(format!("{epoch}\n"))).await?;
        }
        Ok(())
    }

    /// Reads the epoch, and fails if this writer is fenced.
    pub async fn check_epoch(&self) -> Result<()> {
        let Some(fence) = &self.fence else { return Ok(()) };
        let stored = self.epoch().await?;

        let may_write = stored <= fence.epoch;
        *fence.passed_at.lock().unwrap_or_else(PoisonError::into_inner) = may_write.then(Instant::now);
        if may_write {
            return Ok(());
        }
        Err(Error::Fenced { location: self.location().to_owned(), own: fence.epoch, stored })
    }

    /// Like [`Self::check_epoch`], unless that has just succeeded.
    pub(crate) async fn check_recent_epoch(&self) -> Result<()> {
        let Some(fence) = &self.fence else { return Ok(()) };
        let passed_at = *fence.passed_at.lock().unwrap_or_else(PoisonError::into_inner);
        if passed_at.is_some_and(|at| at.elapsed() < EPOCH_CHECK_INTERVAL) {
            return Ok(());
        }
        self.check_epoch().await
    }
}
