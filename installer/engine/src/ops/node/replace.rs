//! Replaces the machine of a node.

use castrum_config::blueprint::Blueprint;
use castrum_model::membership::{MemberChange, MemberList};
use castrum_model::names::{NodeName, Role};
use castrum_planner::change::matches_desired_spec;
use castrum_planner::record::{ClusterRecord, NodeLifecycle, StateChange, declared_nodes};
use castrum_project::context::Context;
use castrum_project::error::Error;

use crate::access::moved_hosts::follow_moved_hosts;
use crate::access::preview::{Preview, preview};
use crate::change::approve::approve;
use crate::change::converge;
use crate::change::execute::ApplyResult;
use crate::change::frontend::{Confirmation, Frontend};
use crate::change::intent::Intent;
use crate::change::operation::Operation;

/// Marks a node for replacement and applies the whole blueprint, which drains it and re-creates its machine.
pub async fn replace_node(
    context: &Context,
    frontend: &dyn Frontend,
    node: &NodeName,
) -> Result<ApplyResult, Error> {
    let operation = Operation::begin(context, frontend, "node replace")?;
    let mut next = context.existing_record()?;
    next.state.apply(StateChange::MarkForReplacement { node: node.clone(), requested: true });
    follow_moved_hosts(context, frontend, Some(&mut next)).await?;
    require_declared(&context.blueprint, &next, node)?;
    converge(&operation, Intent::for_record(next)).await
}

/// Cancels a node's pending replacement; `false` if none. Fails if it has begun or the blueprint requires it.
pub async fn cancel_replacement(
    context: &Context,
    frontend: &dyn Frontend,
    node: &NodeName,
) -> Result<bool, Error> {
    let _operation = Operation::begin(context, frontend, "node replace")?;
    let record = context.existing_record()?;
    require_declared(&context.blueprint, &record, node)?;
    let current = preview(context, frontend, Some(record.clone())).await?;
    current.refuse_outdated_state(&context.project)?;

    let Preview { desired, observed, .. } = current;
    let machine = &desired.nodes[node].machine;
    if let Some(unobserved) = observed.unobserved.iter().find(|unobserved| unobserved.site == machine.site) {
        let text = format!("cannot observe the machine of {node}: {}", unobserved.reason);
        return Err(Error::unreachable_site(text));
    }
    let finish_hint = "run `castrum apply` to finish the replacement";
    if !observed.resources.contains_key(machine) {
        let text = format!("the machine of {node} was already deleted, or its replacement is being created");
        return Err(Error::refused(text).hint(finish_hint));
    }

    let is_pending = record.state.is_replaced(node);
    let has_started = matches!(record.state.lifecycles().get(node), Some(NodeLifecycle::Replacing { .. }));
    if has_started || (is_pending && is_leaving_membership(&record, desired.nodes[node].role, node)) {
        return Err(Error::refused(format!("{node} is already being decommissioned")).hint(finish_hint));
    }
    if is_pending && matches_desired_spec(node, &desired, &observed) == Some(false) {
        let text = format!("the machine of {node} does not match the current blueprint and pinned image");
        return Err(
            Error::refused(text).hint("revert the blueprint change, or run `castrum rollback --images`")
        );
    }

    if is_pending {
        approve(frontend, Confirmation::Implied(&format!("This cancels the replacement of {node}.")))?;
        let change = StateChange::CancelReplacement { node: node.clone(), at: observed.taken_at };
        context.project.update_state(|stored| stored.state.apply(change))?;
    }
    Ok(is_pending)
}

/// Whether `node` is a master that some component's member list lacks or is about to remove.
fn is_leaving_membership(record: &ClusterRecord, role: Role, node: &NodeName) -> bool {
    let leaves = |members: &MemberList| {
        let removal = members.change.as_ref().filter(|change| change.kind == MemberChange::Remove);
        !members.members.contains_key(node) || removal.is_some_and(|change| change.node == *node)
    };
    role == Role::Master && record.state.members().values().any(leaves)
}

fn require_declared(blueprint: &Blueprint, record: &ClusterRecord, node: &NodeName) -> Result<(), Error> {
    let nodes = declared_nodes(blueprint, record);
    if nodes.contains(node) { Ok(()) } else { Err(Error::unknown_node(node, nodes.iter())) }
}
