//! Reads the files of a backup, for a restore or for a test.

use anyhow::{Context as _, Result, ensure};
use castrum_backup::{Repository, Store};
use castrum_model::backup::{Backup, ResticSnapshot};
use castrum_model::units::bytes;

use super::client::{FileLocation, ResticAction, Worker};
use super::job::Job;
use super::watchdog::Watchdog;

/// A backup of a claim or of the images, with its repository.
pub struct StoredFiles {
    pub backup: Backup,
    pub repository: Repository,
    pub snapshot: ResticSnapshot,
}

impl StoredFiles {
    pub fn new(store: &Store, backup: Backup) -> Result<Self> {
        let snapshot = backup.files().cloned().with_context(|| format!("`{}` has no files", backup.name))?;
        let repository = store.repository(&backup.subject(), &backup.key, snapshot.generation)?;
        Ok(Self { backup, repository, snapshot })
    }

    pub async fn read(job: &Job, name: &str) -> Result<Self> {
        let store = job.source().await?;
        let files = Self::new(&store, store.get(name).await?)?;

        let exists = files.repository.has_snapshot(&files.snapshot.id).await?;
        ensure!(exists, "the data of `{name}` is missing from {}; use an older backup", store.location());
        Ok(files)
    }

    /// The files of a local volume are staged under `id`.
    pub async fn download(
        &self,
        worker: &Worker,
        location: &FileLocation,
        id: &str,
        progress: &dyn Fn(String),
    ) -> Result<()> {
        let name = &self.backup.name;
        let watchdog = Watchdog::for_bytes(self.snapshot.bytes);
        let progress = watchdog.observe(progress);
        let report =
            |count: u64| progress(format!("restoring `{name}` on {}: {}", worker.node, bytes(count)));
        report(0);

        let snapshot = self.snapshot.clone();
        let action = ResticAction::Restore { snapshot, target: location.clone(), id: id.to_owned() };
        let work = worker.run_restic(&self.repository, action, &report);
        watchdog.guard(work).await.map(drop).with_context(|| format!("failed to restore `{name}`"))
    }

    /// Reads all data of the repository.
    pub async fn check(&self, worker: &Worker, progress: &dyn Fn(String)) -> Result<()> {
        let name = &self.backup.name;
        let watchdog = Watchdog::for_bytes(self.snapshot.bytes);
        let progress = watchdog.observe(progress);
        let report = |count: u64| progress(format!("checking `{name}`: {}", bytes(count)));

        let work = worker.run_restic(&self.repository, ResticAction::Check { all_data: true }, &report);
        watchdog.guard(work).await.map(drop).with_context(|| format!("failed to check `{name}`"))
    }
}
