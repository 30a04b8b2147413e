//! Reads the conditions of Nodes, and finds the workloads of a release that are scaled down, unready or crashing.

use std::collections::{BTreeMap, BTreeSet};

use castrum_model::names::NodeName;
use castrum_planner::health::KubernetesNode;
use castrum_planner::software::{ObservedRelease, ScaledDown, Workload, WorkloadFault, WorkloadId};
use castrum_state::text::clean;
use futures_util::future::{try_join, try_join_all};
use jiff::{SignedDuration, Timestamp};

use super::api::{Api, parse};
use super::objects::{Autoscaler, Controller, Event, Metadata, Node, Pod};
use crate::Error;

/// The label with Castrum's name for a node.
pub(super) const NODE_LABEL: &str = "castrum.internal/node";
/// A kubelet with an external cloud provider registers with this taint.
const UNINITIALIZED_TAINT: &str = "node.cloudprovider.kubernetes.io/uninitialized";
const MAX_EVENTS: usize = 3;
/// A container without a readiness probe is ready between its crashes. It counts as crashing if it has been restarted
/// this often, and last crashed within [`CRASH_WINDOW`].
const MIN_CRASHES: u32 = 3;
const CRASH_WINDOW: SignedDuration = SignedDuration::from_secs(45);

/// The Node objects of Castrum's nodes.
pub async fn nodes(api: &Api) -> Result<Vec<KubernetesNode>, Error> {
    Ok(api.list_as("/api/v1/nodes", &[]).await?.into_iter().filter_map(node).collect())
}

fn node(Node { mut metadata, spec, status }: Node) -> Option<KubernetesNode> {
    let faults = status.conditions.iter().filter_map(|condition| {
        let name = match (condition.r#type.as_str(), condition.status == "True") {
            ("Ready", false) => "NotReady",
            (name @ ("DiskPressure" | "MemoryPressure" | "PIDPressure" | "NetworkUnavailable"), true) => name,
            _ => return None,
        };
        Some((name.to_owned(), clean(&condition.message)))
    });
    let uninitialized = spec.taints.iter().filter(|taint| taint.key == UNINITIALIZED_TAINT).map(|_| {
        ("Uninitialized".to_owned(), "the cloud controller manager has not accepted this Node".to_owned())
    });
    Some(KubernetesNode {
        name: metadata.labels.remove(NODE_LABEL)?,
        faults: faults.chain(uninitialized).collect(),
    })
}

/// A workload of a release that exists in the cluster.
pub struct LiveWorkload {
    pub counts: Workload,
    pub object: Controller,
    /// The replicas in the release's manifest, or Kubernetes' default of 1.
    pub declared: u64,
}

impl LiveWorkload {
    fn id(&self) -> WorkloadId {
        let Metadata { name, namespace, .. } = &self.object.metadata;
        WorkloadId { kind: self.counts.kind.clone(), namespace: namespace.clone(), name: name.clone() }
    }

    fn scaled_down(&self, autoscalers: &[Autoscaler]) -> Option<ScaledDown> {
        let workload = self.id();
        let replicas = self.object.spec.replicas?;
        let mut targets = autoscalers.iter().map(|autoscaler| &autoscaler.spec.scale_target_ref);
        let is_autoscaled =
            targets.any(|target| target.kind == workload.kind && target.name == workload.name);
        (replicas < self.declared && !is_autoscaled).then_some(ScaledDown {
            workload,
            replicas,
            declared: self.declared,
        })
    }

    /// Describes the workload's fault, and returns the object whose events explain it.
    fn fault<'a>(&'a self, pods: &'a [Pod], now: Timestamp) -> Option<(String, &'a Metadata)> {
        let labels = &self.object.spec.selector.match_labels;
        let is_own = |pod: &&Pod| {
            !labels.is_empty()
                && labels.iter().all(|(key, value)| pod.metadata.labels.get(key) == Some(value))
                && pod.metadata.deletion_timestamp.is_none()
                && pod.status.phase != "Succeeded"
        };
        let failing = pods.iter().filter(is_own).filter_map(|pod| {
            // Evicted pods stay listed beside their ready replacements.
            let unready = || if self.counts.is_ready() { None } else { unready_state(pod) };
            Some((crash_state(pod, now).or_else(unready)?, &pod.metadata))
        });
        if let Some((state, pod)) = failing.max_by_key(|(_, pod)| pod.creation_timestamp) {
            return Some((format!("pod {} {state}", pod.name), pod));
        }
        if self.counts.is_ready() {
            return None;
        }

        // A quota or a webhook may keep the controller from creating pods.
        let failures = self.object.status.conditions.iter().filter(|condition| {
            matches!(condition.r#type.as_str(), "ReplicaFailure" | "Failed") && condition.status == "True"
        });
        let mut parts = vec![format!("it has {} of {} pods", self.counts.ready, self.counts.desired)];
        parts.extend(failures.map(|condition| format!("{}: {}", condition.reason, condition.message)));
        Some((parts.join("; "), &self.object.metadata))
    }
}

fn crash_state(pod: &Pod, now: Timestamp) -> Option<String> {
    pod.status.container_statuses.iter().find_map(|container| {
        let exit = container.state.terminated.as_ref().or(container.last_state.terminated.as_ref())?;
        let backs_off =
            container.state.waiting.as_ref().is_some_and(|waiting| waiting.reason == "CrashLoopBackOff");
        // A reboot ends a container with the reason `Unknown`.
        let crashed_again = container.restart_count >= MIN_CRASHES
            && exit.reason != "Unknown"
            && exit.finished_at.is_some_and(|at| now.duration_since(at).abs() < CRASH_WINDOW);
        (pod.status.phase == "Running" && (backs_off || crashed_again)).then(|| {
            format!(
                "keeps crashing: {} last exited with code {} ({})",
                container.name, exit.exit_code, exit.reason
            )
        })
    })
}

fn unready_state(Pod { status, .. }: &Pod) -> Option<String> {
    if status.conditions.iter().any(|condition| condition.r#type == "Ready" && condition.status == "True") {
        return None;
    }
    let mut containers = status.init_container_statuses.iter().chain(&status.container_statuses);
    let waiting = containers.find_map(|container| container.state.waiting.as_ref());
    Some(format!("has the status {}", waiting.map_or(&status.phase, |waiting| &waiting.reason)))
}

/// The pods and autoscalers of each namespace in which a release has workloads.
pub struct Namespaces(BTreeMap<String, (Vec<Pod>, Vec<Autoscaler>)>);

impl Namespaces {
    pub async fn of(api: &Api, workloads: &[Vec<LiveWorkload>]) -> Result<Self, Error> {
        let names: BTreeSet<String> =
            workloads.iter().flatten().map(|workload| workload.id().namespace).collect();
        let lists = names.into_iter().map(|name| async move {
            let pods = format!("/api/v1/namespaces/{name}/pods");
            let autoscalers = format!("/apis/autoscaling/v2/namespaces/{name}/horizontalpodautoscalers");
            let objects = try_join(api.list_as(&pods, &[]), api.list_as(&autoscalers, &[])).await?;
            Ok::<_, Error>((name, objects))
        });
        Ok(Self(try_join_all(lists).await?.into_iter().collect()))
    }

    /// Adds `workload` and its problems to `release`.
    pub async fn inspect(
        &self,
        api: &Api,
        mut workload: LiveWorkload,
        release: &mut ObservedRelease,
    ) -> Result<(), Error> {
        let (pods, autoscalers) = &self.0[&workload.object.metadata.namespace];
        if let Some((state, subject)) = workload.fault(pods, Timestamp::now()) {
            let events = warnings(api, subject).await?;
            release.faults.push(WorkloadFault { workload: workload.id(), state: clean(&state), events });
        }
        if let Some(scaled) = workload.scaled_down(autoscalers) {
            workload.counts.desired = scaled.declared;
            release.scaled_down.push(scaled);
        }
        release.workloads.push(workload.counts);
        Ok(())
    }
}

/// The last warning events of an object, the newest first.
async fn warnings(api: &Api, object: &Metadata) -> Result<Vec<String>, Error> {
    let path = format!("/api/v1/namespaces/{}/events", object.namespace);
    let selector = format!("involvedObject.uid={},type=Warning", object.uid);
    let mut events: Vec<Event> = api.list_as(&path, &[("fieldSelector", &selector)]).await?;
    events.sort_by_key(|event| event.last_timestamp);
    Ok(events
        .iter()
        .rev()
        .take(MAX_EVENTS)
        .map(|event| clean(&format!("{}: {}", event.reason, event.message)))
        .collect())
}

/// Castrum's name for the Node `name`.
pub async fn node_of(api: &Api, name: &str) -> Result<NodeName, Error> {
    let Node { metadata, .. } = parse(&api.get(&format!("/api/v1/nodes/{name}")).await?)?;
    metadata
        .labels
        .get(NODE_LABEL)
        .unwrap_or(&metadata.name)
        .parse()
        .map_err(|error| Error::from_error(&error))
}

/// Deletes the Nodes that are not among Castrum's `nodes`, and returns their names.
pub async fn delete_other_nodes(api: &Api, nodes: &[&NodeName]) -> Result<Vec<String>, Error> {
    let mut deleted = Vec::new();
    for Node { metadata, .. } in api.list_as("/api/v1/nodes", &[("labelSelector", NODE_LABEL)]).await? {
        if nodes.iter().all(|node| node.as_str() != metadata.labels[NODE_LABEL]) {
            api.delete(&format!("/api/v1/nodes/{}", metadata.name)).await?;
            deleted.push(metadata.name);
        }
    }
    Ok(deleted)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    const NOW: &str = "2026-01-01T12:00:00Z";

    /// A Deployment that declares two replicas.
    fn deployment(ready: u64, replicas: u64) -> LiveWorkload {
        let spec = json!({ "replicas": replicas, "selector": { "matchLabels": { "app": "shop" } } });
        let refusal = json!({ "type": "ReplicaFailure", "status": "True", "reason": "FailedCreate", "message": "quota" });
        let object =
            json!({ "metadata": { "name": "shop" }, "spec": spec, "status": { "conditions": [refusal] } });
        let counts =
            Workload { kind: "Deployment".to_owned(), ready, desired: replicas, ..Workload::default() };
        LiveWorkload { counts, object: from_value(object).unwrap(), declared: 2 }
    }

    fn fault(ready: u64, app: &str, status: &Value) -> Option<String> {
        let pod = json!({ "metadata": { "name": "one", "labels": { "app": app } }, "status": status });
        deployment(ready, 2).fault(&[from_value(pod).unwrap()], NOW.parse().unwrap()).map(|(state, _)| state)
    }

    #[test]
    fn only_an_autoscaler_may_reduce_the_replicas() {
        let autoscaler = |name: &str| -> [Autoscaler; 1] {
            [from_value(json!({ "spec": { "scaleTargetRef": { "kind": "Deployment", "name": name } } }))
                .unwrap()]
        };
        let scaled =
            [0, 1, 2, 3].map(|count| deployment(count, count).scaled_down(&autoscaler("other")).is_some());
        assert_eq!(scaled, [true, true, false, false]);
        assert_eq!(deployment(0, 0).scaled_down(&autoscaler("shop")), None);
    }

    #[test]
    fn crash_loop_is_a_fault_even_between_two_crashes() {
        let restarted = |count: u32, reason: &str, at: &str| {
            let exit = json!({ "terminated": { "reason": reason, "exitCode": 137, "finishedAt": at } });
            let container = json!({ "name": "web", "restartCount": count, "lastState": exit });
            fault(2, "shop", &json!({ "phase": "Running", "containerStatuses": [container] }))
        };
        assert_eq!(
            restarted(3, "OOMKilled", NOW).unwrap(),
            "pod one keeps crashing: web last exited with code 137 (OOMKilled)"
        );
        assert_eq!(restarted(1, "Error", NOW), None);
        assert_eq!(restarted(9, "Unknown", NOW), None);
        assert_eq!(restarted(9, "Error", "2026-01-01T11:50:00Z"), None);
    }

    #[test]
    fn unready_workload_is_explained_by_its_own_pod_or_else_by_its_conditions() {
        let evicted = json!({ "phase": "Failed" });
        assert_eq!(fault(2, "shop", &evicted), None);
        assert_eq!(fault(1, "shop", &evicted).unwrap(), "pod one has the status Failed");
        assert_eq!(fault(1, "other", &evicted).unwrap(), "it has 1 of 2 pods; FailedCreate: quota");
    }

    #[test]
    fn node_has_a_fault_unless_it_is_ready_without_pressure() {
        for (kind, status, expected) in [
            ("Ready", "True", None),
            ("Ready", "Unknown", Some("NotReady")),
            ("DiskPressure", "False", None),
            ("DiskPressure", "True", Some("DiskPressure")),
            ("SomeAddOnIsUp", "True", None),
        ] {
            let object = json!({
                "metadata": { "labels": { NODE_LABEL: "agents-1" } },
                "status": { "conditions": [{ "type": kind, "status": status }] },
            });
            let faults = node(from_value(object).unwrap()).unwrap().faults;
            assert_eq!(faults.first().map(|(name, _)| name.as_str()), expected);
        }
    }
}
