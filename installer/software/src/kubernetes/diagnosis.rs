//! Explains why a release is not ready, from the events and logs of its pods.

use castrum_state::text::clean;
use serde_json::Value;

use super::api::{Api, has_condition, list, string};
use super::history::ReleaseId;
use super::releases::{LiveObjects, Revision, workload};
use crate::Error;

const MAX_EVENTS: usize = 6;
const LOG_LINES: &str = "10";

/// A workload that is not ready.
pub struct Unready {
    /// Such as `Deployment/shop has 0 of 2 ready`.
    pub summary: String,
    object: Value,
    /// Its pods that are not ready, newest first.
    pub pods: Vec<Value>,
}

/// The unready workloads of the latest revision of a release.
pub async fn unready(api: &Api, namespace: &str, name: &str) -> Result<Vec<Unready>, Error> {
    let revisions = Vec::from_iter(Revision::latest(&api.kube, &ReleaseId::new(namespace, name)).await?);
    let live = LiveObjects::of(api, &revisions).await?;
    let mut found = Vec::new();
    let Some(revision) = revisions.first() else { return Ok(found) };
    for declared in &revision.objects {
        let kind = string(declared, "/kind");
        let Some(object) = revision.find(declared, &live) else { continue };
        let Some(status) = workload(kind, object) else { continue };
        let labels = object["spec"]["selector"]["matchLabels"].as_object().into_iter().flatten();
        let labels: Vec<String> = labels.map(|(key, value)| format!("{key}={}", string(value, ""))).collect();
        let mut pods = Vec::new();
        // During a rolling update, the counts of a Deployment mix its old and new pods.
        if !labels.is_empty() && (kind == "Deployment" || !status.is_ready()) {
            let path = format!("/api/v1/namespaces/{}/pods", string(object, "/metadata/namespace"));
            pods = api.list(&path, &[("labelSelector", &labels.join(","))]).await?;
            pods.retain(|pod| {
                !has_condition(pod, "Ready")
                    && pod["status"]["phase"] != "Succeeded"
                    && pod["metadata"]["deletionTimestamp"].is_null()
            });
            pods.sort_by_key(|pod| std::cmp::Reverse(string(pod, "/metadata/creationTimestamp").to_owned()));
        }
        if !status.is_ready() || !pods.is_empty() {
            let state = pods.first().map_or("no pod".to_owned(), |pod| format!("pod {}", pod_state(pod)));
            found.push(Unready {
                summary: clean(&format!("{kind}/{} ({state})", status.name)),
                object: object.clone(),
                pods,
            });
        }
    }
    Ok(found)
}

/// The quoted names of the release's claims that stay unbound until a pod mounts them.
pub async fn unused_claims(api: &Api, namespace: &str, name: &str) -> Result<Vec<String>, Error> {
    let mut found = Vec::new();
    let Some(revision) = Revision::latest(&api.kube, &ReleaseId::new(namespace, name)).await? else {
        return Ok(found);
    };
    for declared in revision.objects.iter().filter(|object| object["kind"] == "PersistentVolumeClaim") {
        let namespace = revision.namespace_of(declared);
        let name = string(declared, "/metadata/name");
        let claim = api.get(&format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims/{name}")).await?;
        // The scheduler sets this annotation for the first pod that mounts the claim.
        let is_used = claim["metadata"]["annotations"]["volume.kubernetes.io/selected-node"].is_string();
        if claim["status"]["phase"] == "Pending" && !is_used {
            let class = string(&claim, "/spec/storageClassName");
            let class = api.get(&format!("/apis/storage.k8s.io/v1/storageclasses/{class}")).await?;
            if class["volumeBindingMode"] == "WaitForFirstConsumer" {
                found.push(format!("`{name}`"));
            }
        }
    }
    Ok(found)
}

impl Unready {
    /// The events and last log lines of the newest pod, or else the events and conditions of the workload.
    pub async fn explain(&self, api: &Api) -> Result<Vec<String>, Error> {
        let subject = self.pods.first().unwrap_or(&self.object);
        let base = format!("/api/v1/namespaces/{}", string(subject, "/metadata/namespace"));
        let name = string(subject, "/metadata/name");
        let selector = format!("involvedObject.uid={}", string(subject, "/metadata/uid"));
        let mut events = api.list(&format!("{base}/events"), &[("fieldSelector", &selector)]).await?;
        events.sort_by_key(|event| string(event, "/lastTimestamp").to_owned());
        let mut lines = vec![format!("{} is not ready", self.summary), format!("events of {name}:")];
        let conditions = if self.pods.is_empty() { list(subject, "/status/conditions") } else { &[] };
        for event in events[events.len().saturating_sub(MAX_EVENTS)..].iter().chain(conditions) {
            lines.push(format!("  {}: {}", string(event, "/reason"), string(event, "/message")));
        }
        for container in containers(subject).filter(|container| container["ready"] != true) {
            let is_restarting =
                container["state"]["waiting"].is_object() && container["lastState"]["terminated"].is_object();
            let container = string(container, "/name");
            let query = [
                ("container", container),
                ("tailLines", LOG_LINES),
                ("previous", &is_restarting.to_string()),
            ];
            // A container that never started has no log.
            let log = api.text(&format!("{base}/pods/{name}/log"), &query).await.unwrap_or_default();
            if !log.is_empty() {
                lines.push(format!("last log lines of the container {container}:"));
                lines.extend(log.lines().map(|line| format!("  {line}")));
            }
        }
        Ok(lines.iter().map(|line| clean(line)).collect())
    }

    /// A `StatefulSet` does not replace an unready pod after a rollback (Kubernetes documentation, "Forced rollback").
    pub fn stuck_pods(&self) -> impl Iterator<Item = String> {
        let stuck =
            self.pods.iter().filter(|pod| string(pod, "/metadata/ownerReferences/0/kind") == "StatefulSet");
        stuck.map(|pod| {
            format!(
                "/api/v1/namespaces/{}/pods/{}",
                string(pod, "/metadata/namespace"),
                string(pod, "/metadata/name")
            )
        })
    }
}

fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    list(pod, "/status/initContainerStatuses").iter().chain(list(pod, "/status/containerStatuses"))
}

/// The status that `kubectl get pods` would show, such as `CrashLoopBackOff`.
fn pod_state(pod: &Value) -> &str {
    let unready = containers(pod).filter(|container| container["ready"] != true);
    let mut reasons = unready.flat_map(|container| {
        ["/state/waiting/reason", "/state/terminated/reason"].map(|at| string(container, at))
    });
    reasons.find(|reason| !reason.is_empty()).unwrap_or(string(pod, "/status/phase"))
}
