//! Asks nodes for their OS updates. Each batch of updates is one rollout, with the planner's rules for quorum and canaries.

use std::time::Duration;

use castrum_model::names::NodeName;
use castrum_planner::observed::Observed;
use castrum_planner::record::StateChange;
use castrum_project::context::Context;
use castrum_project::error::{Error, ErrorClass, WithClass as _};
use castrum_state::store::Project;
use castrum_state::text::clean;
use castrum_transport::Limits;
use futures_util::future::try_join_all;

use crate::access::node::NodeAccess;

const CHECK_TIMEOUT: Duration = Duration::from_mins(5);

/// Those of `nodes` that have updates, or need a reboot. A simulated node always has updates.
pub(super) async fn outdated_nodes(
    context: &Context,
    observed: &Observed,
    nodes: &[NodeName],
) -> Result<Vec<NodeName>, Error> {
    if !context.has_machines() {
        return Ok(nodes.to_vec());
    }

    let access = NodeAccess::observe(context).await?;
    let checks = nodes.iter().map(async |node| {
        let needs_reboot = observed.heartbeat(node).is_some_and(|heartbeat| heartbeat.status.reboot_required);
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

/// A failure ends the window. The next pass then cancels the rest of the batch.
pub(super) fn record_result(
    project: &Project,
    nodes: &[NodeName],
    result: Result<(), Error>,
) -> Result<(), Error> {
    Ok(project.update_state(|record| {
        let mut log = record.state.os_updates().clone();
        match result {
            Ok(()) => log.end_batch(),
            Err(error) => log.fail(nodes, error.summary()),
        }
        record.state.apply(StateChange::SetOsUpdates(log));
    })?)
}
