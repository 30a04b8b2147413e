//! Cordons, drains and removes Nodes for the node agent of a master. The output is the protocol of a stack's
//! `availability.set` script. The node agent repeats a drain until no workload is left.

use std::time::Duration;

use anyhow::{Context as _, Result};
use castrum_kube_runtime::api::{
    self, MergePatch, NodeSpecPatch, delete_object, ignore_race, is_cordoned, node_selector,
};
use castrum_kube_runtime::controller::list_with;
use castrum_kube_runtime::eviction::{
    CORDON_ANNOTATION, evict, is_cordoned_for_move, is_cordoned_for_reboot,
};
use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt as _};
use tokio::time::sleep;

use crate::readiness::LEAVING_ANNOTATION;

/// How long load balancers need to act on a failing health check.
const BALANCER_DELAY: Duration = Duration::from_secs(20);
const CONCURRENT_EVICTIONS: usize = 16;
/// The node agent kills the command after 45 seconds.
const ALL_EVICTIONS_TIMEOUT: Duration = Duration::from_secs(25);
/// A drain names the terminating pods whose grace period is longer.
const LONG_GRACE_SECONDS: i64 = 120;

#[derive(Debug, Clone, Copy, PartialEq, clap::ValueEnum)]
pub enum Availability {
    Active,
    Cordoned,
    Drained,
}

fn cordon_patch(node: &Node, availability: Availability) -> Option<MergePatch> {
    let cordon = availability != Availability::Active;
    let is_needed = if cordon {
        !is_cordoned(node) || is_cordoned_for_move(node) || is_cordoned_for_reboot(node)
    } else {
        node.annotations().contains_key(CORDON_ANNOTATION)
    };
    is_needed.then(|| MergePatch {
        spec: Some(NodeSpecPatch::Unschedulable(cordon)),
        ..MergePatch::annotation(CORDON_ANNOTATION, cordon.then_some("true"))
    })
}

/// Whether a drain must remove the pod. Static pods and those of a `DaemonSet` would come straight back.
fn is_workload(pod: &Pod) -> bool {
    let mut owners = pod.owner_references().iter();
    let is_daemon = owners.any(|owner| owner.controller == Some(true) && owner.kind == "DaemonSet");
    !is_daemon && !pod.annotations().contains_key("kubernetes.io/config.mirror")
}

/// The pods that a drain of `node` must still remove.
pub(crate) async fn workloads(client: &Client, node: &Node) -> Result<Vec<Pod>> {
    let name = node.name_any();
    let unfinished = format!("spec.nodeName={name},status.phase!=Succeeded,status.phase!=Failed");
    let pods = list_with(Api::<Pod>::all(client.clone()), &ListParams::default().fields(&unfinished)).await;
    let mut pods = pods.with_context(|| format!("failed to drain {name}"))?;
    pods.retain(is_workload);
    Ok(pods)
}

fn describe_long_grace_period(pod: &Pod) -> Option<String> {
    let seconds =
        pod.metadata.deletion_grace_period_seconds.filter(|seconds| *seconds > LONG_GRACE_SECONDS)?;
    let namespace = pod.namespace()?;
    Some(format!("{namespace}/{} is terminating, with a grace period of {seconds} s", pod.name_any()))
}

/// Finds the Node of the node that Castrum calls `name`, and cordons or uncordons it.
async fn set_cordon(nodes: &Api<Node>, name: &str, availability: Availability) -> Result<Option<Node>> {
    let found = list_with(nodes.clone(), &ListParams::default().labels(&node_selector(name))).await;
    let mut found = found.with_context(|| format!("failed to read the Node of {name}"))?;
    let Some(node) = found.pop() else { return Ok(None) };

    if let Some(patch) = cordon_patch(&node, availability) {
        match patch.send(nodes, &node.name_any()).await {
            // The write has succeeded even if a kubelet has made the response undecodable.
            Ok(_) | Err(kube::Error::SerdeError(_)) => {}
            Err(error) => return Err(error).with_context(|| format!("failed to update the Node of {name}")),
        }
    }
    Ok(Some(node))
}

async fn set_leaving(nodes: &Api<Node>, node: &Node, is_leaving: bool) -> Result<()> {
    let name = node.name_any();
    let patch = MergePatch::annotation(LEAVING_ANNOTATION, is_leaving.then_some("true"));
    ignore_race(patch.send(nodes, &name).await).with_context(|| format!("failed to update the Node {name}"))
}

/// With `needs_leader`, evictions wait until the controller manager has a leader.
pub async fn set(name: &str, availability: Availability, needs_leader: bool) -> Result<()> {
    let client = api::client().await?;
    let nodes = Api::all(client.clone());
    let Some(node) = set_cordon(&nodes, name, availability).await? else {
        println!("absent");
        return Ok(());
    };
    // An interrupted removal leaves the annotation behind.
    if availability == Availability::Active && node.annotations().contains_key(LEAVING_ANNOTATION) {
        set_leaving(&nodes, &node, false).await?;
    }
    if availability != Availability::Drained {
        return Ok(());
    }

    let mut pods = workloads(&client, &node).await?;
    println!("workloads {}", pods.len());
    if !api::is_node_ready(&node) {
        println!("down");
    }

    let slow_pod = pods.iter().find_map(describe_long_grace_period);
    pods.retain(|pod| pod.metadata.deletion_timestamp.is_none());
    if let Some(blocker) = evict_all(&client, &pods, needs_leader).await?.or(slow_pod) {
        println!("blocker {}", blocker.replace(char::is_control, " "));
    }
    Ok(())
}

/// Requests each eviction once, and describes one that was refused.
pub(crate) async fn evict_all(client: &Client, pods: &[Pod], needs_leader: bool) -> Result<Option<String>> {
    if pods.is_empty() {
        return Ok(None);
    }
    if needs_leader && !controller_manager_has_leader(client).await? {
        let cause = "the Lease kube-system/kube-controller-manager is not being renewed";
        return Ok(Some(format!("the controller manager has no leader: {cause}")));
    }

    let evictions = stream::iter(pods).map(|pod| evict(client, pod)).buffer_unordered(CONCURRENT_EVICTIONS);
    let outcomes: Vec<_> = evictions.take_until(sleep(ALL_EVICTIONS_TIMEOUT)).collect().await;
    Ok(outcomes.into_iter().filter_map(Result::err).min())
}

/// After a master restarts, the controller manager has no leader for about 15 seconds. A pod evicted in that time would
/// stay in its Services and get no replacement. A leader renews its Lease every 2 seconds.
async fn controller_manager_has_leader(client: &Client) -> Result<bool> {
    let leases = Api::<Lease>::namespaced(client.clone(), "kube-system");
    let renewal = async || {
        let lease = leases.get_opt("kube-controller-manager").await;
        lease.map(|lease| lease?.spec?.renew_time).context("failed to read the controller manager's Lease")
    };

    // Without leader election, there may be no Lease.
    let Some(first) = renewal().await? else { return Ok(true) };
    for _ in 0..10 {
        sleep(Duration::from_millis(500)).await;
        if renewal().await?.as_ref() != Some(&first) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Deletes the Node. The controller manager then deletes the pods that are still bound to it.
pub async fn remove(name: &str) -> Result<()> {
    let nodes = Api::all(api::client().await?);
    // The cordon tells the role `registration` that the deletion is planned.
    let Some(node) = set_cordon(&nodes, name, Availability::Cordoned).await? else { return Ok(()) };

    // Without its Node, the ingress cannot reach any pod.
    if api::is_ingress(&node) {
        set_leaving(&nodes, &node, true).await?;
        sleep(BALANCER_DELAY).await;
    }

    delete_object(&nodes, &node).await.with_context(|| format!("failed to delete the Node of {name}"))
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;
    use castrum_kube_runtime::eviction::{CORDONED_FOR_MOVE, CORDONED_FOR_REBOOT};

    use super::*;

    #[test]
    fn operators_cordon_is_neither_marked_nor_undone() {
        let change = |node: &str, availability| cordon_patch(&from_yaml(node), availability)?.spec;
        let by_operator = "{spec: {unschedulable: true}}";
        let by_castrum =
            "{metadata: {annotations: {castrum.internal/cordoned: 'true'}}, spec: {unschedulable: true}}";

        assert_eq!(change(by_operator, Availability::Drained), None);
        assert_eq!(change(by_operator, Availability::Active), None);
        assert_eq!(change(by_castrum, Availability::Active), Some(NodeSpecPatch::Unschedulable(false)));
        assert_eq!(change("{}", Availability::Cordoned), Some(NodeSpecPatch::Unschedulable(true)));
        assert_eq!(change("{}", Availability::Active), None);

        let by_move = by_castrum.replace("'true'", CORDONED_FOR_MOVE);
        assert!(change(&by_move, Availability::Cordoned).is_some(), "the cordon must outlast the move");
        let by_reboot = by_castrum.replace("'true'", CORDONED_FOR_REBOOT);
        assert!(change(&by_reboot, Availability::Cordoned).is_some(), "the cordon must outlast the reboot");
    }

    #[test]
    fn daemon_and_static_pods_stay() {
        for (metadata, expected) in [
            ("{}", true),
            ("{ownerReferences: [{kind: ReplicaSet, controller: true}]}", true),
            ("{ownerReferences: [{kind: DaemonSet}]}", true),
            ("{ownerReferences: [{kind: DaemonSet, controller: true}]}", false),
            ("{annotations: {kubernetes.io/config.mirror: x}}", false),
        ] {
            assert_eq!(is_workload(&from_yaml(&format!("metadata: {metadata}"))), expected, "{metadata}");
        }
    }
}
