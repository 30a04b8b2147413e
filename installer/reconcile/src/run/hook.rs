//! Finds the `before` hook of a node that is about to be removed or replaced.

use castrum_model::hooks::{HookRun, HookStage};
use castrum_model::names::{NodeName, Role, Timestamp};
use castrum_model::resource::ListedHost;
use castrum_planner::desired::Desired;
use castrum_planner::observed::Observed;
use castrum_provider::NodeEndpoint;
use itertools::Itertools;

use super::endpoint::{machine_endpoint, reach};

/// `None` if the node's group has no such hook, or if the node does not report: a dead node must stay removable.
pub(super) fn removal_hook(
    node: &NodeName,
    desired: &Desired,
    observed: &Observed,
    now: Timestamp,
) -> Option<(NodeEndpoint, HookRun)> {
    let (group, _ordinal) = node.as_str().rsplit_once('-')?;
    let hooks = desired.hooks.get(group)?;
    let heartbeat = observed.recent_heartbeat(node, &desired.limits, now)?;
    let (change, endpoint) = if let Some(declared) = desired.nodes.get(node) {
        ("replace", reach(node, declared, desired, observed)?)
    } else {
        let path = observed.machine_path(node)?;
        let existing = desired.undeclared_hosts.get(path).and_then(ListedHost::ssh).cloned();
        // The role only decides whether SSH may fall back to a master as the jump host.
        ("remove", machine_endpoint(node, Role::Agent, &observed.resources[path], existing)?)
    };
    let components = heartbeat.status.components.keys().join(" ");
    Some((endpoint, hooks.run(HookStage::Before, change, &components)?))
}
