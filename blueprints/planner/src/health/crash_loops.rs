//! Lists the crash loops of a converged cluster, so that `apply` names them without waiting for a timeout.

use castrum_model::names::{ComponentName, NodeName, Timestamp};
use castrum_model::status::Phase;

use crate::cluster::nodes::describe_crash_loop;
use crate::desired::Desired;
use crate::observed::Observed;
use crate::safety::crash_loop::GRACE_SECONDS;

/// A component whose unit keeps crashing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CrashLoop {
    pub node: NodeName,
    pub component: ComponentName,
    /// Such as `keeps crashing: signal: 8 (SIGFPE)`.
    pub description: String,
}

impl CrashLoop {
    /// How long a crash loop must last before it fails a run.
    pub const GRACE_MS: u64 = GRACE_SECONDS as u64 * 1000;
}

/// The crash loops on reachable nodes, except those that an unhealthy dependency on the same node explains.
pub fn crash_loops(desired: &Desired, observed: &Observed, now: Timestamp) -> Vec<CrashLoop> {
    let mut found = Vec::new();
    for (node, declared) in desired.nodes.iter() {
        let Some(heartbeat) = observed.recent_heartbeat(node, &desired.limits, now) else { continue };
        let components = &heartbeat.status.components;
        let is_unhealthy = |name| components.get(name).is_some_and(|status| status.phase != Phase::Healthy);

        for component in desired.components(declared.kind()) {
            let Some(status) = components.get(component).filter(|status| status.crash_loop) else { continue };
            if !desired.renderer.requires(component).iter().any(is_unhealthy) {
                let description = describe_crash_loop(status);
                found.push(CrashLoop { node: node.clone(), component: component.clone(), description });
            }
        }
    }
    found
}
