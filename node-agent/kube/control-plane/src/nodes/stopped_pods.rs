//! Deletes the pods of Deployments that a node's shutdown has stopped. Their `ReplicaSet` replaces them, but Kubernetes keeps
//! 12,500 finished pods. A lower limit would also delete the pods of Jobs, with their logs.

use std::time::Duration;

use anyhow::Result;
use castrum_kube_runtime::api::{api_of, delete_object};
use castrum_kube_runtime::controller::list_with;
use castrum_kube_runtime::status::describe;
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};

const INTERVAL: Duration = Duration::from_mins(1);
const FINISHED: &str = "status.phase!=Pending,status.phase!=Running,status.phase!=Unknown";

/// Runs for ever. Failures do not affect the component's health, because a webhook can cause them.
pub async fn collect(client: Client) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        if let Err(error) = delete_all(&client).await {
            tracing::warn!("failed to delete the pods that a shutdown has stopped: {}", describe(&error));
        }
    }
}

async fn delete_all(client: &Client) -> Result<()> {
    let finished = ListParams::default().labels("pod-template-hash").fields(FINISHED);
    let pods = list_with(Api::<Pod>::all(client.clone()), &finished).await?;

    let mut outcome = Ok(());
    for pod in pods.iter().filter(|pod| is_left_by_shutdown(pod)) {
        outcome = outcome.and(delete_object(&api_of(client, pod), pod).await);
    }
    Ok(outcome?)
}

/// Only the kubelet can finish a pod of a `ReplicaSet`. A pod with another reason, such as `Evicted`, stays as evidence.
fn is_left_by_shutdown(finished: &Pod) -> bool {
    let reason = finished.status.as_ref().and_then(|status| status.reason.as_deref());
    matches!(reason, None | Some("Terminated" | "NodeShutdown"))
        && finished.owner_references().iter().any(|owner| owner.kind == "ReplicaSet")
}
