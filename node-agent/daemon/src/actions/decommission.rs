//! On a master: removes a node from a component's members, through the HTTP calls in the component's manifest.
//!
//! The node is cordoned, then drained, and removed once its tasks have ended. Tasks of a member that is down are ignored.

use std::sync::Arc;
use std::time::Duration;

use castrum_model::availability::{Availability, AvailabilityCalls, Leave, LeaveCalls, Left};
use castrum_model::names::NodeName;
use rustls::ClientConfig;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::availability::{SetError, make, members, set, text};

/// How long an answer is held back while workload ends.
pub(crate) const HOLD: Duration = Duration::from_secs(15);
/// How often what is left of it is counted meanwhile.
const AGAIN: Duration = Duration::from_millis(500);

/// Sees off every member that `node` is known by, as far as `leave` says, and tells what is left of them: at once, or when
/// workload has not ended within `hold`.
pub(crate) async fn see_off(
    tls: Option<&Arc<ClientConfig>>,
    calls: &AvailabilityCalls,
    node: &NodeName,
    leave: Leave,
    hold: Duration,
) -> Result<Left, SetError> {
    let availability = match leave {
        Leave::Stay => Some(Availability::Active),
        Leave::Cordon => Some(Availability::Cordoned),
        Leave::Drain => Some(Availability::Drained),
        Leave::Force => None,
    };
    if let Some(availability) = availability {
        match set(tls, calls, node, availability).await {
            Err(SetError::NoMember(_)) => return Ok(Left::default()),
            done => done?,
        }
    }
    let until = Instant::now() + hold;
    loop {
        let left = forget_idle(tls, calls, node, leave).await?;
        if leave != Leave::Drain || left.members == 0 || Instant::now() > until {
            return Ok(left);
        }
        sleep(AGAIN).await;
    }
}

/// Makes members of a node's name ones no more, but for the one that the node is itself.
pub(crate) async fn supersede(
    tls: Option<&Arc<ClientConfig>>,
    calls: &AvailabilityCalls,
    node: &NodeName,
    own: &str,
) -> Result<(), SetError> {
    let all = members(tls, calls, node).await?;
    // Whoever is not listed is not known to be the newer one.
    if !all.iter().any(|member| member.id == own) {
        return Err(SetError::NoMember(node.clone()));
    }
    for member in all.iter().filter(|member| member.id != own) {
        forget(tls, &calls.leave, &member.id).await?;
    }
    Ok(())
}

/// Which member the node itself is.
pub(crate) async fn own_member(
    tls: Option<&Arc<ClientConfig>>,
    calls: &AvailabilityCalls,
) -> Result<String, SetError> {
    let answer = make(tls, &calls.leave.own, &[], None).await?;
    let told: Value =
        serde_json::from_slice(&answer.body).map_err(|error| SetError::List(error.to_string()))?;
    let pointer = &calls.leave.own_id;
    told.pointer(pointer).map(text).ok_or_else(|| SetError::List(format!("nothing is at `{pointer}`")))
}

async fn forget_idle(
    tls: Option<&Arc<ClientConfig>>,
    calls: &AvailabilityCalls,
    node: &NodeName,
    leave: Leave,
) -> Result<Left, SetError> {
    let mut left = Left::default();
    for member in members(tls, calls, node).await? {
        let busy = match leave {
            Leave::Stay | Leave::Cordon => None,
            Leave::Drain if member.alive => Some(busy(tls, &calls.leave, &member.id).await?),
            Leave::Drain | Leave::Force => Some(0),
        };
        if busy == Some(0) {
            forget(tls, &calls.leave, &member.id).await?;
        } else {
            left.members += 1;
            left.workload += busy.unwrap_or(0);
        }
    }
    Ok(left)
}

/// How many tasks have not ended on a member.
async fn busy(tls: Option<&Arc<ClientConfig>>, calls: &LeaveCalls, member: &str) -> Result<u32, SetError> {
    let answer = make(tls, &calls.tasks, &[("id", member)], None).await?;
    let tasks: Vec<Value> =
        serde_json::from_slice(&answer.body).map_err(|error| SetError::List(error.to_string()))?;
    // A state that is not known may be anything, and counts as busy.
    let ended = |task: &&Value| {
        task.pointer(&calls.state).and_then(Value::as_str).is_some_and(|state| calls.ended.contains(state))
    };
    Ok(u32::try_from(tasks.iter().filter(|task| !ended(task)).count()).unwrap_or(u32::MAX))
}

async fn forget(tls: Option<&Arc<ClientConfig>>, calls: &LeaveCalls, member: &str) -> Result<(), SetError> {
    make(tls, &calls.forget, &[("id", member)], None).await.map(drop)
}

#[cfg(test)]
mod tests;
