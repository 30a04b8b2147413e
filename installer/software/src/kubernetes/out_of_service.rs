//! Tells Kubernetes that a machine does not run: with the taint for a
//! [non-graceful shutdown](https://kubernetes.io/docs/concepts/cluster-administration/node-shutdown/), or by deleting its Node.

use castrum_kube_api::keys::{NODE_LABEL, OUT_OF_SERVICE_TAINT, OUT_OF_SERVICE_VALUE};
use castrum_kube_api::scheduling::is_node_ready;
use castrum_model::names::NodeName;
use k8s_openapi::api::core::v1::{Node, Taint};
use kube::Client;
use serde_json::json;

use super::ext::{ApiExt as _, ClientExt as _, ObjectExt as _};
use crate::Error;

/// Taints the Node of a machine that does not run. Returns `false` if the Node is missing, Ready or already tainted.
pub async fn taint_unless_ready(client: &Client, name: &NodeName) -> Result<bool, Error> {
    let api = client.all::<Node>();
    let Some(node) = api.list_labeled(&format!("{NODE_LABEL}={name}")).await?.pop() else { return Ok(false) };

    let mut taints = node.spec.as_ref().and_then(|spec| spec.taints.clone()).unwrap_or_default();
    if is_node_ready(&node) || taints.iter().any(|taint| taint.key == OUT_OF_SERVICE_TAINT) {
        return Ok(false);
    }

    taints.push(Taint {
        key: OUT_OF_SERVICE_TAINT.to_owned(),
        value: Some(OUT_OF_SERVICE_VALUE.to_owned()),
        effect: "NoExecute".to_owned(),
        time_added: None,
    });
    // With the version, the patch fails if the kubelet has reported in the meantime.
    let metadata = json!({ "resourceVersion": node.metadata.resource_version });
    api.merge(node.name(), &json!({ "metadata": metadata, "spec": { "taints": taints } })).await?;
    Ok(true)
}

/// Deletes the Node of a machine that no longer exists, unless it is Ready.
pub async fn delete_unless_ready(client: &Client, name: &NodeName) -> Result<(), Error> {
    let api = client.all::<Node>();
    for node in api.list_labeled(&format!("{NODE_LABEL}={name}")).await? {
        if !is_node_ready(&node) {
            api.remove(node.name()).await?;
        }
    }
    Ok(())
}
