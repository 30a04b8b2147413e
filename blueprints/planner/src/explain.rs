//! Explains a wait: how long it has lasted, when it is checked next, and what would end it.

use castrum_model::manifest::FAILING_CHECK_SECONDS;
use castrum_model::names::{ComponentName, Timestamp};
use castrum_model::preflight::PREFLIGHT_RETRY_MS;
use castrum_model::status::{CheckResult, Verdict};
use schemars::JsonSchema;
use serde::Serialize;

use crate::desired::Desired;
use crate::observed::{Heartbeat, Observed};
use crate::plan::{Blocked, Condition};

/// Timing and advice for one wait.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub struct WaitExplanation {
    /// When the wait began. The node's own timestamp is used if it is earlier.
    pub since: Timestamp,
    /// When the awaited condition was last observed, by the CLI's clock.
    pub last_seen_at: Option<Timestamp>,
    /// When the condition is checked next. `None` if changes are reported immediately, or if it is no longer
    /// checked.
    pub next_check: Option<Timestamp>,
    /// After how many seconds the wait fails. `None` if it has no timeout or cannot end in this run.
    pub timeout_seconds: Option<u32>,
    /// A phrase that describes the event that would end the wait.
    pub unblocks: String,
    /// A command that shows more detail, without the binary's name and the blueprint (`-f`).
    pub command: Option<String>,
}

impl Blocked {
    pub fn explain(&self, desired: &Desired, observed: &Observed) -> WaitExplanation {
        let heartbeat = self.node.as_ref().and_then(|node| observed.heartbeat(node));
        WaitExplanation {
            since: self.since.min(self.reported_since(heartbeat).unwrap_or(self.since)),
            last_seen_at: self.last_seen_at(observed, heartbeat),
            next_check: self.next_check(desired, heartbeat),
            timeout_seconds: self.timeout_seconds(desired),
            unblocks: self.unblocks(desired),
            command: self.command(desired),
        }
    }

    /// When the node reports that it or the component entered its current state, by the CLI's clock. This can
    /// be long before the CLI first saw the state.
    fn reported_since(&self, heartbeat: Option<&Heartbeat>) -> Option<Timestamp> {
        let heartbeat = heartbeat?;
        let since = match &self.condition {
            Condition::Checks { component } => heartbeat.status.components.get(component)?.since,
            Condition::NodeProblem => heartbeat.status.problem_since?,
            _ => return None,
        };
        Some(heartbeat.to_local_time(since))
    }

    fn last_seen_at(&self, observed: &Observed, heartbeat: Option<&Heartbeat>) -> Option<Timestamp> {
        match &self.condition {
            Condition::Site { .. } | Condition::Blueprint => None,
            Condition::Resource { .. } | Condition::Retry { .. } | Condition::OperatorAction => {
                Some(observed.taken_at).filter(|at| *at > Timestamp(0))
            }
            Condition::Addresses | Condition::Machine => Some(observed.taken_at),
            _ => heartbeat.map(|heartbeat| heartbeat.at),
        }
    }

    fn timeout_seconds(&self, desired: &Desired) -> Option<u32> {
        let limits = &desired.limits;
        match self.condition {
            _ if self.stalled => None,
            Condition::Checks { .. } | Condition::Manifest { .. } | Condition::UpgradeGate { .. } => {
                Some(limits.ready_seconds)
            }
            Condition::Agent { reconnect: true } => Some(limits.heartbeat_seconds),
            Condition::Agent { reconnect: false } => Some(limits.boot_seconds),
            Condition::Availability { .. } => {
                let pinned = self.node.as_ref().and_then(|node| desired.state.cordons().get(node));
                pinned.and_then(|pinned| pinned.timeout_seconds).or(Some(limits.drain_seconds))
            }
            _ => None,
        }
    }

    fn next_check(&self, desired: &Desired, heartbeat: Option<&Heartbeat>) -> Option<Timestamp> {
        match &self.condition {
            Condition::Retry { at } => Some(*at),
            Condition::Checks { component } => next_run(desired, heartbeat?, component),
            Condition::Preflight => {
                Some(next_attempt(heartbeat?, heartbeat?.status.preflight.as_ref()?.at, PREFLIGHT_RETRY_MS))
            }
            _ => None,
        }
    }

    fn unblocks(&self, desired: &Desired) -> String {
        let waits_for_other_work = self.condition.needs_step()
            || matches!(self.condition, Condition::Canary { .. } | Condition::Members { .. });
        let text = match &self.condition {
            _ if self.stalled && waits_for_other_work => {
                "the failure that blocks this wait to be fixed, followed by another `castrum apply`"
            }
            Condition::Retry { .. } => "the automatic retry to succeed",
            Condition::OperatorAction => "the failure to be fixed, followed by another `castrum apply`",
            Condition::Site { site } => {
                &format!("site `{site}` to respond: check its network and credentials, then apply again")
            }
            Condition::Resource { path } => {
                &format!("`{path}` to reach its desired state, which is in progress")
            }
            Condition::Addresses => "the provider to assign addresses to the machines",
            Condition::Machine => "an operator to bring back or resume the machine at its provider",
            Condition::Preflight => {
                "the unmet requirements to be fixed; the agent rechecks them automatically"
            }
            Condition::NodeProblem => "the problem that the node reports to be fixed on the node",
            Condition::Agent { .. } => "the agent to reach a master; see the agent's log for the cause",
            Condition::Bundle { component } => {
                &format!("the CLI to upload the bundle of {component} to a master")
            }
            Condition::AgentBinary => "the CLI to upload the agent binary to a master",
            Condition::Component { component } => {
                &format!("{component} to become healthy; no action is needed here")
            }
            Condition::Members { component } => &format!(
                "the membership changes of {component} to finish; they run automatically, one at a time"
            ),
            Condition::Turn => "the earlier nodes of the rollout to become healthy",
            Condition::Canary { node } => &format!("canary {node} to stay healthy with the change"),
            Condition::UpgradeGate { node, component, check } => {
                &format!("the problem that check {check} of {component} reports on {node} to be fixed")
            }
            Condition::RolledBack { .. } => {
                "the cause of the rollback to be fixed in the blueprint or on the node, followed by \
                 another `castrum apply`; use `--retry` to try the same change again"
            }
            Condition::Manifest { generation } => {
                &format!("the agent to fetch generation {generation}; see the agent's log for the cause")
            }
            Condition::Checks { component } if desired.renderer.has_process(component) => {
                &format!("the checks of {component} to pass; see its log for the cause")
            }
            Condition::Checks { component } => &format!("the checks of {component} to pass"),
            Condition::Availability { workload: Some(1..) } => {
                "the node's workloads to stop; replicated ones restart on other nodes if there is capacity"
            }
            Condition::Availability { .. } => {
                "a master to answer the node's agent; see the agent's log for the cause"
            }
            Condition::Blueprint => "the blueprint to be changed to match the existing cluster",
        };
        text.to_owned()
    }

    fn command(&self, desired: &Desired) -> Option<String> {
        let node = self.node.as_ref();
        match &self.condition {
            Condition::Checks { component } | Condition::UpgradeGate { component, .. }
                if !desired.renderer.has_process(component) =>
            {
                Some("get checks".to_owned())
            }
            Condition::Checks { component } => node.map(|node| format!("node logs {node} {component}")),
            Condition::Agent { .. }
            | Condition::RolledBack { .. }
            | Condition::NodeProblem
            | Condition::Manifest { .. }
            | Condition::Availability { .. } => node.map(|node| format!("node logs {node} agent")),
            Condition::Component { component } => Some(format!("run waits {component}")),
            Condition::Canary { node } => Some(format!("run waits {node}")),
            Condition::UpgradeGate { node, component, .. } => Some(format!("node logs {node} {component}")),
            Condition::Preflight => node.map(|node| format!("preflight {node}")),
            Condition::OperatorAction => Some("get resources".to_owned()),
            _ => None,
        }
    }
}

/// The earliest time, by the CLI's clock, at which a failing check of the component runs again.
fn next_run(desired: &Desired, heartbeat: &Heartbeat, component: &ComponentName) -> Option<Timestamp> {
    let status = heartbeat.status.components.get(component)?;
    let intervals = desired.renderer.check_intervals(component);
    let failing = status.checks.iter().filter(|(check, result)| {
        result.verdict != Verdict::Ok && desired.renderer.is_health_check(component, check)
    });
    let due = |(check, result): (&String, &CheckResult)| {
        // Failing checks run more often than passing ones. This is an upper bound.
        let seconds = FAILING_CHECK_SECONDS.min(*intervals.get(check.as_str())?);
        Some(next_attempt(heartbeat, result.at, u64::from(seconds) * 1000))
    };
    failing.filter_map(due).min()
}

/// The time `interval_ms` after `last`. `last` is by the node's clock, and the result by the CLI's.
fn next_attempt(heartbeat: &Heartbeat, last: Timestamp, interval_ms: u64) -> Timestamp {
    Timestamp((heartbeat.at.0 + interval_ms).saturating_sub(heartbeat.status.at.since(last)))
}
