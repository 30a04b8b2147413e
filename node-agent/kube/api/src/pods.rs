//! Reads the state of a pod.

use k8s_openapi::api::core::v1::{ContainerStatus, Pod};

/// Such as `Pending` or `Running`. Empty if the pod has no status.
pub fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

pub fn is_running(pod: &Pod) -> bool {
    phase(pod) == "Running"
}

/// Whether the pod runs, or may still start.
pub fn is_live(pod: &Pod) -> bool {
    !matches!(phase(pod), "Succeeded" | "Failed")
}

/// A terminating pod is not ready.
pub fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    pod.metadata.deletion_timestamp.is_none()
        && conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// `None` until the pod is scheduled.
pub fn node_name(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref()
}

/// The names of the pod's claims, except those of ephemeral volumes.
pub fn claim_names(pod: &Pod) -> impl Iterator<Item = &str> {
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    volumes.filter_map(|volume| Some(volume.persistent_volume_claim.as_ref()?.claim_name.as_str()))
}

/// The statuses of the init containers, followed by those of the other containers.
pub fn container_statuses(pod: &Pod) -> impl Iterator<Item = &ContainerStatus> {
    let statuses = pod.status.iter();
    statuses
        .flat_map(|status| status.init_container_statuses.iter().chain(&status.container_statuses))
        .flatten()
}

/// Why the container does not run yet, such as `CrashLoopBackOff`.
pub fn waiting_reason(container: &ContainerStatus) -> Option<&str> {
    container.state.as_ref()?.waiting.as_ref()?.reason.as_deref()
}

/// Whether the container runs, or has run.
pub fn has_started(container: &ContainerStatus) -> bool {
    let mut states = container.state.iter().chain(&container.last_state);
    states.any(|state| state.running.is_some() || state.terminated.is_some())
}

/// The error that keeps a container of a live pod from running, such as `ImagePullBackOff`.
pub fn obstacle(pod: &Pod) -> Option<&str> {
    let mut reasons = container_statuses(pod).filter_map(waiting_reason);
    reasons.find(|reason| is_live(pod) && !matches!(*reason, "ContainerCreating" | "PodInitializing"))
}
