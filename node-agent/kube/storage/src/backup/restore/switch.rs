//! The stages `Saving` and `Switching`, during which the claims have no pods.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use castrum_kube_api::backups::{JobStage, Outcome, RestoreItem, StagedVolume};
use castrum_kube_api::keys::{STAGE_ANNOTATION, STAGE_NEW};
use castrum_kube_api::volumes::NAME_PREFIX;
use castrum_kube_runtime::api::MergePatch;
use castrum_model::backup::{BackupReason, LastRestore};
use castrum_model::names::NodeName;
use castrum_model::volumes::ClaimName;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::{Api, ResourceExt as _};

use super::nodes;
use crate::backup::claims::{Claim, existing_claim};
use crate::backup::cluster::Cluster;
use crate::backup::job::Job;
use crate::backup::messages::with_hint;
use crate::backup::mount;
use crate::backup::operations::Operation;
use crate::backup::stored_files::StoredFiles;
use crate::backup::waiting::retry;

/// False for a claim without a volume, or with one that this job has created. The marks of other jobs may be outdated.
pub fn has_data(job: &Job, claim: &Claim) -> bool {
    let Some(volume) = claim.volume.as_deref() else { return false };
    // A new claim can bind to a retained volume.
    let is_adopted = volume.name_any() != format!("{NAME_PREFIX}{}", claim.uid());
    is_adopted || !job.status().created.contains(&claim.name)
}

pub fn not_saved(cause: anyhow::Error) -> anyhow::Error {
    let error = cause.context("nothing was replaced, because the current data could not be backed up");
    with_hint(&error, "to restore without that backup, add `--allow-data-loss`")
}

/// Backs up the data that will be replaced.
pub async fn save(cluster: &Cluster, job: &Job, targets: &[ClaimName]) -> Result<()> {
    let staged = job.status().staged;
    let mut by_node: BTreeMap<Option<NodeName>, Vec<Claim>> = BTreeMap::new();
    for name in targets {
        let claim = existing_claim(cluster, name).await?;
        let is_lost = staged.iter().any(|volume| volume.claim == *name && volume.is_lost);
        let is_saved = has_outcome(job, name, |outcome| matches!(outcome, Outcome::Created { .. }));
        if !is_lost && !is_saved && has_data(job, &claim) {
            let node = claim.local_volume().map(|(_, node)| node);
            by_node.entry(node).or_default().push(claim);
        }
    }

    let progress = |text: String| job.progress(text);
    for claims in by_node.values() {
        job.enter(JobStage::Saving).await?;
        let store = job.store().await.map_err(not_saved)?;
        let operation = Operation { cluster, store: &store, timeout: job.timeout(), progress: &progress };
        let attempts = operation.back_up_locked(claims, BackupReason::BeforeRestore).await;

        for (subject, taken) in attempts.map_err(not_saved)? {
            let backup = taken.with_context(|| format!("failed to back up {subject}")).map_err(not_saved)?;
            job.record(subject.to_string(), Outcome::Created { backup: backup.name }).await?;
        }
    }
    Ok(())
}

/// The last check while the restore can still be undone: each claim has the volume that was staged, and its node answers.
pub async fn confirm(cluster: &Cluster, job: &Job, targets: &[ClaimName]) -> Result<()> {
    let staged = job.status().staged;
    for name in targets {
        let claim = existing_claim(cluster, name).await?;
        let volume = staged.iter().find(|volume| volume.claim == *name);
        let expected = volume.map(|volume| (volume.volume.as_str(), volume.node.clone()));
        ensure!(
            claim.local_volume() == expected,
            "the volume of {name} has changed meanwhile; restore it again"
        );

        if let Some(volume) = volume {
            cluster.worker(&volume.node).await?.inventory().await?;
        }
    }
    Ok(())
}

/// Replaces the files of all claims.
pub async fn run(cluster: &Cluster, job: &Job, items: &[RestoreItem]) -> Result<()> {
    let staged = job.status().staged;
    for item in items {
        let (name, backup) = match item {
            RestoreItem::Claim { backup, target } => (target, Some(backup)),
            RestoreItem::Empty { target } => (target, None),
            RestoreItem::Images { .. } => continue,
        };
        if has_outcome(job, name, |outcome| matches!(outcome, Outcome::Restored { .. })) {
            continue;
        }

        if let Some(volume) = staged.iter().find(|volume| volume.claim == *name) {
            let activated = activate(cluster, job, volume, backup.is_some()).await;
            activated.with_context(|| format!("failed to replace the files of {name}"))?;
        } else if let Some(backup) = backup {
            overwrite(cluster, job, name, backup).await?;
        }
        if let Some(backup) = backup {
            retry(job.timeout(), async || annotate_volume(cluster, job, name, backup).await).await?;
        }
        job.record(name.to_string(), Outcome::Restored { backup: backup.cloned() }).await?;
    }
    Ok(())
}

/// Tells the schedule and later restores that the claim's earlier backups are outdated.
async fn annotate_volume(cluster: &Cluster, job: &Job, name: &ClaimName, backup: &str) -> Result<()> {
    let claim = existing_claim(cluster, name).await?;
    let volume = claim.volume.as_deref().with_context(|| format!("the claim {name} has no volume"))?;
    let restore = serde_json::to_string(&LastRestore {
        uid: claim.uid().to_owned(),
        at: castrum_backup::now(),
        backup: backup.to_owned(),
        from_cluster: job.source_cluster().cloned(),
    })?;

    let api = Api::<PersistentVolume>::all(cluster.client.clone());
    let patch = MergePatch::annotation(LastRestore::ANNOTATION, Some(restore.as_str()));
    let sent = patch.send(&api, &volume.name_any()).await;
    sent.map(drop).with_context(|| format!("failed to annotate the volume of {name}"))
}

async fn activate(cluster: &Cluster, job: &Job, staged: &StagedVolume, has_files: bool) -> Result<()> {
    mark_incomplete(job).await?;
    if has_files {
        let swap = async || cluster.worker(&staged.node).await?.activate(&staged.volume, job.uid()).await;
        retry(job.timeout(), swap).await?;
    }

    // For a new volume, the node mounts the directory that it finds, or else creates an empty one.
    if staged.is_lost {
        let api = Api::<PersistentVolume>::all(cluster.client.clone());
        let patch = MergePatch::annotation(STAGE_ANNOTATION, Some(STAGE_NEW));
        retry(job.timeout(), async || Ok(patch.send(&api, &staged.volume).await.map(drop)?)).await?;
        nodes::await_volume(cluster, &staged.claim, job.timeout()).await?;
    }
    Ok(())
}

async fn overwrite(cluster: &Cluster, job: &Job, name: &ClaimName, backup: &str) -> Result<()> {
    let files = StoredFiles::read(job, backup).await?;
    let claim = existing_claim(cluster, name).await?;
    ensure!(claim.pods.is_empty(), "a pod has started to use {name}; stop it, and restore again");
    let mount = mount::hold(cluster, &claim, job.timeout()).await?;

    mark_incomplete(job).await?;
    let restored =
        files.download(&mount.worker, &mount.location, job.uid(), &|text| job.progress(text)).await;
    mount.release().await;
    restored
}

/// Precedes the first change. It covers all claims, because their files fit together again only after the last change.
async fn mark_incomplete(job: &Job) -> Result<()> {
    job.update(|status| status.incomplete.clone_from(&status.held)).await
}

fn has_outcome(job: &Job, claim: &ClaimName, is_wanted: fn(&Outcome) -> bool) -> bool {
    let subject = claim.to_string();
    job.status().results.iter().any(|result| result.subject == subject && is_wanted(&result.outcome))
}
