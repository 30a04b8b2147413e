//! Chooses the bootstrap node of each clustered component: the master that creates the cluster and that others join through.

use castrum_model::membership::Member;
use castrum_model::names::{ComponentName, NodeName};

use crate::cluster::members::{self, MemberHealth};
use crate::cluster::nodes::{NodeState, NodeStates, ReachableNode, is_healthy, masters};
use crate::cluster::readiness::{ClusterReadiness, start_wait_reason};
use crate::cluster::restores;
use crate::draft::Draft;
use crate::plan::{Action, StepReason};

/// For each clustered component without a bootstrap node, chooses the first master that is ready to start it.
/// The choice is recorded before the node is told to bootstrap.
pub(crate) fn choose_bootstrap_nodes(
    draft: &mut Draft<'_>,
    node_states: &NodeStates<'_>,
    readiness: &ClusterReadiness<'_>,
) {
    let desired = draft.desired;
    for name in desired.renderer.names() {
        if !desired.renderer.has_membership(name) || desired.state.bootstrap_nodes().contains_key(name) {
            continue;
        }
        let ready = |live: &ReachableNode<'_>| {
            desired.role_components[&live.node_state.node.role].contains(name)
                && restores::requirements_restored(desired, live.node_state, name)
                && start_wait_reason(draft, readiness, live, name).is_none()
        };
        let candidates = masters(node_states).filter(|(_, state)| !state.failed);
        let mut live = candidates.filter_map(|(name, node_state)| {
            Some(ReachableNode { name, node_state, heartbeat: node_state.heartbeat? })
        });
        if let Some(node) = live.find(ready).map(|live| live.name.clone()) {
            let reason = StepReason::FirstCandidate { node: node.clone() };
            draft.step(Action::SetBootstrapNode { component: name.clone(), node, replaces: None }, reason);
        }
    }
}

/// Replaces each bootstrap node that is no longer a member or has lost its machine, because new nodes join
/// through it. Does nothing during a membership change or restore. Returns whether any was chosen.
pub(crate) fn replace_bootstrap_nodes(draft: &mut Draft<'_>, node_states: &NodeStates<'_>) -> bool {
    let desired = draft.desired;
    if !members::has_all_member_lists(desired)
        || members::is_changing(desired)
        || !desired.state.restores().is_empty()
    {
        return false;
    }
    // Replace a dead bootstrap node while it is still a member: removing it may need nodes that wait to join.
    let (present, all) = members::count_present_members(desired, draft.observed);
    let is_dead = |name: &ComponentName, node: &NodeName, member: &Member| {
        present > all / 2 && members::health(draft, node_states, name, node, member) == MemberHealth::Dead
    };
    let is_gone = |(name, bootstrap_node): &(&ComponentName, &NodeName)| {
        members::find_member(desired, bootstrap_node)
            .is_none_or(|member| is_dead(name, bootstrap_node, member))
    };
    let mut chosen = false;
    let gone: Vec<_> = desired.state.bootstrap_nodes().iter().filter(is_gone).collect();
    for (name, bootstrap_node) in gone {
        let is_eligible = |(node, state): &(&NodeName, &NodeState<'_>)| {
            state.address.is_some()
                && members::is_listed_to_peers(desired, node, state.node)
                && is_healthy(state, name)
        };
        let Some((other, _)) = masters(node_states).find(is_eligible) else { continue };
        let reason = StepReason::BootstrapNodeRemoved { former: bootstrap_node.clone(), node: other.clone() };
        let (component, node) = (name.clone(), other.clone());
        let action = Action::SetBootstrapNode { component, node, replaces: Some(bootstrap_node.clone()) };
        draft.step(action, reason);
        chosen = true;
    }
    chosen
}
