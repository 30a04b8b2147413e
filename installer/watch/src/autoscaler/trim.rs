//! Drops the parts of objects that no decision reads. They take most of the memory, and a tenant can make them large.

use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, PodStatus, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::pods::{ANNOTATION_PREFIX, MIRROR_ANNOTATION};

pub fn trim_pod(pod: &mut Pod) {
    trim_metadata(&mut pod.metadata);
    pod.spec.iter_mut().for_each(trim_spec);
    pod.status = pod.status.take().map(|PodStatus { phase, conditions, nominated_node_name, .. }| {
        PodStatus { phase, conditions, nominated_node_name, ..PodStatus::default() }
    });
}

pub fn trim_daemon_set(set: &mut DaemonSet) {
    trim_metadata(&mut set.metadata);
    if let Some(spec) = &mut set.spec {
        spec.template.metadata.iter_mut().for_each(trim_metadata);
        spec.template.spec.iter_mut().for_each(trim_spec);
    }
}

fn trim_metadata(metadata: &mut ObjectMeta) {
    metadata.managed_fields = None;
    if let Some(annotations) = &mut metadata.annotations {
        annotations.retain(|key, _| key.starts_with(ANNOTATION_PREFIX) || key == MIRROR_ANNOTATION);
    }
}

fn trim_spec(spec: &mut PodSpec) {
    spec.ephemeral_containers = None;
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        let Container { resources, ports, restart_policy, .. } = std::mem::take(container);
        *container = Container { resources, ports, restart_policy, ..Container::default() };
    }

    let is_storage = |volume: &Volume| {
        volume.persistent_volume_claim.is_some()
            || volume.ephemeral.is_some()
            || volume.empty_dir.is_some()
            || volume.host_path.is_some()
    };
    if let Some(volumes) = &mut spec.volumes {
        volumes.retain(is_storage);
        volumes.shrink_to_fit();
    }
}
