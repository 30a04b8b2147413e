//! Installs OS updates in the maintenance window. Each batch is one rollout, with the planner's rules for quorum and canaries.

use std::time::Duration;

use castrum_model::names::{NodeName, Role};
use castrum_planner::desired::Desired;
use castrum_planner::record::{OsUpdateLog, StateChange};
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass, WithClass as _};
use castrum_state::text::clean;
use castrum_transport::Limits;
use castrum_watch::alert::WatchAlert;
use futures_util::future::try_join_all;

use super::observation::Observation;
use super::repair::{Repair, save};
use crate::access::context::ClusterAccess as _;
use crate::access::node::NodeAccess;
use crate::access::preview::Preview;

const CHECK_TIMEOUT: Duration = Duration::from_mins(5);

pub(super) fn alert(context: &Context, observation: &Observation) -> Option<(WatchAlert, String)> {
    context.blueprint.watch.os_updates.as_ref()?;
    let cause = observation.record.state.os_updates().failure()?;
    Some((WatchAlert::OsUpdateFailed, format!("OS updates have stopped until the next window: {cause}")))
}

/// Gives the next nodes their turn, and returns the update of those that need one.
pub(super) async fn next_batch(
    context: &Context,
    observation: &Observation,
) -> Result<Option<Repair>, Error> {
    let Observation { record, preview, plan, .. } = observation;
    let Some(window) = &context.blueprint.watch.os_updates else { return Ok(None) };
    let Some(opened_at) = window.opened_at(plan.now) else { return Ok(None) };

    let mut log = record.state.os_updates().clone();
    log.open_window(opened_at, window.duration_seconds);
    log.retain(|node| preview.desired.nodes.contains_key(node));
    let nodes = next_nodes(&preview.desired, &log);
    if log.failure().is_some() || nodes.is_empty() {
        return Ok(None);
    }

    let mut outdated = Vec::new();
    match outdated_nodes(context, preview, &nodes).await {
        Ok(found) => {
            outdated = found;
            log.take_turn(nodes.into_iter().filter(|node| !outdated.contains(node)));
        }
        Err(error) => log.fail(&nodes, error.summary()),
    }
    save(context, StateChange::SetOsUpdates(log))?;
    Ok((!outdated.is_empty()).then_some(Repair::UpdateOs(outdated)))
}

/// One master, or else as many agents of one group as may be unavailable. A cordoned node is left to its operator.
fn next_nodes(desired: &Desired, log: &OsUpdateLog) -> Vec<NodeName> {
    let is_due = |name: &NodeName| !log.is_checked(name) && !desired.state.cordons().contains_key(name);
    let due = || desired.nodes.iter().filter(|(name, _)| is_due(name) && !log.deferred().contains(name));
    if due().next().is_none() {
        return log.deferred().iter().filter(|name| is_due(name)).take(1).cloned().collect();
    }
    if let Some((master, _)) = due().find(|(_, node)| node.role == Role::Master) {
        return vec![master.clone()];
    }

    let group = due().next().map(|(_, node)| &node.group);
    let batch =
        due().filter(|(_, node)| Some(&node.group) == group).take(desired.limits.max_unavailable as usize);
    batch.map(|(name, _)| name.clone()).collect()
}

/// Those of `nodes` that have updates, or need a reboot. A simulated node always has updates.
async fn outdated_nodes(
    context: &Context,
    preview: &Preview,
    nodes: &[NodeName],
) -> Result<Vec<NodeName>, Error> {
    if !context.environment().has_machines() {
        return Ok(nodes.to_vec());
    }

    let access = NodeAccess::observe(context).await?;
    let checks = nodes.iter().map(async |node| {
        let needs_reboot =
            preview.observed.heartbeat(node).is_some_and(|heartbeat| heartbeat.status.reboot_required);
        let is_outdated = has_updates(&access, node).await? || needs_reboot;
        Ok::<_, Error>(is_outdated.then(|| node.clone()))
    });
    Ok(try_join_all(checks).await?.into_iter().flatten().collect())
}

async fn has_updates(access: &NodeAccess<'_>, node: &NodeName) -> Result<bool, Error> {
    let session = access.session(node).await?;
    let command = session.as_root(include_str!("check_updates.sh")).with_class(ErrorClass::Other)?;
    let limits = Limits::time_limit(CHECK_TIMEOUT);
    let output = session.exec(&command, (), &limits).await.with_class(ErrorClass::Other)?;
    if output.status.is_success() {
        return Ok(output.stdout.trim_ascii() == b"pending");
    }

    let stderr = String::from_utf8_lossy(&output.stderr);
    let cause = stderr.lines().find(|line| line.starts_with("E: ")).or_else(|| stderr.lines().next_back());
    Err(Error::other(format!("{node} cannot look for updates: {}", clean(cause.unwrap_or("no output")))))
}

/// A failure ends the window. The next pass then calls [`end_stopped_batch`].
pub(super) fn record_result(
    context: &Context,
    nodes: &[NodeName],
    result: Result<(), Error>,
) -> Result<(), Error> {
    let mut log = context.existing_record()?.state.os_updates().clone();
    match result {
        Ok(()) => log.end_batch(),
        Err(error) => log.fail(nodes, error.summary()),
    }
    save(context, StateChange::SetOsUpdates(log))
}

/// After a failure, cancels the updates that have not finished. After the window, cancels those that have not begun.
pub(super) fn end_stopped_batch(context: &Context, observation: &Observation) -> Result<(), Error> {
    let Observation { record, preview: Preview { desired, observed, .. }, plan, .. } = observation;
    let mut log = record.state.os_updates().clone();
    let window = context.blueprint.watch.os_updates.as_ref();
    let is_open = window.is_some_and(|window| window.opened_at(plan.now).is_some());
    let has_failed = log.failure().is_some();

    for node in record.state.os_updates().batch() {
        let status =
            observed.recent_heartbeat(node, &desired.limits, plan.now).map(|heartbeat| &heartbeat.status);
        let is_finished = status.is_some() && plan.deployed_versions.differing_on(node).next().is_none();
        let has_begun = status.is_none_or(|status| status.updating_os);
        if !is_finished && (has_failed || (!is_open && !has_begun)) {
            log.cancel(node);
        }
    }
    if has_failed {
        log.end_batch();
    }
    save(context, StateChange::SetOsUpdates(log))
}
