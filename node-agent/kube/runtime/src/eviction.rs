//! The cordons and evictions that drains and volume moves share.

use std::time::Duration;

use anyhow::Result;
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::policy::v1::Eviction;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{DeleteOptions, ObjectMeta, Preconditions};
use kube::api::PostParams;
use kube::core::Status;
use kube::{Client, ResourceExt as _};
use tokio::time::timeout;

use crate::api::{api_of, ignore_race};
use crate::status::describe;

/// Marks Castrum's cordons, so that Castrum never undoes an operator's `kubectl cordon`.
pub const CORDON_ANNOTATION: &str = "castrum.internal/cordoned";
/// The value of [`CORDON_ANNOTATION`] for a cordon that ends with a volume move.
pub const CORDONED_FOR_MOVE: &str = "volume-move";
/// The value of [`CORDON_ANNOTATION`] for a cordon that ends with the node's turn to reboot.
pub const CORDONED_FOR_REBOOT: &str = "reboot";
/// Longer than the default timeout of an admission webhook, so that the error names the webhook.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(15);

pub fn is_cordoned_for_move(node: &Node) -> bool {
    node.annotations().get(CORDON_ANNOTATION).is_some_and(|value| value == CORDONED_FOR_MOVE)
}

pub fn is_cordoned_for_reboot(node: &Node) -> bool {
    node.annotations().get(CORDON_ANNOTATION).is_some_and(|value| value == CORDONED_FOR_REBOOT)
}

/// Explains a failed eviction (<https://kubernetes.io/docs/concepts/scheduling-eviction/api-eviction/>).
fn describe_refusal(namespace: &str, pod: &str, error: kube::Error) -> String {
    if let kube::Error::Api(status) = &error
        && let Some(details) = &status.details
        && let Some(cause) = details.causes.iter().find(|cause| cause.reason == "DisruptionBudget")
    {
        return format!("a PodDisruptionBudget blocks the eviction of {namespace}/{pod}: {}", cause.message);
    }
    format!("the eviction of {namespace}/{pod} failed: {}", describe(&error.into()))
}

pub async fn evict(client: &Client, pod: &Pod) -> Result<(), String> {
    let name = pod.name_any();
    let namespace = pod.namespace().unwrap_or_default();
    // `Api::evict` misspells `deleteOptions`, so it could evict a StatefulSet's replacement pod on another node.
    let preconditions = Some(Preconditions { uid: pod.uid(), resource_version: None });
    let eviction = Eviction {
        metadata: ObjectMeta { name: Some(name.clone()), ..ObjectMeta::default() },
        delete_options: Some(DeleteOptions { preconditions, ..DeleteOptions::default() }),
    };

    let pods = api_of(client, pod);
    let params = PostParams::default();
    let request = pods.create_subresource::<_, Status>("eviction", &name, &params, &eviction);
    let response = timeout(EVICTION_TIMEOUT, request).await;
    let response = response.map_err(|_| format!("the eviction of {namespace}/{name} timed out"))?;
    ignore_race(response).map_err(|error| describe_refusal(&namespace, &name, error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::from_yaml;

    #[test]
    fn throttling_is_not_blamed_on_a_budget() {
        let refusal = |status| describe_refusal("shop", "web-0", kube::Error::Api(from_yaml(status)));
        assert_eq!(
            refusal("{code: 429, message: slow down}"),
            "the eviction of shop/web-0 failed: slow down"
        );
        assert_eq!(
            refusal("{code: 429, details: {causes: [{reason: DisruptionBudget, message: web needs 2}]}}"),
            "a PodDisruptionBudget blocks the eviction of shop/web-0: web needs 2"
        );
    }
}
