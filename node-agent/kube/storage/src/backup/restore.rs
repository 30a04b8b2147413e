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

use anyhow::{Result, ensure};
use castrum_kube_api::backups::{JobStage, RestoreItem};
use castrum_model::volumes::ClaimName;
use itertools::Itertools as _;

use super::cluster::Cluster;
use super::job::Job;
use crate::volumes::holds::target;
pub use hold::reconcile_holds;

/// Continues the restore from the job's stage. The pods stop once for all claims.
pub async fn run(cluster: &Cluster, job: &Job, items: &[RestoreItem], save_first: bool) -> Result<()> {
    let targets: Vec<ClaimName> = items.iter().filter_map(target).cloned().collect();
    ensure!(targets.iter().sorted().dedup().count() == targets.len(), "two backups have the same target");

    if job.status().stage < JobStage::Stopping {
        job.enter(JobStage::Running).await?;
        discard_staged(cluster, job).await?;
        prepare::run(cluster, job, items, save_first).await?;
        if targets.is_empty() {
            return Ok(());
        }
    }

    if job.status().stage < JobStage::Switching {
        job.enter(JobStage::Stopping).await?;
        hold::stop_pods(cluster, job, &targets).await?;
        if save_first {
            switch::save(cluster, job, &targets).await?;
        }
        switch::confirm(cluster, job, &targets).await?;
        job.enter(JobStage::Switching).await?;
    }

    switch::run(cluster, job, items).await?;
    hold::release_restored(cluster, job, &targets).await
}

/// Cleans up after a failure or a cancellation. Only a cancellation releases the claims that are empty or incomplete.
pub async fn abort(cluster: &Cluster, job: &Job, is_cancelled: bool) -> Result<()> {
    let kept = if is_cancelled { Vec::new() } else { job.status().incomplete };
    hold::keep_only(cluster, job, kept).await?;
    discard_staged(cluster, job).await
}

async fn discard_staged(cluster: &Cluster, job: &Job) -> Result<()> {
    for staged in job.status().staged {
        let discard = async { cluster.worker(&staged.node).await?.discard(&staged.volume).await };
        // The next restore of the volume also discards the files, and so does its deletion.
        if discard.await.is_err() {
            tracing::warn!("{} may still have the restored files of {}", staged.node, staged.claim);
        }
    }
    job.update(|status| status.staged.clear()).await
}
