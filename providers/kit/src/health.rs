//! The parts of load balancers' health checks that all clouds share.

use std::collections::BTreeSet;

use castrum_model::names::Digest;
use castrum_provider::{HealthCheck, HttpCheck, LoadBalancerSpec};

/// How long a probe waits for an answer. Some clouds require less than the interval.
pub const TIMEOUT_SECONDS: u8 = HealthCheck::INTERVAL_SECONDS - 1;

/// The distinct checks of a load balancer's ports.
pub fn checks(spec: &LoadBalancerSpec) -> BTreeSet<HealthCheck> {
    spec.ports.iter().map(|port| spec.health_check(*port)).collect()
}

/// `TCP`, `HTTP` or `HTTPS`.
pub fn protocol(check: &HealthCheck) -> &'static str {
    match check.http {
        None => "TCP",
        Some(HttpCheck { tls: false, .. }) => "HTTP",
        Some(HttpCheck { tls: true, .. }) => "HTTPS",
    }
}

/// The path to request; `None` for a TCP check.
pub fn path(check: &HealthCheck) -> Option<&str> {
    check.http.as_ref().map(|http| http.path.as_str())
}

/// Identifies the check in an object's name: the port, and a digest of any request, as in `6443-1f3a`.
pub fn name(check: &HealthCheck) -> String {
    match &check.http {
        None => check.port.to_string(),
        Some(http) => format!("{}-{}", check.port, &Digest::of_json(http).as_str()[..4]),
    }
}
