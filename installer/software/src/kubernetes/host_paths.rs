//! Finds the directories of nodes in which workloads keep data through `hostPath`.

use std::collections::BTreeSet;
use std::path::Path;

use castrum_kube_api::keys::{NODE_LABEL, STORAGE_NODE_LABEL, SYSTEM_NAMESPACE};
use castrum_kube_api::pods::{claim_names, node_name};
use castrum_planner::data_loss::ObservedVolume;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeSpec, Pod};
use kube::ResourceExt as _;

use super::ext::{Meta, ObjectExt as _};

/// A pod mounts these to work with its node, and keeps no data there.
const SYSTEM_DIRECTORIES: [&str; 16] = [
    "/boot",
    "/dev",
    "/etc",
    "/lib",
    "/opt/cni",
    "/proc",
    "/run",
    "/sys",
    "/tmp",
    "/usr",
    "/var/lib/castrum",
    "/var/lib/containerd",
    "/var/lib/docker",
    "/var/lib/kubelet",
    "/var/log",
    "/var/run",
];

/// One entry for each directory on each node.
pub(super) fn observe(
    volumes: &[PersistentVolume],
    pods: &[Pod],
    nodes: &[Meta<Node>],
) -> Vec<ObservedVolume> {
    let mut places = BTreeSet::new();
    for pod in pods {
        if let Some(node) = node_name(pod) {
            places.extend(data_paths(pod).into_iter().map(|path| (node, path)));
        }
    }
    for volume in volumes {
        places.extend(places_of(volume, pods, nodes).unwrap_or_default());
    }

    let on_known_nodes = places.into_iter().filter_map(|(name, path)| {
        let node = nodes.iter().find(|node| node.name() == name)?.label(NODE_LABEL)?.parse().ok()?;
        Some(ObservedVolume::host_path(node, path))
    });
    on_known_nodes.collect()
}

/// The pod's own `hostPath` volumes that it may write to. The files of a `DaemonSet` belong to their node, and go with it.
fn data_paths(pod: &Pod) -> Vec<&str> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let belongs_to_node = pod.owner_references().iter().any(|owner| owner.kind == "DaemonSet");
    if belongs_to_node || pod.namespace_name() == SYSTEM_NAMESPACE {
        return Vec::new();
    }

    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let mounts = containers.flat_map(|container| container.volume_mounts.iter().flatten());
    let written: BTreeSet<_> =
        mounts.filter(|mount| mount.read_only != Some(true)).map(|mount| &mount.name).collect();

    let volumes = spec.volumes.iter().flatten().filter(|volume| written.contains(&volume.name));
    let files = volumes
        .filter_map(|volume| volume.host_path.as_ref())
        .filter(|source| !matches!(source.type_.as_deref(), Some("Socket" | "CharDevice" | "BlockDevice")));
    files.map(|source| source.path.as_str()).filter(|path| !is_system_path(path)).collect()
}

fn is_system_path(path: &str) -> bool {
    path == "/" || SYSTEM_DIRECTORIES.iter().any(|directory| Path::new(path).starts_with(directory))
}

/// The Nodes and the path of a `hostPath` volume that has had a claim. Its data is where the claim's pods are. Without a pod,
/// it can be on any schedulable node. `None` for a volume whose affinity names its node.
fn places_of<'a>(
    volume: &'a PersistentVolume,
    pods: &'a [Pod],
    nodes: &'a [Meta<Node>],
) -> Option<Vec<(&'a str, &'a str)>> {
    let spec = volume.spec.as_ref()?;
    let path = spec.host_path.as_ref()?.path.as_str();
    let claim = spec.claim_ref.as_ref().filter(|claim| claim.uid.is_some())?;
    if pinned_nodes(spec).any(|name| nodes.iter().any(|node| node.name() == name)) {
        return None;
    }

    let uses_claim = |pod: &&Pod| {
        pod.metadata.namespace == claim.namespace
            && claim_names(pod).any(|name| Some(name) == claim.name.as_deref())
    };
    let mut holders: Vec<_> = pods.iter().filter(uses_claim).filter_map(node_name).collect();
    if holders.is_empty() {
        let schedulable = nodes.iter().filter(|node| node.label(STORAGE_NODE_LABEL).is_some());
        holders.extend(schedulable.filter_map(|node| node.metadata.name.as_deref()));
    }
    Some(holders.into_iter().map(|node| (node, path)).collect())
}

/// Other provisioners of local volumes name the Node in the affinity, each under its own key.
pub(super) fn pinned_nodes(spec: &PersistentVolumeSpec) -> impl Iterator<Item = &str> {
    let selector = spec.node_affinity.as_ref().and_then(|affinity| affinity.required.as_ref());
    let terms = selector.into_iter().flat_map(|selector| &selector.node_selector_terms);
    let requirements =
        terms.flat_map(|term| term.match_expressions.iter().chain(&term.match_fields)).flatten();
    requirements.filter_map(|requirement| match requirement.values.as_deref()? {
        [name] => Some(name.as_str()),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// What a plan would name, in a cluster with two schedulable nodes and a master.
    fn found(volumes: &[Value], pods: &[Value]) -> Vec<String> {
        let nodes: [Meta<Node>; 3] = ["a", "b", "master"].map(|name| {
            let mut labels = json!({ NODE_LABEL: name });
            if name != "master" {
                labels[STORAGE_NODE_LABEL] = "true".into();
            }
            serde_json::from_value(json!({ "metadata": { "name": name, "labels": labels } })).unwrap()
        });
        let volumes: Vec<PersistentVolume> = serde_json::from_value(json!(volumes)).unwrap();
        let pods: Vec<Pod> = serde_json::from_value(json!(pods)).unwrap();
        observe(&volumes, &pods, &nodes).iter().map(|volume| volume.data().to_string()).collect()
    }

    fn pod(volume: &Value, is_read_only: bool) -> Value {
        let mount = json!({ "name": "data", "mountPath": "/data", "readOnly": is_read_only });
        let containers = json!([{ "name": "app", "volumeMounts": [mount] }]);
        json!({ "metadata": { "namespace": "shop" }, "spec": { "nodeName": "b", "containers": containers, "volumes": [volume] } })
    }

    #[test]
    fn volume_is_where_its_pods_are_or_else_on_any_schedulable_node() {
        let claim = json!({ "namespace": "shop", "name": "files", "uid": "1" });
        let volumes = [json!({ "spec": { "hostPath": { "path": "/tmp/files" }, "claimRef": claim } })];
        let user = pod(&json!({ "name": "data", "persistentVolumeClaim": { "claimName": "files" } }), false);

        assert_eq!(found(&volumes, &[user]), ["the hostPath /tmp/files on b"]);
        assert_eq!(found(&volumes, &[]), ["the hostPath /tmp/files on a", "the hostPath /tmp/files on b"]);
    }

    #[test]
    fn own_volume_of_a_pod_counts_if_the_pod_may_keep_data_there() {
        let own = |path: &str, is_read_only| {
            pod(&json!({ "name": "data", "hostPath": { "path": path } }), is_read_only)
        };
        let mut of_daemon_set = own("/var/lib/agent", false);
        of_daemon_set["metadata"]["ownerReferences"] =
            json!([{ "apiVersion": "apps/v1", "kind": "DaemonSet", "name": "agent", "uid": "1" }]);

        let pods = [own("/devices", false), own("/dev/fuse", false), own("/srv/read", true), of_daemon_set];
        assert_eq!(found(&[], &pods), ["the hostPath /devices on b"]);
    }
}
