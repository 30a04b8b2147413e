//! Stops a change from reaching further agent nodes after it has failed on one.

use castrum_model::names::{NodeName, Timestamp};
use castrum_model::status::RolledBack;

use super::{CanaryState, canary_state_of, shares_change};
use crate::cluster::nodes::{AgentChange, NodeState, NodeUpdate, failed_agent_update, is_retry_pending};
use crate::plan::{CanaryFailure, WaitReason};
use crate::rollout::schedule::{ScheduleContext, ScheduleHold};

/// An agent node on which a change has failed.
pub(super) struct UpdateFailure<'a> {
    node: &'a NodeName,
    kind: FailureKind<'a>,
}

enum FailureKind<'a> {
    /// The node rolled its components back.
    RolledBack(&'a RolledBack),
    /// The node agent's self-update failed, and it runs the previous binary.
    AgentUpdateFailed,
    /// The node became unreachable before the end of its bake time. Contains its last heartbeat's time.
    Unreachable(Timestamp),
}

/// All agent nodes on which the desired change has failed.
pub(super) fn all<'a>(context: &ScheduleContext<'a>) -> Vec<UpdateFailure<'a>> {
    let failure = |(node, state)| Some(UpdateFailure { node, kind: failure_kind(context, node, state)? });
    context.agents().filter_map(failure).collect()
}

fn failure_kind<'a>(
    context: &ScheduleContext<'a>,
    node: &'a NodeName,
    node_state: &NodeState<'a>,
) -> Option<FailureKind<'a>> {
    let update = context.updates.get(node)?;
    if let Some(rollback) = update.failed {
        return Some(FailureKind::RolledBack(rollback));
    }
    if let Some(heartbeat) = node_state.heartbeat {
        return failed_agent_update(context.desired, heartbeat).map(|_| FailureKind::AgentUpdateFailed);
    }
    // A node that has never sent a heartbeat received no change, so the change did not fail on it.
    let last_heartbeat_at = node_state.last_heartbeat()?.at;
    matches!(canary_state_of(context, node), CanaryState::Baking(..))
        .then_some(FailureKind::Unreachable(last_heartbeat_at))
}

impl UpdateFailure<'_> {
    /// Whether this failure holds back `node`: its `update` shares the failed change and is not a retry.
    pub(super) fn blocks(
        &self,
        context: &ScheduleContext<'_>,
        node: &NodeName,
        update: &NodeUpdate<'_>,
    ) -> bool {
        // A retry that the operator requested is not blocked by failures on other nodes.
        self.node != node
            && !is_retry_pending(context.desired, node, &context.node_states[node])
            && match &self.kind {
                FailureKind::RolledBack(rollback) => {
                    update.differing.iter().any(|name| rollback.components.contains_key(*name))
                }
                FailureKind::AgentUpdateFailed => update.agent != AgentChange::None,
                FailureKind::Unreachable(_) => shares_change(context, self.node, update),
            }
    }

    /// The wait that this failure imposes on other nodes.
    pub(super) fn hold(&self, context: &ScheduleContext<'_>) -> ScheduleHold {
        let node = self.node;
        let (failure, failing_since) = match self.kind {
            FailureKind::RolledBack(_) => (CanaryFailure::RolledBack, None),
            FailureKind::AgentUpdateFailed => (CanaryFailure::AgentRolledBack, None),
            FailureKind::Unreachable(since) => (CanaryFailure::Unreachable, Some(since)),
        };
        let unreachable = || "its agent has been unreachable since it received the change".to_owned();
        let last_seen = Some(context.describe_health(node).unwrap_or_else(unreachable).into());
        let waits_for = WaitReason::FailedCanary { node: node.clone(), failure };
        let can_progress = !context.progress.is_stuck(node);
        ScheduleHold { waits_for, last_seen, can_progress, wake: None, failing_since }
    }
}
