//! Keeps pods off the claims in the `status.held` of any job.
//!
//! The provisioner removes the Node label of a local volume. For any other volume, the admission policy
//! `castrum-held-claims` refuses new pods.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use castrum_kube_api::backups::{BackupJob, StagedVolume};
use castrum_kube_api::keys::VOLUME_LABEL_PREFIX;
use castrum_kube_api::pods::node_name;
use castrum_kube_runtime::api::{MergePatch, ignore_race, is_deleted, merge_status};
use castrum_kube_runtime::controller::{list, list_with};
use castrum_model::volumes::ClaimName;
use itertools::Itertools as _;
use k8s_openapi::api::core::v1::{Namespace, Node, Pod};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};
use serde_json::json;
use tokio::time::sleep;

use super::provision;
use crate::backup::claims::{self, existing_claim};
use crate::backup::cluster::Cluster;
use crate::backup::job::Job;
use crate::backup::messages::{explain, with_hint};
use crate::backup::waiting::retry;
use crate::volumes::consumers::{self, Budgets, is_long_running};

/// On a namespace: the label that enables the admission policy, and the annotation with the claims' names.
const HELD_CLAIMS_KEY: &str = "castrum.internal/held-claims";
/// Each API server reads the namespace from its own cache.
const ADMISSION_DELAY: Duration = Duration::from_secs(2);

pub async fn add(job: &Job, claim: &ClaimName) -> Result<()> {
    if job.status().held.contains(claim) {
        return Ok(());
    }
    job.update(|status| status.held.push(claim.clone())).await
}

/// Holds a claim that is not local. Fails if it has a pod by the time that new ones are refused.
pub async fn refuse_new_pods(cluster: &Cluster, job: &Job, claim: &ClaimName) -> Result<()> {
    add(job, claim).await?;
    reconcile_holds(cluster).await?;
    sleep(ADMISSION_DELAY).await;

    check_stoppable(claim, &claims::users(&cluster.client, claim).await?, false)
}

/// Fails if one of the claim's `pods` cannot be kept off the volume, or would not return after its deletion.
pub fn check_stoppable(claim: &ClaimName, pods: &[Rc<Pod>], is_local: bool) -> Result<()> {
    let is_stoppable = |pod: &Pod| is_local && (is_long_running(pod) || node_name(pod).is_none());
    let mut remaining = pods.iter().map(Rc::as_ref).filter(|pod| !is_deleted(*pod));
    let Some(pod) = remaining.find(|pod| !is_stoppable(pod)) else { return Ok(()) };

    let reason =
        if is_local { "it has no controller, or belongs to a Job" } else { "that needs a local volume" };
    bail!(
        "the pod {} cannot be stopped for the claim {claim}: {reason}; stop the workload yourself, and run the command again",
        pod.name_any()
    )
}

/// Holds the claims, deletes their pods regardless of disruption budgets, and waits until they are gone.
pub async fn stop_pods(cluster: &Cluster, job: &Job, targets: &[ClaimName]) -> Result<()> {
    let staged = job.status().staged;
    // A pod may have started during the download.
    for volume in staged.iter().filter(|volume| !volume.is_lost) {
        check_stoppable(&volume.claim, &existing_claim(cluster, &volume.claim).await?.pods, true)?;
    }
    job.update(|status| status.held = targets.to_vec()).await?;
    stop_held(cluster, job, &staged, targets).await
}

/// Like [`stop_pods`], for claims that are already held. `staged` has their local volumes.
pub async fn stop_held(
    cluster: &Cluster,
    job: &Job,
    staged: &[StagedVolume],
    targets: &[ClaimName],
) -> Result<()> {
    let stopped = retry(job.timeout(), async || try_to_stop(cluster, staged, targets).await).await;
    stopped
        .with_context(|| format!("the pods did not stop within {} s", job.timeout().as_secs()))
        .map_err(|error| with_hint(&error, "remove the cause, or raise `timeouts.drain`"))
}

/// Fails while a pod may still use one of the volumes.
async fn try_to_stop(cluster: &Cluster, staged: &[StagedVolume], targets: &[ClaimName]) -> Result<()> {
    let client = &cluster.client;
    for volume in staged {
        let labeled = ListParams::default().labels(&format!("{VOLUME_LABEL_PREFIX}{}", volume.volume));
        let nodes = list_with(Api::<Node>::all(client.clone()), &labeled).await?;
        ensure!(nodes.is_empty(), "volume-provisioner has not removed the Node label of {}", volume.claim);
    }

    let mut remaining = Vec::new();
    for name in targets {
        let mut pods = existing_claim(cluster, name).await?.pods;
        if let Some(volume) = staged.iter().find(|volume| volume.claim == *name) {
            pods.retain(|pod| node_name(pod).is_some());
            let returning = pods.iter().map(Rc::as_ref).filter(|pod| is_long_running(pod)).collect_vec();
            consumers::stop_pods(client, &returning, Budgets::Ignore).await?;

            // No pod runs on a lost volume. It is replaced because it may be on a dead node, or in a long backoff.
            if volume.is_lost {
                continue;
            }
        }
        remaining.extend(pods);
    }
    consumers::require_stopped(remaining.first().map(Rc::as_ref))
}

/// Ends this job's holds, and those that failed jobs have on the same claims.
pub async fn release_restored(cluster: &Cluster, job: &Job, restored: &[ClaimName]) -> Result<()> {
    retry(job.timeout(), async || release_in_ended_jobs(&cluster.client, restored).await).await?;
    keep_only(cluster, job, Vec::new()).await?;
    job.update(|status| status.staged.clear()).await
}

async fn release_in_ended_jobs(client: &Client, restored: &[ClaimName]) -> Result<()> {
    let api = Api::<BackupJob>::all(client.clone());
    for other in list(api.clone()).await? {
        let kept: Vec<_> = other.status().held.iter().filter(|claim| !restored.contains(claim)).collect();
        if other.status().stage.has_ended() && kept.len() < other.status().held.len() {
            merge_status(&api, &other, &json!({ "held": kept, "incomplete": kept })).await?;
        }
    }
    Ok(())
}

/// Releases all claims of the job except the `incomplete` ones.
pub async fn keep_only(cluster: &Cluster, job: &Job, incomplete: Vec<ClaimName>) -> Result<()> {
    job.update(|status| {
        status.held.clone_from(&incomplete);
        status.incomplete = incomplete;
    })
    .await?;

    // The controller repeats this regularly.
    if let Err(error) = reconcile_holds(cluster).await {
        tracing::warn!("{}", explain(&error));
    }
    Ok(())
}

/// Gives each namespace the names of its held claims that are not local. Reads the jobs from the API, because a cache
/// could undo a hold that has just begun.
pub async fn reconcile_holds(cluster: &Cluster) -> Result<()> {
    let client = &cluster.client;
    let api = Api::<Namespace>::all(client.clone());
    let labeled = list_with(api.clone(), &ListParams::default().labels(HELD_CLAIMS_KEY)).await?;
    let jobs = list(Api::<BackupJob>::all(client.clone())).await?;

    let mut desired: BTreeMap<String, BTreeSet<String>> =
        labeled.iter().map(|namespace| (namespace.name_any(), BTreeSet::new())).collect();
    for name in jobs.iter().flat_map(|job| &job.status().held) {
        let is_local = match claims::get(client, name).await? {
            Some(claim) => provision::is_local(client, &claim).await?,
            None => false,
        };
        if !is_local {
            desired.entry(name.namespace.clone()).or_default().insert(name.name.clone());
        }
    }

    for (namespace, held) in desired {
        let names = (!held.is_empty()).then(|| held.iter().join(","));
        let current = labeled.iter().find(|object| object.name_any() == namespace);
        if current.and_then(|object| object.annotations().get(HELD_CLAIMS_KEY)) != names.as_ref() {
            let mut patch = MergePatch::annotation(HELD_CLAIMS_KEY, names.as_deref());
            patch.metadata.labels.insert(HELD_CLAIMS_KEY.to_owned(), names.is_some().then(String::new));
            ignore_race(patch.send(&api, &namespace).await)
                .with_context(|| format!("failed to record the held claims of the namespace {namespace}"))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;

    #[test]
    fn only_pods_that_return_are_stopped_and_only_for_a_local_volume() {
        let claim = ClaimName { namespace: "shop".to_owned(), name: "data".to_owned() };
        for (metadata, spec, expected) in [
            ("ownerReferences: [{kind: StatefulSet, controller: true}]", "nodeName: a", [true, false]),
            ("ownerReferences: [{kind: Job, controller: true}]", "nodeName: a", [false, false]),
            ("", "nodeName: a", [false, false]),
            ("", "", [true, false]),
            ("deletionTimestamp: '2026-01-01T00:00:00Z'", "nodeName: a", [true, true]),
        ] {
            let pods: [Rc<Pod>; 1] = [from_yaml(&format!("metadata: {{{metadata}}}\nspec: {{{spec}}}"))];
            let allowed = [true, false].map(|is_local| check_stoppable(&claim, &pods, is_local).is_ok());
            assert_eq!(allowed, expected, "{metadata} {spec}");
        }
    }
}
