//! Finds the hooks of a release, and its objects outside its namespace, for the plan.

use castrum_planner::software::ReleaseSummary;
use kube::discovery::Scope;
use serde_json::Value;

use super::discovery::Discovery;
use super::manifest::{display_name, namespace_of};

/// The built-in kinds that charts create, from `kubectl api-resources --namespaced=false`.
const CLUSTER_WIDE_KINDS: &str = "APIService CSIDriver ClusterRole ClusterRoleBinding ClusterTrustBundle \
    CustomResourceDefinition DeviceClass FlowSchema IngressClass MutatingAdmissionPolicy MutatingAdmissionPolicyBinding \
    MutatingWebhookConfiguration Namespace Node PersistentVolume PriorityClass PriorityLevelConfiguration RuntimeClass \
    ServiceCIDR StorageClass ValidatingAdmissionPolicy ValidatingAdmissionPolicyBinding ValidatingWebhookConfiguration \
    VolumeAttributesClass";

/// `objects` includes the hooks. `discovery` is `None` for a cluster that does not exist yet.
pub(super) async fn summarize(
    discovery: Option<&Discovery>,
    namespace: &str,
    objects: &[Value],
) -> ReleaseSummary {
    let mut summary = ReleaseSummary::default();
    for object in objects {
        let name = display_name(object);
        if let Some(events) = object["metadata"]["annotations"]["helm.sh/hook"].as_str() {
            summary.hooks.insert(format!("{name} ({events})"));
        }

        let stated = namespace_of(object, namespace);
        if is_cluster_wide(discovery, object, objects).await {
            summary.cluster_wide.insert(name);
        } else if stated != namespace {
            summary.other_namespaces.insert(format!("{name} in {stated}"));
        }
    }
    summary
}

async fn is_cluster_wide(discovery: Option<&Discovery>, object: &Value, release: &[Value]) -> bool {
    let [version, kind] = ["apiVersion", "kind"].map(|key| object[key].as_str().unwrap_or_default());
    if let Some(discovery) = discovery
        && let Ok(Some((_, scope))) = discovery.resource(version, kind).await
    {
        return scope == Scope::Cluster;
    }

    CLUSTER_WIDE_KINDS.split(' ').any(|known| known == kind)
        || release.iter().any(|crd| crd["spec"]["names"]["kind"] == kind && crd["spec"]["scope"] == "Cluster")
}
