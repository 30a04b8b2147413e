//! Chooses the node of a test, and creates and deletes its volumes.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use castrum_kube_api::backups::VERIFY_NAMESPACE;
use castrum_kube_api::keys::{SELECTED_NODE_ANNOTATION, STORAGE_NODE_LABEL};
use castrum_kube_runtime::api::{delete_object, is_cordoned, is_node_ready};
use castrum_kube_runtime::controller::list;
use castrum_model::backup::Backup;
use castrum_model::names::NodeName;
use castrum_model::units::bytes;
use castrum_model::volumes::ClaimName;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::PostParams;
use kube::{Api, ResourceExt as _};
use serde_json::json;

use crate::backup::claims;
use crate::backup::client::Worker;
use crate::backup::cluster::Cluster;
use crate::backup::messages::explain;
use crate::backup::restore::nodes;
use crate::backup::waiting::retry;
use crate::volumes::inspect::castrum_name;

/// The provisioner deletes the volumes of [`VERIFY_NAMESPACE`] regardless of the class's reclaim policy.
const STORAGE_CLASS: &str = "local";
/// A node may still be deleting the files of the previous test.
const ROOM_TIMEOUT: Duration = Duration::from_secs(20);

pub struct Host {
    /// The name of the Node.
    pub node: String,
    pub worker: Worker,
}

pub struct Volume {
    /// The name of the `PersistentVolume`.
    pub name: String,
    /// The name of its claim in [`VERIFY_NAMESPACE`].
    pub claim: String,
}

/// A node with room for `needed` bytes. The claim's own node is preferred, because it already has the image and has seen
/// the repository's password.
pub async fn choose_host(cluster: &Cluster, backup: &Backup, needed: u64) -> Result<Host> {
    let name = &backup.claim().context("the backup has no claim")?.claim;
    let claim = claims::get(&cluster.client, name).await?;
    let current = claim.as_ref().and_then(claims::Claim::local_volume);
    let home = current.map_or_else(|| backup.node.clone(), |(_, node)| node);
    let all = list(Api::<Node>::all(cluster.client.clone())).await?;

    retry(ROOM_TIMEOUT, async || {
        let mut reasons = Vec::new();
        for node in candidates(&all, &home) {
            match host_with_room(cluster, node, needed).await {
                Ok(host) => return Ok(host),
                Err(error) => reasons.push(explain(&error)),
            }
        }
        let reason = reasons.first().map_or("none is ready and schedulable", String::as_str);
        bail!("no node can take the restored files: {reason}; free some space, or add a node")
    })
    .await
}

/// `home` comes first. Any other node with a taint may be reserved for other tenants.
fn candidates<'a>(nodes: &'a [Node], home: &NodeName) -> Vec<&'a Node> {
    let available = nodes.iter().filter(|node| {
        node.labels().contains_key(STORAGE_NODE_LABEL) && is_node_ready(node) && !is_cordoned(node)
    });
    let (mut chosen, others): (Vec<&Node>, Vec<&Node>) =
        available.partition(|node| castrum_name(node).as_ref() == Some(home));

    let is_open =
        |node: &&Node| node.spec.as_ref().and_then(|spec| spec.taints.as_ref()).is_none_or(Vec::is_empty);
    chosen.extend(others.into_iter().filter(is_open));
    chosen
}

async fn host_with_room(cluster: &Cluster, node: &Node, needed: u64) -> Result<Host> {
    let worker = cluster.worker_of(node)?;
    let free = worker.inventory().await?.free_bytes;
    ensure!(needed <= free, "{} has room for {} of {}", worker.node, bytes(free), bytes(needed));
    Ok(Host { node: node.name_any(), worker })
}

pub async fn has_local_volumes(cluster: &Cluster) -> Result<bool> {
    let classes = list(Api::<StorageClass>::all(cluster.client.clone())).await?;
    Ok(classes.iter().any(|class| class.name_any() == STORAGE_CLASS))
}

/// Creates an empty volume on the Node with this name.
pub async fn create(cluster: &Cluster, node: &str, size: u64, timeout: Duration) -> Result<Volume> {
    let claim: PersistentVolumeClaim = serde_json::from_value(json!({
        "metadata": { "generateName": "scratch-", "annotations": { SELECTED_NODE_ANNOTATION: node } },
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "resources": { "requests": { "storage": size.max(1).to_string() } },
            "storageClassName": STORAGE_CLASS,
        },
    }))?;
    let api = Api::<PersistentVolumeClaim>::namespaced(cluster.client.clone(), VERIFY_NAMESPACE);
    let created =
        api.create(&PostParams::default(), &claim).await.context("failed to create a scratch claim")?;

    let claim = ClaimName { namespace: VERIFY_NAMESPACE.to_owned(), name: created.name_any() };
    let name = nodes::await_volume(cluster, &claim, timeout).await?;
    Ok(Volume { name, claim: claim.name })
}

/// Deletes the pods, volumes and pull secrets of all tests, also those that another master has begun.
pub async fn clean_up(cluster: &Cluster) -> Result<()> {
    let pods = Api::<Pod>::namespaced(cluster.client.clone(), VERIFY_NAMESPACE);
    for pod in &list(pods.clone()).await? {
        delete_object(&pods, pod).await.context("failed to delete a check's pod")?;
    }

    let claims = Api::<PersistentVolumeClaim>::namespaced(cluster.client.clone(), VERIFY_NAMESPACE);
    for claim in &list(claims.clone()).await? {
        delete_object(&claims, claim).await.context("failed to delete a scratch claim")?;
    }

    super::pull_secrets::delete_copies(&cluster.client).await
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::{NODE_LABEL, from_yaml};

    use super::*;

    #[test]
    fn tainted_node_tests_only_its_own_claims() {
        let specs =
            [("agents-1", ""), ("agents-2", "taints: [{key: db}]"), ("agents-3", "unschedulable: true")];
        let nodes: [Node; 3] = specs.map(|(name, spec)| {
            from_yaml(&format!(
                "metadata: {{name: {name}, labels: {{{NODE_LABEL}: {name}, {STORAGE_NODE_LABEL}: 'true'}}}}\n\
                 spec: {{{spec}}}\nstatus: {{conditions: [{{type: Ready, status: 'True'}}]}}"
            ))
        });
        let names = |home: &str| -> Vec<String> {
            candidates(&nodes, &home.parse().unwrap()).into_iter().map(Node::name_any).collect()
        };

        assert_eq!(names("agents-2"), ["agents-2", "agents-1"]);
        assert_eq!(names("agents-3"), ["agents-1"]);
    }
}
