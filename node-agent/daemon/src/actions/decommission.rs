//! On a master: removes a node from a component's members, through the HTTP calls in the component's manifest.
//!
//! The node is cordoned, then drained, and removed once its tasks have ended. Tasks of a member that is down are ignored.

use std::time::Duration;

use castrum_model::availability::{Availability, DecommissionProgress, DecommissionStep};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::availability::{AvailabilityError, NodeMembers, text, value_at};

/// How long one drain request waits for a node's tasks to end, per component, before it reports what is left.
pub(crate) const DRAIN_WAIT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl NodeMembers<'_> {
    /// Cordons, drains, force-removes or reactivates this one node, and counts its remaining member entries
    /// and tasks. A drain removes each entry once its tasks have ended, waiting up to `max_wait` for that.
    pub(crate) async fn decommission(
        &self,
        step: DecommissionStep,
        max_wait: Duration,
    ) -> Result<DecommissionProgress, AvailabilityError> {
        let updated = match step {
            DecommissionStep::Cancel => self.set_availability(Availability::Active).await,
            DecommissionStep::Cordon => self.set_availability(Availability::Cordoned).await,
            DecommissionStep::Drain => self.set_availability(Availability::Drained).await,
            DecommissionStep::Force => Ok(()),
        };
        match updated {
            Err(AvailabilityError::NoMember(_)) => return Ok(DecommissionProgress::default()),
            updated => updated?,
        }
        let until = Instant::now() + max_wait;
        loop {
            let remaining = self.remove_idle(step).await?;
            if step != DecommissionStep::Drain || remaining.members == 0 || Instant::now() > until {
                return Ok(remaining);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Removes the entries that earlier machines left under this node's name: all but `current_id`.
    pub(crate) async fn remove_stale(&self, current_id: &str) -> Result<(), AvailabilityError> {
        let members = self.list().await?;
        // Remove nothing unless `current_id` is listed; only that proves the node's other entries stale.
        if !members.iter().any(|member| member.id == current_id) {
            return Err(AvailabilityError::NoMember(self.node.clone()));
        }
        for member in members.iter().filter(|member| member.id != current_id) {
            self.send(&self.calls.leave.forget, &[("id", &member.id)]).await?;
        }
        Ok(())
    }

    /// Asks the local component for this machine's own member ID.
    pub(super) async fn own_id(&self) -> Result<String, AvailabilityError> {
        let body: Value = self.query(&self.calls.leave.own, &[]).await?;
        value_at(&body, &self.calls.leave.own_id).map(text)
    }

    async fn remove_idle(&self, step: DecommissionStep) -> Result<DecommissionProgress, AvailabilityError> {
        let mut remaining = DecommissionProgress::default();
        for member in self.list().await? {
            let active_tasks = match step {
                DecommissionStep::Cancel | DecommissionStep::Cordon => None,
                DecommissionStep::Drain if member.alive => Some(self.count_active_tasks(&member.id).await?),
                DecommissionStep::Drain | DecommissionStep::Force => Some(0),
            };
            if active_tasks == Some(0) {
                self.send(&self.calls.leave.forget, &[("id", &member.id)]).await?;
            } else {
                remaining.members += 1;
                remaining.workload += active_tasks.unwrap_or(0);
            }
        }
        Ok(remaining)
    }

    /// Counts the member's tasks, except those in a state that the manifest lists as `ended`.
    async fn count_active_tasks(&self, member_id: &str) -> Result<u32, AvailabilityError> {
        let calls = &self.calls.leave;
        let tasks: Vec<Value> = self.query(&calls.tasks, &[("id", member_id)]).await?;
        let states = tasks.iter().map(|task| task.pointer(&calls.state).and_then(Value::as_str));
        let active = states.filter(|state| state.is_none_or(|state| !calls.ended.contains(state)));
        Ok(u32::try_from(active.count()).unwrap_or(u32::MAX))
    }
}

#[cfg(test)]
mod tests;
