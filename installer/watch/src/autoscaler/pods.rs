//! The rules for single pods.

use castrum_kube_api::pods::{is_live, node_name};
use castrum_kube_api::quantity::parse_millis;
use castrum_kube_api::scheduling::{blocking_budget, container_requests, covers, name, namespace, requests};
use castrum_model::names::Timestamp;
use jiff::SignedDuration;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Pod, PodSpec, ResourceQuota, Volume};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

pub(crate) const ANNOTATION_PREFIX: &str = "cluster-autoscaler.kubernetes.io/";
pub(crate) const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";
/// A pod with a lower priority neither gets a new node nor keeps one.
const EXPENDABLE_PRIORITY: i32 = -10;
const KNOWN_RESOURCES: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];

/// The value of one of the Cluster Autoscaler's annotations.
pub(crate) fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(&format!("{ANNOTATION_PREFIX}{key}")).map(String::as_str)
}

pub(crate) fn full_name(pod: &Pod) -> String {
    format!("{}/{}", namespace(&pod.metadata), name(&pod.metadata))
}

fn controller_kind(pod: &Pod) -> Option<&str> {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    owners.find(|owner| owner.controller == Some(true)).map(|owner| owner.kind.as_str())
}

/// Whether the pod needs a place in the cluster, and not just on its own node.
pub(crate) fn is_workload(pod: &Pod) -> bool {
    let annotations = pod.metadata.annotations.as_ref();
    let is_bound_to_node = controller_kind(pod) == Some("DaemonSet")
        || annotation(&pod.metadata, "daemonset-pod") == Some("true")
        || annotations.is_some_and(|all| all.contains_key(MIRROR_ANNOTATION));
    !is_bound_to_node && is_live(pod) && pod.metadata.deletion_timestamp.is_none()
}

pub(crate) fn is_expendable(pod: &Pod) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.priority).is_some_and(|priority| priority < EXPENDABLE_PRIORITY)
}

/// Whether the scheduler has found no node for a workload's pod, not even by preemption.
pub fn is_unschedulable(pod: &Pod) -> bool {
    let Some(status) = pod.status.as_ref().filter(|_| node_name(pod).is_none()) else { return false };
    let is_rejected = status.conditions.iter().flatten().any(|condition| {
        condition.type_ == "PodScheduled" && condition.reason.as_deref() == Some("Unschedulable")
    });
    is_rejected && status.nominated_node_name.is_none() && is_workload(pod) && !is_expendable(pod)
}

/// Whether the pod is younger than its annotation `pod-scale-up-delay`.
pub(crate) fn is_delayed(pod: &Pod, now: Timestamp) -> bool {
    let delay =
        annotation(&pod.metadata, "pod-scale-up-delay").and_then(|text| text.parse::<SignedDuration>().ok());
    delay.zip(pod.metadata.creation_timestamp.as_ref()).is_some_and(|(delay, created)| {
        i128::from(now.0) < i128::from(created.0.as_millisecond()) + delay.as_millis()
    })
}

pub(crate) fn other_scheduler(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.scheduler_name.as_deref().filter(|name| *name != "default-scheduler")
}

/// A constraint of the pod that the scheduling filters do not evaluate.
pub(crate) fn unknown_constraint(pod: &Pod) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    if let Some(scheduler) = other_scheduler(pod) {
        return Some(format!("the scheduler {scheduler}"));
    }
    if spec.resource_claims.as_ref().is_some_and(|claims| !claims.is_empty()) {
        return Some("`resourceClaims`".to_owned());
    }

    let mut spreads = spec.topology_spread_constraints.iter().flatten();
    let has_unknown_spread = spreads.any(|spread| {
        spread.when_unsatisfiable == "DoNotSchedule"
            && (spread.min_domains > Some(1) || spread.node_affinity_policy.as_deref() == Some("Ignore"))
    });
    if has_unknown_spread {
        return Some("`minDomains` or `nodeAffinityPolicy`".to_owned());
    }

    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let whole_pod = spec.resources.iter().filter_map(|own| own.requests.as_ref());
    let mut requests = containers.filter_map(container_requests).chain(whole_pod).flatten();
    let (resource, _) = requests
        .find(|(resource, amount)| !KNOWN_RESOURCES.contains(&resource.as_str()) && amount.0 != "0")?;
    Some(format!("the resource {resource}"))
}

/// Why the pod must not be evicted, as the predicate of a sentence about the pod.
pub(crate) fn eviction_obstacle(pod: &Pod, budgets: &[PodDisruptionBudget]) -> Option<String> {
    if let Some(budget) = blocking_budget(budgets, &[pod]) {
        return Some(format!("is protected by the PodDisruptionBudget {budget}"));
    }
    match annotation(&pod.metadata, "safe-to-evict") {
        Some("true") => return None,
        Some("false") => return Some(format!("has `{ANNOTATION_PREFIX}safe-to-evict: false`")),
        _ => {}
    }

    if controller_kind(pod).is_none() {
        return Some("has no controller that would recreate it".to_owned());
    }
    if namespace(&pod.metadata) == "kube-system" && !budgets.iter().any(|budget| covers(budget, pod)) {
        return Some("is a system pod without a PodDisruptionBudget".to_owned());
    }

    let listed = annotation(&pod.metadata, "safe-to-evict-local-volumes").unwrap_or_default();
    let is_listed = |volume: &Volume| listed.split(',').any(|name| name.trim() == volume.name);
    let mut volumes = pod.spec.as_ref()?.volumes.iter().flatten();
    let volume = volumes.find(|volume| is_on_disk(volume) && !is_listed(volume))?;
    Some(format!(
        "would lose its volume {}, which `{ANNOTATION_PREFIX}safe-to-evict-local-volumes` does not list",
        volume.name
    ))
}

fn is_on_disk(volume: &Volume) -> bool {
    let is_disk_directory =
        volume.empty_dir.as_ref().is_some_and(|dir| dir.medium.as_deref() != Some("Memory"));
    is_disk_directory || volume.host_path.is_some()
}

/// The pod that each `DaemonSet` would start on a new node. A set whose pods the API refuses would start none, and must not
/// keep a group from growing.
pub(crate) fn daemon_templates(sets: &[DaemonSet], quotas: &[ResourceQuota]) -> Vec<Pod> {
    let is_refused = |set: &DaemonSet| {
        let status = set.status.as_ref();
        status
            .is_some_and(|status| status.desired_number_scheduled > 0 && status.current_number_scheduled == 0)
    };
    let templates = sets.iter().filter(|set| !is_refused(set)).filter_map(|set| {
        let mut template = set.spec.as_ref()?.template.clone();
        template.spec.iter_mut().for_each(default_requests);
        let metadata =
            ObjectMeta { namespace: set.metadata.namespace.clone(), ..template.metadata.unwrap_or_default() };
        Some(Pod { metadata, spec: template.spec, status: None })
    });
    templates.filter(|pod| !quotas.iter().any(|quota| exceeds(pod, quota))).collect()
}

/// The API copies a limit to a missing request in a pod, but not in a template.
fn default_requests(spec: &mut PodSpec) {
    let containers = spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten());
    for resources in containers.filter_map(|container| container.resources.as_mut()) {
        let mut defaulted = resources.limits.clone().unwrap_or_default();
        defaulted.extend(resources.requests.take().unwrap_or_default());
        resources.requests = Some(defaulted);
    }
}

/// Whether `quota` has no room for the pod. A quota with scopes may not apply to it.
fn exceeds(pod: &Pod, quota: &ResourceQuota) -> bool {
    let is_scoped =
        quota.spec.as_ref().is_some_and(|spec| spec.scopes.is_some() || spec.scope_selector.is_some());
    let applies = quota.metadata.namespace == pod.metadata.namespace && !is_scoped;
    let Some(status) = quota.status.as_ref().filter(|_| applies) else { return false };

    let needed = requests(pod);
    status.hard.iter().flatten().any(|(resource, hard)| {
        let millis = match resource.trim_start_matches("requests.") {
            "pods" | "count/pods" => 1000,
            "cpu" => needed.cpu_millis,
            "memory" => needed.memory_bytes.saturating_mul(1000),
            _ => return false,
        };
        let used = status.used.as_ref().and_then(|used| parse_millis(&used.get(resource)?.0)).unwrap_or(0);
        parse_millis(&hard.0).is_some_and(|hard| used.saturating_add(millis) > hard)
    })
}
