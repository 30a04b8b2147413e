//! Reads which claims the restores hold. As during a move, no Node has the label of such a volume, so its pods stay pending.

use anyhow::Result;
use castrum_kube_api::backups::{BackupJob, JobTask, RestoreItem};
use castrum_kube_api::volumes::Volume;
use castrum_kube_runtime::controller::{Cache, Controller, list};
use castrum_model::volumes::ClaimName;
use kube::{Api, Client};

/// The held claims of each job. The cache cannot be listed in a cluster without the `BackupJob` resource.
pub(super) fn watch(controller: &Controller, client: &Client) -> Cache<Vec<ClaimName>> {
    controller.watch_all(client, |job: &BackupJob| Some(job.status().held.clone()))
}

/// Reads the jobs from the API. There are none while backups are disabled, or until an upgrade has installed the
/// resource and its roles.
pub async fn jobs(client: &Client) -> Result<Vec<BackupJob>> {
    let is_not_installed = |error: &anyhow::Error| matches!(error.downcast_ref(), Some(kube::Error::Api(status)) if matches!(status.code, 403 | 404));
    match list(Api::all(client.clone())).await {
        Err(error) if is_not_installed(&error) => Ok(Vec::new()),
        listed => listed,
    }
}

pub async fn held_claims(client: &Client) -> Result<Vec<ClaimName>> {
    Ok(jobs(client).await?.into_iter().flat_map(|job| job.status.unwrap_or_default().held).collect())
}

pub(super) fn remove_held(volumes: &mut Vec<Volume>, held: &[ClaimName]) {
    volumes.retain(|volume| volume.claim.as_ref().is_none_or(|claim| !held.contains(claim)));
}

/// The claim that an item changes.
pub fn target(item: &RestoreItem) -> Option<&ClaimName> {
    match item {
        RestoreItem::Claim { target, .. } | RestoreItem::Empty { target } => Some(target),
        RestoreItem::Images { .. } => None,
    }
}

pub(super) fn is_restoring(job: &BackupJob, claim: &ClaimName) -> bool {
    let JobTask::Restore { items, .. } = &job.spec.task else { return false };
    !job.status().stage.has_ended() && items.iter().any(|item| target(item) == Some(claim))
}
