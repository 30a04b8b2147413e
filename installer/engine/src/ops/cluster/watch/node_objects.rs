//! Asks Kubernetes about the nodes that seem down. A node agent can be silent while the kubelet and the pods work.

use std::collections::BTreeSet;
use std::time::Duration;

use castrum_kube_api::keys::NODE_LABEL;
use castrum_kube_api::scheduling::{is_node_ready, label};
use castrum_model::names::NodeName;
use castrum_project::context::Context;
use castrum_project::error::Error;
use castrum_software::kubernetes::autoscaling::read_nodes;
use castrum_software::kubernetes::out_of_service::delete_unless_ready;
use castrum_watch::node::{Readiness, WatchedNode};

use super::scaling::simulated_objects;
use crate::access::deadline::within;
use crate::access::kubernetes::kubernetes;

const TIMEOUT: Duration = Duration::from_secs(45);

/// Sets the current `readiness` of the nodes that are down. Opens no connection if there is none.
pub(super) async fn observe_readiness(context: &Context, nodes: &mut [WatchedNode]) {
    if !nodes.iter().any(|node| node.is_down) {
        return;
    }

    let ready = within(TIMEOUT, ready_nodes(context)).await;
    for node in nodes.iter_mut().filter(|node| node.is_down) {
        node.readiness = match &ready {
            Ok(ready) if ready.contains(node.name.as_str()) => Readiness::Ready,
            Ok(_) => Readiness::NotReady,
            Err(_) => Readiness::Unknown,
        };
    }
}

/// Empty if the stack has no Kubernetes.
async fn ready_nodes(context: &Context) -> Result<BTreeSet<String>, Error> {
    let nodes = if context.has_kubernetes_api() {
        read_nodes(&kubernetes(context).await?.client).await?
    } else {
        simulated_objects(&context.project)?.nodes
    };

    let ready = nodes.iter().filter(|node| is_node_ready(node));
    Ok(ready.filter_map(|node| label(node, NODE_LABEL)).map(str::to_owned).collect())
}

/// Deletes the Node of a node that leaves without a machine. A run decommissions only the nodes that have one.
pub(super) async fn delete_node(context: &Context, node: &NodeName) -> Result<(), Error> {
    if !context.has_kubernetes_api() {
        return Ok(());
    }

    let delete = async { Ok(delete_unless_ready(&kubernetes(context).await?.client, node).await?) };
    within(TIMEOUT, delete).await
}
