//! Makes the files of a claim available to a worker.
//!
//! A worker reads a volume that is not local only through a pod of ours. If it used the mount of the workload's pod, the
//! kubelet could detach the disk before the last unmount has flushed the workload's writes.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use castrum_kube_api::pods;
use castrum_kube_runtime::controller::find;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{DeleteParams, ObjectMeta, PostParams};
use kube::{Api, ResourceExt as _};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::claims::{self, Claim};
use super::client::{FileLocation, Worker};
use super::cluster::Cluster;
use super::temporary::TemporaryName;
use super::waiting::POLL_INTERVAL;

/// The place at which a node has the files of a claim. Dropping it deletes the helper pod within seconds.
pub struct Mount {
    pub worker: Worker,
    pub location: FileLocation,
    helper: Option<(Api<Pod>, TemporaryName)>,
}

impl Mount {
    /// Deletes the helper pod now.
    pub async fn release(self) {
        if let Some((api, name)) = self.helper {
            // The garbage collection retries.
            let _ = api.delete(name.as_str(), &DeleteParams::default()).await;
        }
    }
}

/// Starts a helper pod, unless the claim has a local volume. That also provisions the volume of a pending claim.
pub async fn hold(cluster: &Cluster, claim: &Claim, timeout: Duration) -> Result<Mount> {
    match claim.local_volume() {
        Some((volume, node)) => {
            let location = FileLocation::LocalVolume(volume.to_owned());
            Ok(Mount { worker: cluster.worker(&node).await?, location, helper: None })
        }
        None => start_helper(cluster, claim, timeout).await,
    }
}

/// The place at which `pod` has the volume of `claim`.
pub fn location(claim: &Claim, pod: &Pod) -> FileLocation {
    let volume = claim.volume.as_ref().and_then(|volume| volume.metadata.name.clone()).unwrap_or_default();
    if claim.local_volume().is_some() {
        FileLocation::LocalVolume(volume)
    } else {
        FileLocation::PodMount { pod_uid: pod.uid().unwrap_or_default(), volume }
    }
}

async fn start_helper(cluster: &Cluster, claim: &Claim, timeout: Duration) -> Result<Mount> {
    let mut modes = claim.object.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    let is_exclusive = modes.any(|mode| mode == "ReadWriteOncePod");
    ensure!(
        !is_exclusive || attached_node(claim).is_none(),
        "the access mode `ReadWriteOncePod` lets no second pod read {}; create a VolumeSnapshotClass for its driver",
        claim.name
    );

    let api = Api::<Pod>::namespaced(cluster.client.clone(), &claim.name.namespace);
    let name = cluster.temporary.reserve();
    let created = api.create(&PostParams::default(), &helper_pod(claim, &name.metadata())?).await;
    created.with_context(|| format!("failed to create a pod that mounts {}", claim.name))?;

    let deadline = Instant::now() + timeout;
    let pod = loop {
        let pod = find(api.clone(), name.as_str()).await?.context("the helper pod was deleted")?;
        if pods::is_running(&pod) {
            break pod;
        }
        ensure!(
            pods::is_live(&pod) && Instant::now() < deadline,
            "a pod could not mount the claim {} within {} s; see `kubectl events --namespace {}`",
            claim.name,
            timeout.as_secs(),
            claim.name.namespace
        );
        sleep(POLL_INTERVAL).await;
    };

    let bound = claims::get(&cluster.client, &claim.name).await?.filter(|bound| bound.uid() == claim.uid());
    let bound = bound.with_context(|| format!("the claim {} was deleted", claim.name))?;
    let worker = cluster.worker_on(pods::node_name(&pod).unwrap_or_default()).await?;
    Ok(Mount { worker, location: location(&bound, &pod), helper: Some((api, name)) })
}

/// The name of a Node on which a pod uses the volume.
fn attached_node(claim: &Claim) -> Option<&str> {
    claim.volume.as_ref()?;
    claim.scheduled_pods().max_by_key(|(pod, _)| pods::is_running(pod)).map(|(_, node)| node)
}

/// Satisfies the Pod Security Standard `restricted`. It runs only where the claim's own pod could, because a new volume
/// is created on its node.
fn helper_pod(claim: &Claim, metadata: &ObjectMeta) -> Result<Pod> {
    let node = attached_node(claim);
    let user = claim.pods.iter().find(|pod| node.is_none() || pods::node_name(pod) == node);
    let user = user.and_then(|pod| pod.spec.clone()).unwrap_or_default();

    let resources = json!({ "cpu": "10m", "memory": "32Mi" });
    let container = json!({
        "name": "pause",
        "image": "castrum.internal/system:1",
        "resources": { "requests": resources, "limits": resources },
        "securityContext": { "allowPrivilegeEscalation": false, "capabilities": { "drop": ["ALL"] } },
        "volumeMounts": [{ "name": "data", "mountPath": "/data" }],
    });
    let spec = json!({
        "automountServiceAccountToken": false,
        "terminationGracePeriodSeconds": 1,
        "nodeName": node,
        "nodeSelector": user.node_selector,
        "affinity": { "nodeAffinity": user.affinity.and_then(|affinity| affinity.node_affinity) },
        "tolerations": user.tolerations,
        "securityContext": { "runAsNonRoot": true, "seccompProfile": { "type": "RuntimeDefault" } },
        "containers": [container],
        "volumes": [{ "name": "data", "persistentVolumeClaim": { "claimName": claim.name.name } }],
    });
    Ok(serde_json::from_value(json!({ "metadata": metadata, "spec": spec }))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn helper_joins_the_running_pod_but_leaves_a_pending_claim_to_the_scheduler() {
        let pods = "
- {spec: {nodeName: a, nodeSelector: {disk: ssd}, tolerations: [{key: db}]}, status: {phase: Running}}
- {spec: {nodeName: b}, status: {phase: Pending}}";
        let mut claim = claims::example("{}", pods);
        let spec = |claim: &Claim| helper_pod(claim, &ObjectMeta::default()).unwrap().spec.unwrap();

        assert_eq!(spec(&claim).node_name, None);
        assert_eq!(spec(&claim).node_selector.unwrap()["disk"], "ssd");
        assert_eq!(spec(&claim).tolerations.unwrap().len(), 1);

        claim.volume = Some(Box::default());
        assert_eq!(spec(&claim).node_name.unwrap(), "a");
    }
}
