//! Finds and stops the pods that use volumes.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail};
use castrum_kube_api::pods::claim_names;
use castrum_kube_api::scheduling;
use castrum_kube_runtime::api::{api_of, delete_object, is_deleted};
use castrum_kube_runtime::controller::list;
use castrum_kube_runtime::eviction::evict;
use castrum_model::volumes::Resources;
use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use k8s_openapi::api::batch::v1::CronJob;
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaimVolumeSource, Pod, PodTemplateSpec, Volume,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{Api, Client, ResourceExt};

/// `NAMESPACE/NAME`.
pub fn full_name(object: &impl ResourceExt) -> String {
    format!("{}/{}", object.namespace().unwrap_or_default(), object.name_any())
}

/// The full name of the volume's claim, while that exists.
pub fn bound_claim(volume: &PersistentVolume) -> Option<String> {
    if volume.status.as_ref()?.phase.as_deref() != Some("Bound") {
        return None;
    }
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    Some(format!("{}/{}", claim.namespace.as_ref()?, claim.name.as_ref()?))
}

/// The full names of the pod's claims, except those of ephemeral volumes.
pub fn claims(pod: &Pod) -> impl Iterator<Item = String> {
    claim_names(pod).filter_map(|name| Some(format!("{}/{name}", pod.namespace()?)))
}

/// A Job may finish or give up, and a pod without a controller does not return.
pub fn is_long_running(pod: &Pod) -> bool {
    pod.owner_references().iter().any(|owner| owner.controller == Some(true) && owner.kind != "Job")
}

#[derive(Clone, Copy, PartialEq)]
pub enum Budgets {
    Respect,
    Ignore,
}

/// Asks the pods of a volume to stop. Their replacements stay pending while no Node has the volume's label.
pub async fn stop_pods(client: &Client, pods: &[&Pod], budgets: Budgets) -> Result<()> {
    for pod in pods.iter().copied().filter(|pod| !is_deleted(*pod)) {
        if budgets == Budgets::Respect {
            evict(client, pod).await.map_err(anyhow::Error::msg)?;
        } else {
            let deleted = delete_object(&api_of(client, pod), pod).await;
            deleted.with_context(|| format!("failed to delete the pod {}", full_name(pod)))?;
        }
    }
    Ok(())
}

/// Fails with the name of a remaining pod.
pub fn require_stopped(remaining: Option<&Pod>) -> Result<()> {
    let Some(pod) = remaining else { return Ok(()) };
    bail!("the pod {} has not stopped yet", full_name(pod))
}

/// The pod's requests, without its ephemeral storage, which takes no room from volumes.
pub fn requests(pod: &Pod) -> Resources {
    Resources { disk_bytes: 0, ..scheduling::requests(pod) }
}

/// The pods that workloads would create. They constrain a volume even while no pod runs. `claims` has the full names of the
/// existing claims.
pub async fn pod_templates(client: &Client, claims: &[String]) -> Result<Vec<Pod>> {
    let mut pods = Vec::new();
    for Deployment { metadata, spec, .. } in list(Api::all(client.clone())).await? {
        pods.extend(spec.map(|spec| from_template(metadata, spec.template)));
    }
    for CronJob { metadata, spec, .. } in list(Api::all(client.clone())).await? {
        pods.extend(
            spec.and_then(|spec| spec.job_template.spec).map(|job| from_template(metadata, job.template)),
        );
    }
    for set in list(Api::all(client.clone())).await? {
        pods.extend(stateful_pods(set, claims));
    }
    Ok(pods)
}

fn from_template(owner: ObjectMeta, template: PodTemplateSpec) -> Pod {
    let metadata =
        ObjectMeta { name: owner.name, namespace: owner.namespace, ..template.metadata.unwrap_or_default() };
    Pod { metadata, spec: template.spec, status: None }
}

/// One pod for each ordinal that has a claim. A claim is named `TEMPLATE-SET-ORDINAL`.
fn stateful_pods(set: StatefulSet, claims: &[String]) -> Vec<Pod> {
    let spec = set.spec.unwrap_or_default();
    let template = from_template(set.metadata, spec.template);
    let claim_templates = spec.volume_claim_templates.iter().flatten();
    let prefixes: Vec<_> =
        claim_templates.map(|claim| format!("{}-{}-", claim.name_any(), template.name_any())).collect();
    let Some(first) = prefixes.first() else { return vec![template] };

    let first = format!("{}/{first}", template.namespace().unwrap_or_default());
    let ordinals: BTreeSet<u32> =
        claims.iter().filter_map(|claim| claim.strip_prefix(&first)?.parse().ok()).collect();
    let pods = ordinals.into_iter().map(|ordinal| {
        let volumes = prefixes.iter().map(|prefix| {
            let claim = PersistentVolumeClaimVolumeSource {
                claim_name: format!("{prefix}{ordinal}"),
                read_only: None,
            };
            Volume { persistent_volume_claim: Some(claim), ..Volume::default() }
        });
        let mut pod = template.clone();
        pod.spec.get_or_insert_default().volumes.get_or_insert_default().extend(volumes);
        pod
    });
    pods.collect()
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;

    #[test]
    fn stopped_stateful_set_keeps_the_claims_of_each_ordinal_together() {
        let set = from_yaml(
            "{metadata: {namespace: a, name: db}, spec: {volumeClaimTemplates: [{metadata: {name: data}}, {metadata: {name: wal}}]}}",
        );
        let pods = stateful_pods(set, &["a/data-db-3", "a/data-db-old-0", "b/data-db-1"].map(str::to_owned));
        assert_eq!(pods.iter().flat_map(claims).collect::<Vec<_>>(), ["a/data-db-3", "a/wal-db-3"]);
    }
}
