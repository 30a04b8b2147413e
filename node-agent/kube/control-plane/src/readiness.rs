//! Tells load balancers whether this node should get requests. Traefik asks here before it passes their health check.

use std::net::Ipv4Addr;

use anyhow::Result;
use axum::Router;
use castrum_kube_runtime::api::conditions;
use castrum_kube_runtime::server::listen;
use http::StatusCode;
use http::header::CONNECTION;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;

const PORT: u16 = 6449;
/// Marks a Node that is about to be deleted.
pub const LEAVING_ANNOTATION: &str = "castrum.internal/leaving";

/// A new Node is not Ready until its pod network is configured. The status `Unknown` means only that the kubelet is silent,
/// which the ingress survives.
pub fn accepts_traffic(node: &Node) -> bool {
    !node.annotations().contains_key(LEAVING_ANNOTATION)
        && conditions(node).any(|condition| condition.type_ == "Ready" && condition.status != "False")
}

/// Answers each request on the loopback address with status 200 or 503.
pub async fn serve(is_ready: impl Fn() -> bool + Clone + Send + Sync + 'static) -> Result<()> {
    let router = Router::new().fallback(|| async move {
        let status = if is_ready() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        (status, [(CONNECTION, "close")])
    });
    Ok(axum::serve(listen(Ipv4Addr::LOCALHOST, PORT).await?, router).await?)
}

#[cfg(test)]
mod tests {
    use castrum_kube_runtime::api::from_yaml;

    use super::*;

    #[test]
    fn new_and_leaving_nodes_get_no_traffic() {
        for (annotation, ready, expected) in [
            ("a", "True", true),
            ("a", "Unknown", true),
            ("a", "False", false),
            (LEAVING_ANNOTATION, "True", false),
        ] {
            let node = format!(
                "metadata: {{annotations: {{{annotation}: ''}}}}\nstatus: {{conditions: [{{type: Ready, status: '{ready}'}}]}}"
            );
            assert_eq!(accepts_traffic(&from_yaml(&node)), expected, "{node}");
        }
    }
}
