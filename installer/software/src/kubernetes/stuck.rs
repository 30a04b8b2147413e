//! Completes the changes that neither Helm nor Kubernetes follows up: those of a `CronJob` whose run is stuck, and those of
//! a `StatefulSet` with the update strategy `OnDelete`.

use std::time::Duration;

use castrum_kube_api::pods;
use castrum_kube_api::replicas::ON_DELETE;
use castrum_kube_api::verdicts::JOB_POD_SELECTOR;
use castrum_provider::poll::Poller;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{Pod, PodSpec};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::{Patch, PatchParams};
use kube::{Client, ResourceExt as _};
use serde_json::json;

use super::ext::{ApiExt as _, ClientExt as _, ObjectExt as _};
use super::health::crash_state;
use super::history::ReleaseId;
use super::manifest::{name_of, string};
use super::poll::POLL_INTERVAL;
use super::releases::Revision;
use super::workloads;
use crate::{Error, ErrorKind};

/// The pod of a younger run may be about to start.
const MIN_RUN_AGE: SignedDuration = SignedDuration::from_mins(1);
const REVISION_LABEL: &str = "controller-revision-hash";

/// Replaces the runs of the release's `CronJob`s that have an earlier template, and have never started. They would block
/// all later runs.
pub(super) async fn replace_runs(client: &Client, id: &ReleaseId) -> Result<(), Error> {
    let Some(revision) = Revision::latest(client, id).await? else { return Ok(()) };
    for declared in &revision.objects {
        let is_cron_job = declared["apiVersion"] == "batch/v1" && declared["kind"] == "CronJob";
        if is_cron_job
            && let Some(cron_job) =
                client.within::<CronJob>(revision.namespace_of(declared)).find(name_of(declared)).await?
        {
            replace_runs_of(client, &cron_job).await?;
        }
    }
    Ok(())
}

async fn replace_runs_of(client: &Client, cron_job: &CronJob) -> Result<(), Error> {
    let namespace = cron_job.namespace_name();
    let template =
        cron_job.spec.as_ref().and_then(|spec| spec.job_template.spec.as_ref()?.template.spec.as_ref());
    let is_own = |job: &Job| {
        job.owner_references().iter().any(|owner| Some(&owner.uid) == cron_job.metadata.uid.as_ref())
    };

    let jobs = client.within::<Job>(namespace);
    for job in jobs.list_all().await?.into_iter().filter(is_own) {
        let pods = client
            .within::<Pod>(namespace)
            .list_labeled(&format!("{JOB_POD_SELECTOR}={}", job.name()))
            .await?;
        if !is_stuck_run(&job, &pods, template, Timestamp::now()) {
            continue;
        }

        // The controller then starts the run itself, and so keeps to the concurrency policy.
        if let Some(time) = scheduled_time(cron_job, &job) {
            let earlier = time - SignedDuration::from_secs(1);
            let patch = Patch::Merge(json!({ "status": { "lastScheduleTime": earlier.to_string() } }));
            client
                .within::<CronJob>(namespace)
                .patch_status(cron_job.name(), &PatchParams::default(), &patch)
                .await?;
        }
        jobs.remove(job.name()).await?;
    }
    Ok(())
}

/// `template` is the current one of the Job's `CronJob`.
fn is_stuck_run(job: &Job, pods: &[Pod], template: Option<&PodSpec>, now: Timestamp) -> bool {
    let is_outdated = job.spec.as_ref().and_then(|spec| spec.template.spec.as_ref()) != template;
    let status = job.status.clone().unwrap_or_default();
    let has_run = status.succeeded > Some(0) || status.failed > Some(0) || pods.iter().any(has_begun_work);

    let is_old = job.creation_timestamp().is_some_and(|created| now.duration_since(created.0) >= MIN_RUN_AGE);
    let is_stuck = is_old || pods.iter().any(|pod| pods::obstacle(pod).is_some());
    is_outdated && !has_run && is_stuck
}

/// Whether an init container runs now, or another container has ever run.
fn has_begun_work(pod: &Pod) -> bool {
    let mut states = pods::container_statuses(pod).filter_map(|container| container.state.as_ref());
    let mut containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    states.any(|state| state.running.is_some()) || containers.any(pods::has_started)
}

/// `None` unless the controller has started `job` for the last time of the schedule.
fn scheduled_time(cron_job: &CronJob, job: &Job) -> Option<Timestamp> {
    let status = cron_job.status.as_ref()?;
    let last = status.last_schedule_time.as_ref()?.0;
    let is_active = status.active.iter().flatten().any(|active| active.uid == job.metadata.uid);
    (is_active && job.creation_timestamp()?.0 >= last).then_some(last)
}

/// Waits for the release's `OnDelete` sets, which Helm counts as ready at once. After the `timeout`, marks the revision as
/// failed, as Helm would.
pub(super) async fn await_on_delete_sets(
    client: &Client,
    id: &ReleaseId,
    timeout: Duration,
) -> Result<(), Error> {
    let Some(revision) = Revision::latest(client, id).await? else { return Ok(()) };
    let poller = Poller::new(POLL_INTERVAL, timeout);

    let mut late = None;
    'sets: for declared in &revision.objects {
        if declared["kind"] != "StatefulSet" || string(declared, "/spec/updateStrategy/type") != ON_DELETE {
            continue;
        }
        // The API may be restarting.
        while !settle(client, revision.namespace_of(declared), name_of(declared)).await.unwrap_or(false) {
            if !poller.wait().await {
                late = Some(name_of(declared).to_owned());
                break 'sets;
            }
        }
    }

    let Some(name) = late else { return Ok(()) };
    revision.mark_failed(client).await?;
    Err(Error::new(
        ErrorKind::Release,
        format!("StatefulSet/{name} was not ready within {} s", timeout.as_secs()),
    ))
}

/// Deletes the set's outdated pods that cannot run. Returns whether the change has nothing more to wait for.
async fn settle(client: &Client, namespace: &str, name: &str) -> Result<bool, Error> {
    let Some(set) = client.within::<StatefulSet>(namespace).find(name).await? else { return Ok(true) };
    let current = set.status.as_ref().and_then(|status| status.update_revision.clone());
    let set = workloads::stateful_set(set);
    if set.counts.is_ready() {
        return Ok(true);
    }
    if set.observed_generation != set.metadata.generation {
        return Ok(false);
    }

    let mut awaits_owner = false;
    for pod in set.pods(client).await? {
        let is_own = pod.owner_references().iter().any(|owner| Some(&owner.uid) == set.metadata.uid.as_ref());
        if !is_own || pods::is_ready(&pod) || pod.label(REVISION_LABEL) == current.as_deref() {
            continue;
        }

        let is_crashing = pods::obstacle(&pod).is_some() || crash_state(&pod, Timestamp::now()).is_some();
        if is_crashing || !has_begun_work(&pod) {
            client.within::<Pod>(namespace).remove(pod.name()).await?;
        } else {
            // The pod may be recovering its data, and a rollback would not help it.
            awaits_owner = true;
        }
    }
    Ok(awaits_owner)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value};

    use super::*;

    const CREATED: &str = "2026-01-01T03:00:00Z";

    fn pod_spec(image: &str) -> Value {
        json!({ "containers": [{ "name": "job", "image": image }] })
    }

    fn job(uid: &str) -> Job {
        let metadata = json!({ "uid": uid, "creationTimestamp": CREATED });
        from_value(json!({ "metadata": metadata, "spec": { "template": { "spec": pod_spec("shop:typo") } } }))
            .unwrap()
    }

    #[test]
    fn only_an_outdated_run_that_has_never_started_is_replaced() {
        let waiting = |reason: &str| json!({ "state": { "waiting": { "reason": reason } } });
        let crashed = json!({ "state": { "waiting": { "reason": "CrashLoopBackOff" } }, "lastState": { "terminated": {} } });
        for (image, container, seconds, is_replaced) in [
            ("shop:1", waiting("ImagePullBackOff"), 5, true),
            ("shop:typo", waiting("ImagePullBackOff"), 600, false),
            ("shop:1", waiting("ContainerCreating"), 5, false),
            ("shop:1", waiting("ContainerCreating"), 600, true),
            ("shop:1", json!({ "state": { "running": {} } }), 600, false),
            ("shop:1", crashed, 600, false),
        ] {
            let pod: Pod = from_value(json!({ "status": { "containerStatuses": [container] } })).unwrap();
            let template: PodSpec = from_value(pod_spec(image)).unwrap();
            let now = CREATED.parse::<Timestamp>().unwrap() + SignedDuration::from_secs(seconds);
            assert_eq!(
                is_stuck_run(&job("a"), &[pod], Some(&template), now),
                is_replaced,
                "{image} {container}"
            );
        }
    }

    #[test]
    fn only_the_last_scheduled_run_is_started_again() {
        let is_repeated = |uid: &str, last: &str| {
            let status = json!({ "lastScheduleTime": last, "active": [{ "uid": "scheduled" }] });
            scheduled_time(&from_value(json!({ "status": status })).unwrap(), &job(uid)).is_some()
        };
        assert!(is_repeated("scheduled", CREATED));
        assert!(!is_repeated("manual", CREATED));
        assert!(!is_repeated("scheduled", "2026-01-01T04:00:00Z"));
    }
}
