//! Rolls out components: renders each node's next manifest and publishes it when the schedule allows.
//!
//! Restores, membership changes, replacements and decommissions are planned from here too, because they share that schedule.

pub(crate) mod artifacts;
pub(crate) mod availability;
mod components;
mod decommission;
pub(crate) mod keys;
pub(crate) mod manifests;
mod publish;
mod repair;
mod replacement;
mod schedule;
mod upgrade_order;

use castrum_config::render::{ClusterContext, RenderError};
use castrum_model::names::{ComponentName, Digest, NodeName, ResourcePath, Role};

use crate::cluster::members;
use crate::cluster::nodes::{
    self, AgentChange, NodeState, NodeStates, NodeUpdate, NodeUpdates, ReachableNode,
};
use crate::cluster::readiness::ClusterReadiness;
use crate::desired::Desired;
use crate::draft::Draft;
use crate::safety::preflight;
use crate::safety::progress::ProgressAnalysis;
use crate::{firewall, membership, restore, wireguard};
use components::{await_health, enabled_components};
use manifests::{NodeFields, RenderCache, RenderedNode, context};
use publish::{has_stale_disruptive_manifest, publish, revoke_manifest};
use repair::{Outage, replaces_expired_certificates};
use schedule::round::schedule_updates;
use upgrade_order::UpgradeOrder;

pub(crate) fn plan<'a>(
    draft: &mut Draft<'a>,
    node_states: &NodeStates<'a>,
    uploads_stalled: bool,
    to_decommission: &[&'a ResourcePath],
    cache: &mut RenderCache,
) -> Result<(), RenderError> {
    let desired = draft.desired;
    let contexts = cache.listed_nodes(desired, node_states);
    let masters = contexts.iter().filter(|node| node.role == Role::Master).count();
    let expected = nodes::masters(node_states).count();
    if masters < expected && !members::has_all_member_lists(desired) {
        return Ok(());
    }

    let Some(order) = UpgradeOrder::observe(draft, node_states) else { return Ok(()) };
    let readiness = ClusterReadiness::new(draft, node_states, uploads_stalled);
    let peers = firewall::peers(desired, draft.observed);
    cache.update_inputs(desired, &contexts, &peers, &readiness.restores);
    cache.hold_versions(order.held_versions());
    let cluster = ClusterContext::new(&contexts).with_member_lists(desired.state.members()).with_peers(peers);
    let mut session = desired.renderer.session(&cluster);
    let progress = ProgressAnalysis::new(draft, node_states, &readiness);

    let mut reachable_nodes = Vec::new();
    let mut updates = NodeUpdates::new();
    for (name, node_state) in node_states {
        if node_state.address.is_none() || replacement::is_removed_master(desired, name, node_state) {
            continue;
        }
        let Some(node) = context(desired, name, node_state) else { continue };

        if has_stale_disruptive_manifest(desired, node_state) {
            let content = cache.content(desired, &mut session, &node, &[], NodeFields::default())?;
            revoke_manifest(draft, node_state, &content.outline);
            continue;
        }

        let live = node_state.heartbeat.map(|heartbeat| ReachableNode { name, node_state, heartbeat });
        let enabled = live.as_ref().map(|live| enabled_components(draft, &readiness, &progress, live));
        let Some(enabled) = enabled.or_else(|| nodes::last_enabled_components(draft, node_state)) else {
            continue;
        };

        let fields = NodeFields {
            excused: preflight::excused_peers(draft, node_state),
            incarnation: node_state.last_heartbeat().map(|heartbeat| heartbeat.status.incarnation.clone()),
            member_operations: session.member_operations(desired.state.members(), &node)?,
        };
        let content = cache.content(desired, &mut session, &node, &enabled, fields)?;
        updates.insert(name, node_update(desired, &readiness, name, node_state, &enabled, &content));
        reachable_nodes.extend(live.map(|live| (live, enabled, content)));
    }

    restore::plan(draft, node_states, &progress, &readiness.restores);
    let members_change = membership::plan(draft, node_states, &progress, &readiness, &updates);
    replacement::plan(draft, node_states, &progress, &updates);
    decommission::plan(draft, node_states, &progress, to_decommission);
    decommission::cancel_decommissions(draft, node_states);

    let mut schedule = schedule_updates(draft, node_states, &progress, &updates, members_change);
    order.hold_agents(node_states, &progress, &updates, &mut schedule);

    let outage = Outage::observe(draft, node_states, &updates);
    for (live, enabled, content) in &reachable_nodes {
        let update = &updates[live.name];
        if outage.is_repaired_by(draft, update, &content.outline)
            || replaces_expired_certificates(draft, live)
        {
            schedule.repairs.insert(live.name);
        }

        publish(draft, live, content, update, &schedule, &readiness);
        order.await_upgrade(draft, live, &progress, update);
        await_health(draft, live, enabled, update.failed.is_some());
        availability::await_availability(draft, live);
        if update.published {
            keys::await_new_keys(draft, live, &content.outline);
        }
    }

    wireguard::plan(draft, node_states, &updates);
    keys::advance_rotation(draft, node_states, &progress, &updates);
    Ok(())
}

fn node_update<'a>(
    desired: &'a Desired,
    readiness: &ClusterReadiness<'_>,
    name: &NodeName,
    node_state: &NodeState<'a>,
    enabled: &[&'a ComponentName],
    content: &RenderedNode,
) -> NodeUpdate<'a> {
    let mut differing = Vec::new();
    let mut changes_live_config = false;
    for (&name, rendered) in enabled.iter().zip(&content.components) {
        let Some(reported) = nodes::component_status(node_state.heartbeat, name) else { continue };
        if reported.applied != rendered.digest {
            differing.push(name);
        }
        changes_live_config |= reported.live_config != rendered.outline().live_config_digest();
    }

    let rollback = nodes::active_rollback(desired, name, node_state);
    let is_desired = |(name, digest): (&ComponentName, &Digest)| {
        content.components.iter().any(|target| target.outline().name == *name && target.digest == *digest)
    };
    let failed = rollback.filter(|rolled_back| rolled_back.at_fault().any(is_desired));

    let is_retry = rollback.is_none() && nodes::is_retry_pending(desired, name, node_state);
    let published = nodes::latest_content(node_state) == Some(&content.outline.content) && !is_retry;
    let complete = enabled.len() == desired.components(node_state.node.kind()).len();

    let agent = match node_state.heartbeat.filter(|heartbeat| nodes::runs_other_agent(desired, heartbeat)) {
        None => AgentChange::None,
        Some(_) if readiness.blobs.contains(&desired.agent(name).digest) => AgentChange::Due,
        Some(_) => AgentChange::NotUploaded,
    };

    let content = content.outline.content.clone();
    NodeUpdate { content, differing, changes_live_config, agent, published, complete, failed }
}
