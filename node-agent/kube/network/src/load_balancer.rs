//! Serves Services of the type `LoadBalancer` at the addresses of the ingress nodes.
//!
//! The masters grant each port to one Service, and record that in its status. An ingress node forwards only granted ports.
//! The status has the `ipMode` `Proxy`, because kube-proxy would capture any port that a tenant adds, even that of SSH.

pub mod allocation;
mod flows;
pub mod forwarding;

use std::collections::BTreeSet;
use std::sync::Arc;

use castrum_kube_api::access_rules::{load_balancer_refusal, uses_built_in_load_balancer};
use castrum_kube_runtime::api::Protocol;
use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service};

const CONTROLLER: &str = "castrum.internal/load-balancer";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{number}/{}", protocol.name())]
struct Port {
    number: u16,
    protocol: Protocol,
}

impl Port {
    fn new(number: i32, protocol: Option<&str>) -> Option<Self> {
        Some(Self { number: number.try_into().ok()?, protocol: Protocol::from_field(protocol) })
    }
}

fn own_service(service: &Service) -> Option<Arc<Service>> {
    uses_built_in_load_balancer(service).then(|| Arc::new(service.clone()))
}

fn published(service: &Service) -> &[LoadBalancerIngress] {
    let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    status.and_then(|status| status.ingress.as_deref()).unwrap_or_default()
}

/// Empty for a refused Service.
fn requested_ports(service: &Service) -> BTreeSet<Port> {
    if load_balancer_refusal(service).is_some() {
        return BTreeSet::new();
    }

    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    ports.filter_map(|port| Port::new(port.port, port.protocol.as_deref())).collect()
}

/// The requested ports that the status lists.
fn granted_ports(service: &Service) -> BTreeSet<Port> {
    let ports = published(service).iter().flat_map(|ingress| ingress.ports.iter().flatten());
    &requested_ports(service) & &ports.filter_map(|port| Port::new(port.port, Some(&port.protocol))).collect()
}
