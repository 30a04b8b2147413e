//! On a master: removes a node from a component's members, through the HTTP calls in the component's manifest.
//!
//! The node is cordoned, then drained, and removed once its tasks have ended. Tasks of a member that is down are ignored.

use std::sync::Arc;
use std::time::Duration;

use castrum_model::availability::{
    Availability, AvailabilityCalls, DecommissionCalls, DecommissionProgress, DecommissionStep,
};
use castrum_model::names::NodeName;
use rustls::ClientConfig;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::availability::{AvailabilityError, members, send_call, set, text};

/// How long a response is delayed while workloads stop.
pub(crate) const DRAIN_WAIT: Duration = Duration::from_secs(15);
/// How often the remaining workloads are counted during a drain.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Decommissions every member with the name `node`, up to the stage `leave`, and returns the remaining
/// members and workloads. A drain waits up to `max_wait` for workloads to stop.
pub(crate) async fn decommission_members(
    tls: Option<&Arc<ClientConfig>>,
    calls: &AvailabilityCalls,
    node: &NodeName,
    leave: DecommissionStep,
    max_wait: Duration,
) -> Result<DecommissionProgress, AvailabilityError> {
    let availability = match leave {
        DecommissionStep::Cancel => Some(Availability::Active),
        DecommissionStep::Cordon => Some(Availability::Cordoned),
        DecommissionStep::Drain => Some(Availability::Drained),
        DecommissionStep::Force => None,
    };
    if let Some(availability) = availability {
        match set(tls, calls, node, availability).await {
            Err(AvailabilityError::NoMember(_)) => return Ok(DecommissionProgress::default()),
            done => done?,
        }
    }
    let until = Instant::now() + max_wait;
    loop {
        let remaining = remove_idle_members(tls, calls, node, leave).await?;
        if leave != DecommissionStep::Drain || remaining.members == 0 || Instant::now() > until {
            return Ok(remaining);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Removes all members with the name `node` except `own`, which is the node's current member ID.
pub(crate) async fn remove_stale_members(
    tls: Option<&Arc<ClientConfig>>,
    calls: &AvailabilityCalls,
    node: &NodeName,
    own: &str,
) -> Result<(), AvailabilityError> {
    let all = members(tls, calls, node).await?;
    // If `own` is not listed, there is no evidence that it is the newer member.
    if !all.iter().any(|member| member.id == own) {
        return Err(AvailabilityError::NoMember(node.clone()));
    }
    for member in all.iter().filter(|member| member.id != own) {
        remove_member(tls, &calls.leave, &member.id).await?;
    }
    Ok(())
}

/// Returns this node's member ID.
pub(crate) async fn own_member_id(
    tls: Option<&Arc<ClientConfig>>,
    calls: &AvailabilityCalls,
) -> Result<String, AvailabilityError> {
    let response = send_call(tls, &calls.leave.own, &[], None).await?;
    let body: Value =
        serde_json::from_slice(&response.body).map_err(|error| AvailabilityError::List(error.to_string()))?;
    let pointer = &calls.leave.own_id;
    body.pointer(pointer).map(text).ok_or_else(|| AvailabilityError::List(format!("no value at `{pointer}`")))
}

async fn remove_idle_members(
    tls: Option<&Arc<ClientConfig>>,
    calls: &AvailabilityCalls,
    node: &NodeName,
    leave: DecommissionStep,
) -> Result<DecommissionProgress, AvailabilityError> {
    let mut remaining = DecommissionProgress::default();
    for member in members(tls, calls, node).await? {
        let busy = match leave {
            DecommissionStep::Cancel | DecommissionStep::Cordon => None,
            DecommissionStep::Drain if member.alive => {
                Some(count_active_tasks(tls, &calls.leave, &member.id).await?)
            }
            DecommissionStep::Drain | DecommissionStep::Force => Some(0),
        };
        if busy == Some(0) {
            remove_member(tls, &calls.leave, &member.id).await?;
        } else {
            remaining.members += 1;
            remaining.workload += busy.unwrap_or(0);
        }
    }
    Ok(remaining)
}

/// Counts the unfinished tasks of a member.
async fn count_active_tasks(
    tls: Option<&Arc<ClientConfig>>,
    calls: &DecommissionCalls,
    member: &str,
) -> Result<u32, AvailabilityError> {
    let response = send_call(tls, &calls.tasks, &[("id", member)], None).await?;
    let tasks: Vec<Value> =
        serde_json::from_slice(&response.body).map_err(|error| AvailabilityError::List(error.to_string()))?;
    // A task in an unknown state counts as active.
    let ended = |task: &&Value| {
        task.pointer(&calls.state).and_then(Value::as_str).is_some_and(|state| calls.ended.contains(state))
    };
    Ok(u32::try_from(tasks.iter().filter(|task| !ended(task)).count()).unwrap_or(u32::MAX))
}

async fn remove_member(
    tls: Option<&Arc<ClientConfig>>,
    calls: &DecommissionCalls,
    member: &str,
) -> Result<(), AvailabilityError> {
    send_call(tls, &calls.forget, &[("id", member)], None).await.map(drop)
}

#[cfg(test)]
mod tests;
