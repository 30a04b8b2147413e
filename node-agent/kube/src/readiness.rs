//! Tells load balancers whether this node should get requests. Traefik asks here before it passes their health check.

use std::convert::Infallible;
use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};
use http::StatusCode;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use tokio::net::TcpListener;

use crate::api::conditions;
use crate::server::empty;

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
pub async fn serve(is_ready: impl Fn() -> bool) -> Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, PORT)).await;
    let listener = listener.with_context(|| format!("failed to listen on port {PORT}"))?;
    loop {
        let (socket, _) = listener.accept().await.context("failed to accept a health check")?;
        let status = if is_ready() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
        let service = service_fn(move |_| std::future::ready(Ok::<_, Infallible>(empty(status))));
        tokio::spawn(http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(socket), service));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::from_yaml;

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
