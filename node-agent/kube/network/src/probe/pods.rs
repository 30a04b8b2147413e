//! Finds and replaces the probe pods, and explains why one does not start.

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result, anyhow};
use castrum_kube_api::pods::{is_ready, node_name, phase};
use castrum_kube_runtime::api::{delete_object, ignore_race};
use castrum_kube_runtime::controller::list_with;
use castrum_kube_runtime::status::last_change;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Event, Pod};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::{ListParams, ObjectMeta, PostParams};
use kube::{Api, Client, ResourceExt};

use super::{Failure, NAME, NAMESPACE};
use crate::pod_network::cni;

const SELECTOR: &str = "app.kubernetes.io/name=pod-probe";
/// No pod is replaced at a lower age.
const MIN_AGE: SignedDuration = SignedDuration::from_secs(15);
/// The age at which a pod is replaced in a small cluster.
const MAX_AGE: SignedDuration = SignedDuration::from_mins(5);
/// The average time between two replacements in a large cluster. Every node's kube-proxy has to follow each one.
const CLUSTER_INTERVAL: SignedDuration = SignedDuration::from_secs(10);
/// A pod that is older than one of these paths does not show that a new pod would start.
const RUNTIME_PATHS: [&str; 4] =
    [cni::CONFIG_DIRECTORY, cni::PLUGIN_DIRECTORY, "/run/castrum-containerd", "/run/castrum-kubelet"];
/// A pod on another node that is younger than this is probably still starting.
const START_TIME: SignedDuration = SignedDuration::from_mins(1);
/// A pod that was created further in the future is from before a correction of a master's clock.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_hours(24);
const MAX_PEERS: u32 = 5;

/// The probe pod of another node.
pub struct Peer {
    pub node: String,
    pub node_address: Ipv4Addr,
    pub pod_address: Ipv4Addr,
}

impl Peer {
    fn from_pod(pod: &Pod) -> Option<Self> {
        Some(Self {
            node: pod.spec.as_ref()?.node_name.clone()?,
            node_address: pod.status.as_ref()?.host_ip.as_ref()?.parse().ok()?,
            pod_address: ready_address(pod)?,
        })
    }
}

fn ready_address(pod: &Pod) -> Option<Ipv4Addr> {
    if !is_ready(pod) {
        return None;
    }
    pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()
}

/// The pod tolerates every taint and requests no resources, so only the node's limit on pods makes it unschedulable.
fn is_unschedulable(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| {
        condition.type_ == "PodScheduled" && condition.reason.as_deref() == Some("Unschedulable")
    })
}

/// The Node for which the `DaemonSet` controller created a pod.
fn target_node(pod: &Pod) -> Option<&str> {
    let affinity = pod.spec.as_ref()?.affinity.as_ref()?.node_affinity.as_ref()?;
    let term =
        affinity.required_during_scheduling_ignored_during_execution.as_ref()?.node_selector_terms.first()?;
    Some(term.match_fields.as_ref()?.first()?.values.as_ref()?.first()?)
}

/// A pod from the far future counts as old, or it would never be replaced.
fn age(pod: &Pod) -> SignedDuration {
    let Some(created) = pod.creation_timestamp() else { return SignedDuration::ZERO };
    let age = Timestamp::now().duration_since(created.0);
    if age < -MAX_CLOCK_SKEW { age.abs() } else { age }
}

/// Whether a path of the runtime changed after the pod's container started. Both times are from this node's clock.
fn runtime_has_changed(pod: &Pod) -> bool {
    let container = pod.status.as_ref().and_then(|status| status.container_statuses.as_ref()?.first());
    let Some(started) =
        container.and_then(|container| container.state.as_ref()?.running.as_ref()?.started_at.as_ref())
    else {
        return false;
    };

    // The API has the start time in whole seconds.
    last_change(&RUNTIME_PATHS) >= Some((started.0 + SignedDuration::from_secs(1)).into())
}

fn max_age(nodes: i32) -> SignedDuration {
    MAX_AGE.max(CLUSTER_INTERVAL * nodes)
}

pub struct ProbePods {
    pods: Api<Pod>,
    events: Api<Event>,
    daemon_sets: Api<DaemonSet>,
    daemon_set: DaemonSet,
}

impl ProbePods {
    pub async fn read(client: &Client) -> Result<Self> {
        let daemon_sets = Api::namespaced(client.clone(), NAMESPACE);
        let daemon_set = daemon_sets.get(NAME).await;
        Ok(Self {
            pods: Api::namespaced(client.clone(), NAMESPACE),
            events: Api::namespaced(client.clone(), NAMESPACE),
            daemon_sets,
            daemon_set: daemon_set
                .with_context(|| format!("failed to read the DaemonSet {NAMESPACE}/{NAME}"))?,
        })
    }

    /// Creates a pod as a dry run, which calls the admission webhooks.
    pub async fn check_admission(&self) -> Result<()> {
        let template = self.daemon_set.spec.clone().unwrap_or_default().template;
        let metadata =
            ObjectMeta { generate_name: Some(format!("{NAME}-")), ..template.metadata.unwrap_or_default() };
        let pod = Pod { metadata, spec: template.spec, status: None };
        let created = self.pods.create(&PostParams { dry_run: true, field_manager: None }, &pod).await;
        // A webhook that cannot be reached gives status 500.
        let is_denied =
            matches!(&created, Err(kube::Error::Api(status)) if matches!(status.code, 400 | 403 | 422));
        created.map(drop).context(if is_denied {
            "the API denies the probe pod; if that is a policy, exempt the namespace castrum-system"
        } else {
            "the API does not admit new pods"
        })
    }

    /// Makes the controller manager create missing pods now. After a webhook has refused them, it would wait for up to
    /// 17 minutes, unless the `DaemonSet` changes.
    pub async fn request_missing_pods(&self) -> Result<()> {
        let mut daemon_set = self.daemon_set.clone();
        if let Some(status) = &mut daemon_set.status
            && status.current_number_scheduled < status.desired_number_scheduled
            && status.observed_generation.take().is_some()
        {
            let updated = self.daemon_sets.replace_status(NAME, &PostParams::default(), &daemon_set).await;
            ignore_race(updated).context("failed to request the missing probe pods")?;
        }
        Ok(())
    }

    /// The address of the node's pod, or `None` if the node has no room for a pod. Deletes a pod that is too old.
    pub async fn running_pod(&self, node: &str) -> Result<Option<Ipv4Addr>, Failure> {
        let Some(pod) = self.find(node).await? else {
            let waiting =
                format!("the controller manager has not created a pod of the DaemonSet {NAMESPACE}/{NAME}");
            return Err(self.explain(&self.daemon_set, waiting).await);
        };
        if is_unschedulable(&pod) {
            return Ok(None);
        }

        let name = pod.name_any();
        if pod.metadata.deletion_timestamp.is_some() {
            return Err(self.explain(&pod, format!("the old pod {NAMESPACE}/{name} has not stopped")).await);
        }
        let Some(address) = ready_address(&pod) else {
            // The controller manager waits up to 15 minutes before it replaces a pod that was evicted repeatedly.
            if phase(&pod) == "Failed" {
                self.replace(&pod).await?;
            }
            let state = if node_name(&pod).is_some() { "has not started" } else { "waits for the scheduler" };
            return Err(self.explain(&pod, format!("the new pod {NAMESPACE}/{name} {state}")).await);
        };

        let nodes = self.daemon_set.status.as_ref().map_or(0, |status| status.desired_number_scheduled);
        if age(&pod) >= max_age(nodes) || runtime_has_changed(&pod) {
            self.replace(&pod).await?;
            return Err(Failure::waiting(format!("the pod {NAMESPACE}/{name} is being replaced")));
        }
        Ok(Some(address))
    }

    /// A few ready pods on other nodes. Nodes without one report that themselves.
    pub async fn peers(&self, node: &str) -> Result<Vec<Peer>, Failure> {
        let elsewhere = ListParams::default().fields(&format!("spec.nodeName!={node},spec.nodeName!="));
        let pods = self.list(elsewhere.limit(MAX_PEERS)).await?;
        let peers: Vec<_> = pods.iter().filter_map(Peer::from_pod).collect();

        if peers.is_empty() && pods.iter().any(|pod| age(pod) < START_TIME) {
            return Err(Failure::waiting("no probe pod has started on another node yet".to_owned()));
        }
        Ok(peers)
    }

    async fn replace(&self, pod: &Pod) -> Result<()> {
        if age(pod) < MIN_AGE {
            return Ok(());
        }
        delete_object(&self.pods, pod).await.context("failed to replace the probe pod")
    }

    async fn find(&self, node: &str) -> Result<Option<Pod>> {
        let on_node = |name: &str| self.list(ListParams::default().fields(&format!("spec.nodeName={name}")));
        if let Some(newest) = on_node(node).await?.into_iter().min_by_key(age) {
            return Ok(Some(newest));
        }
        Ok(on_node("").await?.into_iter().find(|pod| target_node(pod) == Some(node)))
    }

    async fn list(&self, params: ListParams) -> Result<Vec<Pod>> {
        list_with(self.pods.clone(), &params.labels(SELECTOR)).await
    }

    /// Adds the object's latest event to `state`, if that event is a warning.
    async fn explain(&self, object: &impl ResourceExt, state: String) -> Failure {
        let params =
            ListParams::default().fields(&format!("involvedObject.uid={}", object.uid().unwrap_or_default()));
        let events = list_with(self.events.clone(), &params).await.unwrap_or_default();
        let is_warning = |event: &Event| event.type_.as_deref() == Some("Warning");
        let latest = events.into_iter().max_by_key(|event| (event.last_timestamp.clone(), is_warning(event)));
        let Some(Event { reason: Some(reason), message: Some(message), .. }) = latest.filter(is_warning)
        else {
            return Failure::waiting(state);
        };

        // The file comes before the event, because the node agent shortens long messages.
        let overridden = cni::describe_override().map_or_default(|cause| format!(", and {cause}"));
        anyhow!("{state}{overridden}: {reason}: {message}").into()
    }
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;

    #[test]
    fn large_cluster_replaces_one_pod_every_ten_seconds() {
        assert_eq!(max_age(3).as_secs(), 300);
        assert_eq!(max_age(1000).as_secs(), 10_000);
    }

    #[test]
    fn pod_from_the_future_is_old_unless_the_local_clock_may_be_slow() {
        let created_in = |hours: i64| -> Pod {
            let created = Timestamp::now() + SignedDuration::from_hours(hours);
            from_yaml(&format!("metadata: {{creationTimestamp: '{created}'}}"))
        };
        assert!(age(&created_in(3 * 365 * 24)) >= max_age(1000));
        assert!(age(&created_in(1)) < MIN_AGE);
    }

    #[test]
    fn terminating_or_unready_pod_is_not_probed() {
        let ready = "status: {podIP: 10.1.0.2, conditions: [{type: Ready, status: 'True'}]}";
        let address = |text: &str| ready_address(&from_yaml(text));
        assert_eq!(address(ready), Some(Ipv4Addr::new(10, 1, 0, 2)));
        assert_eq!(address(&ready.replace("True", "False")), None);
        assert_eq!(
            address(&format!("{ready}\nmetadata: {{deletionTimestamp: '2026-01-01T00:00:00Z'}}")),
            None
        );
    }
}
