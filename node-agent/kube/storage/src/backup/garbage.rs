//! Deletes the temporary pods, claims and snapshots of operations that have ended.

use std::time::Duration;

use anyhow::Result;
use castrum_kube_api::claims::{TEMPORARY_LABEL, TEMPORARY_PREFIX};
use castrum_kube_runtime::api::{delete_object, ignore_race};
use castrum_kube_runtime::controller::list;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use kube::api::{ApiResource, ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::cluster::Cluster;
use super::csi::{self, list_if_defined};
use super::locks::Lock;
use super::messages::explain;
use super::verify;

/// The length of `Digest::short`.
const SUFFIX_CHARS: usize = 12;

const INTERVAL: Duration = Duration::from_mins(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Lets a worker notice that its request has ended, before the kubelet unmounts the volume.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Deletes the objects of operations that have ended, including those of an earlier leader. Never returns.
pub async fn collect_garbage(cluster: &Cluster) {
    let kinds = [
        ApiResource::erase::<Pod>(&()),
        ApiResource::erase::<PersistentVolumeClaim>(&()),
        csi::snapshot_kind(),
    ];
    loop {
        sleep(GRACE_PERIOD).await;
        let mut outcome = clean_up_verification(cluster).await;
        outcome = outcome.and(disable_retention(cluster).await);
        for kind in &kinds {
            outcome = outcome.and(delete_garbage(cluster, kind).await);
        }

        if let Err(error) = &outcome {
            tracing::warn!("failed to delete temporary objects: {}", explain(error));
        }
        let delay = if outcome.is_ok() { INTERVAL } else { RETRY_INTERVAL };
        let _ = timeout(delay, cluster.temporary.released.notified()).await;
    }
}

async fn clean_up_verification(cluster: &Cluster) -> Result<()> {
    // A running verification cleans up itself.
    let lock = timeout(GRACE_PERIOD, cluster.locks.acquire([Lock::Verification])).await;
    if lock.is_ok() && cluster.config()?.volumes {
        verify::clean_up(cluster).await?;
    }
    Ok(())
}

/// Makes the volumes of temporary claims end with them. The policy `Retain` would keep one disk for each backup.
async fn disable_retention(cluster: &Cluster) -> Result<()> {
    let api = Api::<PersistentVolume>::all(cluster.client.clone());
    let patch = Patch::Merge(json!({ "spec": { "persistentVolumeReclaimPolicy": "Delete" } }));
    for volume in list(api.clone()).await?.into_iter().filter(is_retained_copy) {
        ignore_race(api.patch(&volume.name_any(), &PatchParams::default(), &patch).await)?;
    }
    Ok(())
}

/// Needs only the volume, because a driver can finish one after its claim was deleted.
fn is_retained_copy(volume: &PersistentVolume) -> bool {
    let Some(spec) = &volume.spec else { return false };
    let Some(claim) = &spec.claim_ref else { return false };

    let suffix =
        claim.name.as_deref().and_then(|name| name.strip_prefix(TEMPORARY_PREFIX)).unwrap_or_default();
    let is_ours = suffix.len() == SUFFIX_CHARS && suffix.bytes().all(|byte| byte.is_ascii_hexdigit());
    // A provisioner names a volume after its first claim.
    let is_new = claim.uid.as_deref().is_some_and(|uid| volume.name_any().ends_with(uid));
    is_ours && is_new && spec.persistent_volume_reclaim_policy.as_deref() == Some("Retain")
}

async fn delete_garbage(cluster: &Cluster, kind: &ApiResource) -> Result<()> {
    let mut outcome = Ok(());
    for object in list_if_defined(cluster, kind, &ListParams::default().labels(TEMPORARY_LABEL)).await? {
        if cluster.temporary.is_garbage(&object) && object.metadata.deletion_timestamp.is_none() {
            let namespace = object.namespace().unwrap_or_default();
            let api = Api::namespaced_with(cluster.client.clone(), &namespace, kind);
            outcome = outcome.and(delete_object(&api, &object).await);
        }
    }
    Ok(outcome?)
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use castrum_kube_runtime::api::from_yaml;

    use super::*;
    use crate::backup::temporary::TemporaryNames;

    #[test]
    fn only_a_volume_that_was_created_for_a_temporary_claim_loses_its_retention() {
        let is_copy = |volume: &str, claim: &str| {
            let spec = format!("persistentVolumeReclaimPolicy: Retain, claimRef: {{name: {claim}, uid: u1}}");
            is_retained_copy(&from_yaml(&format!("metadata: {{name: {volume}}}\nspec: {{{spec}}}")))
        };
        let name = Rc::new(TemporaryNames::default()).reserve();

        assert!(is_copy("pvc-u1", name.as_str()));
        assert!(!is_copy("pvc-u0", name.as_str()));
        assert!(!is_copy("pvc-u1", "castrum-backup-store"));
    }
}
