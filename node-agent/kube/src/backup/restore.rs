//! Restores claims and images.
//!
//! A local volume is restored beside its current files while its pods still run. Only then do the pods stop, and the node
//! swaps the directories. So a damaged backup overwrites nothing. Any other volume is overwritten in place.
//!
//! The job's status records each intention before it is carried out, so another master can repeat any stage.

mod hold;
pub mod nodes;
mod prepare;
mod provision;
mod switch;

use anyhow::{Context as _, Result, ensure};
use castrum_backup::{Repository, Store};
use castrum_kube_api::backups::{JobStage, RestoreItem};
use castrum_model::backup::{Backup, ResticSnapshot};
use castrum_model::units::bytes;
use castrum_model::volumes::ClaimName;
use itertools::Itertools as _;

use super::claims::{self, Claim};
use super::client::{FileLocation, Worker};
use super::watchdog::Watchdog;
use super::{Cluster, Job};
use crate::volumes::holds::target;
pub use hold::reconcile_holds;

/// Continues the restore from the job's stage. The pods stop once for all claims.
pub async fn run(cluster: &Cluster, job: &Job, items: &[RestoreItem], save_first: bool) -> Result<()> {
    let targets: Vec<ClaimName> = items.iter().filter_map(target).cloned().collect();
    ensure!(targets.iter().sorted().dedup().count() == targets.len(), "two backups have the same target");

    if job.status().stage < JobStage::Stopping {
        job.enter(JobStage::Running).await?;
        Box::pin(discard_staged(cluster, job)).await?;
        Box::pin(prepare::run(cluster, job, items, save_first)).await?;
        if targets.is_empty() {
            return Ok(());
        }
    }

    if job.status().stage < JobStage::Switching {
        job.enter(JobStage::Stopping).await?;
        Box::pin(hold::stop_pods(cluster, job, &targets)).await?;
        if save_first {
            Box::pin(switch::save(cluster, job, &targets)).await?;
        }
        Box::pin(switch::confirm(cluster, job, &targets)).await?;
        job.enter(JobStage::Switching).await?;
    }

    Box::pin(switch::run(cluster, job, items)).await?;
    Box::pin(hold::release_restored(cluster, job, &targets)).await
}

/// Cleans up after a failure or a cancellation. Only a cancellation releases the claims that are empty or incomplete.
pub async fn abort(cluster: &Cluster, job: &Job, is_cancelled: bool) -> Result<()> {
    let kept = if is_cancelled { Vec::new() } else { job.status().incomplete };
    Box::pin(hold::keep_only(cluster, job, kept)).await?;
    Box::pin(discard_staged(cluster, job)).await
}

async fn discard_staged(cluster: &Cluster, job: &Job) -> Result<()> {
    for staged in job.status().staged {
        let discard = async { cluster.worker(&staged.node).await?.discard(&staged.volume).await };
        // The next restore of the volume also discards the files, and so does its deletion.
        if Box::pin(discard).await.is_err() {
            tracing::warn!("{} may still have the restored files of {}", staged.node, staged.claim);
        }
    }
    job.update(|status| status.staged.clear()).await
}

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

    async fn read(job: &Job, name: &str) -> Result<Self> {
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

        let work = Box::pin(worker.restore(&self.repository, &self.snapshot, location, id, &report));
        watchdog.guard(work).await.with_context(|| format!("failed to restore `{name}`"))
    }

    /// Reads all data of the repository.
    async fn check(&self, worker: &Worker, progress: &dyn Fn(String)) -> Result<()> {
        let name = &self.backup.name;
        let watchdog = Watchdog::for_bytes(self.snapshot.bytes);
        let progress = watchdog.observe(progress);
        let report = |count: u64| progress(format!("checking `{name}`: {}", bytes(count)));

        let work = Box::pin(worker.check_all(&self.repository, &report));
        watchdog.guard(work).await.with_context(|| format!("failed to check `{name}`"))
    }
}

async fn existing_claim(cluster: &Cluster, name: &ClaimName) -> Result<Claim> {
    let claim = Box::pin(claims::get(&cluster.client, name)).await?.filter(|claim| !claim.is_deleted());
    claim.with_context(|| format!("the claim {name} was deleted during its restore"))
}
