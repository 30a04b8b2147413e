//! Stops a change from reaching further agents after it has failed on one.

use castrum_model::names::{NodeName, Role, Timestamp};
use castrum_model::status::RolledBack;

use super::{CanaryState, canary_state_of, shares_change};
use crate::cluster::nodes::{
    AgentChange, NodeState, NodeUpdate, describe_health, failed_agent_update, is_retry_pending,
};
use crate::plan::{CanaryFailure, WaitReason};
use crate::rollout::schedule::{ScheduleContext, ScheduleHold};

/// An agent on which a change has failed.
pub(super) struct UpdateFailure<'a> {
    node: &'a NodeName,
    kind: FailureKind<'a>,
}

enum FailureKind<'a> {
    /// The node rolled its components back.
    RolledBack(&'a RolledBack),
    /// The agent's self-update failed, and it runs the previous binary.
    AgentUpdateFailed,
    /// The node became unreachable before its bake time ended. Holds the time of its last heartbeat.
    Unreachable(Timestamp),
}

/// All agents on which the desired change has failed.
pub(super) fn all<'a>(context: &ScheduleContext<'a>) -> Vec<UpdateFailure<'a>> {
    let agents = context.nodes(|role| role != Role::Master);
    agents
        .filter_map(|(node, node_state)| {
            Some(UpdateFailure { node, kind: failure_kind(context, node, node_state)? })
        })
        .collect()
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
    // A node that was already unreachable received no change, so the change did not fail on it.
    let last_heartbeat_at = node_state.observed?.heartbeat.as_ref()?.at;
    matches!(canary_state_of(context, node), CanaryState::Baking(..))
        .then_some(FailureKind::Unreachable(last_heartbeat_at))
}

impl UpdateFailure<'_> {
    /// Whether `node` would receive the change that failed here.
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
    pub(super) fn refusal(&self, context: &ScheduleContext<'_>) -> Box<ScheduleHold> {
        let node = self.node;
        let failure = match self.kind {
            FailureKind::RolledBack(_) => CanaryFailure::RolledBack,
            FailureKind::AgentUpdateFailed => CanaryFailure::AgentRolledBack,
            FailureKind::Unreachable(_) => CanaryFailure::Unreachable,
        };
        let heartbeat = context.node_states[node].heartbeat;
        let unreachable = || "its agent has been unreachable since it received the change".to_owned();
        Box::new(ScheduleHold {
            last_seen: Some(
                heartbeat.map_or_else(unreachable, |heartbeat| {
                    describe_health(&context.desired.renderer, heartbeat)
                }),
            ),
            failing_since: match self.kind {
                FailureKind::Unreachable(last_heartbeat_at) => Some(last_heartbeat_at),
                FailureKind::RolledBack(_) | FailureKind::AgentUpdateFailed => None,
            },
            ..*ScheduleHold::new(
                WaitReason::FailedCanary { node: node.clone(), failure },
                !context.progress.is_stuck(node),
            )
        })
    }
}
