//! One view of the kinds that create pods.

use std::collections::BTreeMap;

use castrum_kube_api::pods;
use castrum_kube_api::replicas::Replicas;
use castrum_model::names::Timestamp;
use castrum_planner::software::{Workload, WorkloadId};
use itertools::Itertools;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{Pod, PodSpec, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use k8s_openapi::jiff;
use kube::Client;

use super::ext::{ApiExt as _, ClientExt as _, ObjectExt as _};
use super::scope::Scope;
use crate::Error;

pub const KINDS: [&str; 5] = ["Deployment", "StatefulSet", "DaemonSet", "Job", "CronJob"];

/// A workload that exists in the cluster.
#[derive(Clone)]
pub struct LiveWorkload {
    pub metadata: ObjectMeta,
    pub counts: Workload,
    pub pod_spec: PodSpec,
    pub conditions: Vec<Condition>,
    pub observed_generation: Option<i64>,
    pod_labels: BTreeMap<String, String>,
}

#[derive(Clone)]
pub struct Condition {
    kind: String,
    is_true: bool,
    /// `REASON: MESSAGE`.
    pub text: String,
}

impl Condition {
    fn new(kind: String, status: &str, reason: Option<String>, message: Option<String>) -> Self {
        let text = format!("{}: {}", reason.unwrap_or_default(), message.unwrap_or_default());
        Self { kind, is_true: status == "True", text }
    }

    /// Whether a Deployment's rollout is stuck. The ready pods of its old version hide that from the counts.
    pub fn is_stalled(&self) -> bool {
        self.text.starts_with("ProgressDeadlineExceeded:")
    }

    /// Whether the condition is true, and is one of `kinds`.
    pub fn is_any_of(&self, kinds: &[&str]) -> bool {
        self.is_true && kinds.contains(&self.kind.as_str())
    }
}

/// The workloads in `scope` that match the label `selector`. Empty unless `kind` is one of [`KINDS`].
pub async fn list(
    client: &Client,
    scope: &Scope,
    kind: &str,
    selector: &str,
) -> Result<Vec<LiveWorkload>, Error> {
    Ok(match kind {
        "Deployment" => scope.list_labeled(client, selector).await?.into_iter().map(deployment).collect(),
        "StatefulSet" => scope.list_labeled(client, selector).await?.into_iter().map(stateful_set).collect(),
        "DaemonSet" => scope.list_labeled(client, selector).await?.into_iter().map(daemon_set).collect(),
        "Job" => scope.list_labeled(client, selector).await?.into_iter().map(job).collect(),
        "CronJob" => scope.list_labeled(client, selector).await?.into_iter().map(cron_job).collect(),
        _ => Vec::new(),
    })
}

impl LiveWorkload {
    fn new(kind: &str, metadata: ObjectMeta, selector: LabelSelector, template: PodTemplateSpec) -> Self {
        let name = metadata.name.clone().unwrap_or_default();
        Self {
            metadata,
            counts: Workload { kind: kind.to_owned(), name, ..Workload::default() },
            pod_spec: template.spec.unwrap_or_default(),
            conditions: Vec::new(),
            observed_generation: None,
            pod_labels: selector.match_labels.unwrap_or_default(),
        }
    }

    fn with_counts(mut self, replicas: Replicas) -> Self {
        self.counts.ready = replicas.ready.into();
        self.counts.desired = replicas.desired.into();
        self
    }

    pub fn namespace(&self) -> &str {
        self.metadata.namespace.as_deref().unwrap_or_default()
    }

    pub fn id(&self) -> WorkloadId {
        let Workload { kind, name, .. } = self.counts.clone();
        WorkloadId { kind, namespace: self.namespace().to_owned(), name }
    }

    /// The pods for which [`Self::needs`] is true.
    pub async fn pods(&self, client: &Client) -> Result<Vec<Pod>, Error> {
        let selector = self.pod_labels.iter().map(|(key, value)| format!("{key}={value}")).join(",");
        let pods = client.within(self.namespace()).list_labeled(&selector).await?;
        Ok(pods.into_iter().filter(|pod| self.needs(pod)).collect())
    }

    /// Whether a pod of the same namespace belongs to the workload, and should become or stay ready.
    pub fn needs(&self, pod: &Pod) -> bool {
        !self.pod_labels.is_empty()
            && self.pod_labels.iter().all(|(key, value)| pod.label(key) == Some(value))
            && !pod.is_terminating()
            && pods::phase(pod) != "Succeeded"
    }
}

pub(super) fn deployment(object: Deployment) -> LiveWorkload {
    let replicas = Replicas::of_deployment(&object);
    let spec = object.spec.unwrap_or_default();
    let status = object.status.unwrap_or_default();

    let mut live = LiveWorkload::new("Deployment", object.metadata, spec.selector, spec.template);
    live.observed_generation = status.observed_generation;
    for each in status.conditions.into_iter().flatten() {
        live.conditions.push(Condition::new(each.type_, &each.status, each.reason, each.message));
    }
    live.with_counts(replicas)
}

pub(super) fn stateful_set(object: StatefulSet) -> LiveWorkload {
    let replicas = Replicas::of_stateful_set(&object);
    let spec = object.spec.unwrap_or_default();

    let mut live = LiveWorkload::new("StatefulSet", object.metadata, spec.selector, spec.template);
    live.observed_generation = object.status.and_then(|status| status.observed_generation);
    live.with_counts(replicas)
}

fn daemon_set(object: DaemonSet) -> LiveWorkload {
    let replicas = Replicas::of_daemon_set(&object);
    let spec = object.spec.unwrap_or_default();

    let mut live = LiveWorkload::new("DaemonSet", object.metadata, spec.selector, spec.template);
    live.observed_generation = object.status.and_then(|status| status.observed_generation);
    live.with_counts(replicas)
}

pub(super) fn job(object: Job) -> LiveWorkload {
    let spec = object.spec.unwrap_or_default();
    let status = object.status.unwrap_or_default();

    let mut live =
        LiveWorkload::new("Job", object.metadata, spec.selector.unwrap_or_default(), spec.template);
    live.counts.last_success = status.completion_time.and_then(|time| timestamp(time.0));
    for each in status.conditions.into_iter().flatten() {
        live.conditions.push(Condition::new(each.type_, &each.status, each.reason, each.message));
    }

    let desired = if spec.suspend == Some(true) { Some(0) } else { spec.completions };
    live.with_counts(Replicas::new(status.succeeded, desired))
}

fn cron_job(object: CronJob) -> LiveWorkload {
    let spec = object.spec.unwrap_or_default();
    let template = spec.job_template.spec.unwrap_or_default().template;

    let mut live = LiveWorkload::new("CronJob", object.metadata, LabelSelector::default(), template);
    live.counts.schedule = Some(spec.schedule);
    live.counts.last_success = object.status.and_then(|status| timestamp(status.last_successful_time?.0));
    live
}

pub(super) fn timestamp(time: jiff::Timestamp) -> Option<Timestamp> {
    time.as_millisecond().try_into().ok().map(Timestamp)
}
