//! The events of a run. The engine emits them, and the terminal, the JSON output and the journal listen.
//!
//! The journal stores one event per line as JSON. [`EventKind::RunFinished`] is always the last event of a
//! run, so a run without one was killed.

use castrum_model::names::{ClusterId, ComponentName, NodeName, Timestamp};
use castrum_model::status::Phase;
use serde::{Deserialize, Serialize};

use crate::plan::{Blocked, PlanFailure, Progress, StepId, StepReason, with_text};

/// The version of the event format.
pub const EVENT_FORMAT: u32 = 1;

/// One event of a run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// [`EVENT_FORMAT`].
    pub format_version: u32,
    /// When the event occurred.
    pub at: Timestamp,
    /// The id of the run.
    pub run: String,
    /// The kind of event and its data.
    #[serde(flatten)]
    pub kind: EventKind,
}

/// The kinds of events.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum EventKind {
    /// A run has begun.
    RunStarted {
        /// The command.
        command: String,
        /// The cluster.
        cluster: ClusterId,
    },
    /// The infrastructure and the nodes were observed.
    Refreshed {
        /// How many resources exist.
        resources: usize,
        /// How many nodes are reachable.
        reachable: usize,
        /// How many observations failed.
        unobserved: usize,
    },
    /// A step has started. The event is written before the step takes effect.
    StepStarted {
        /// The step.
        #[serde(serialize_with = "with_text")]
        id: StepId,
        /// Why the step runs.
        #[serde(serialize_with = "with_text")]
        reason: StepReason,
    },
    /// A long step has made progress.
    StepProgress {
        /// The step.
        #[serde(serialize_with = "with_text")]
        id: StepId,
        /// Bytes done.
        done: u64,
        /// Total bytes.
        total: u64,
    },
    /// A step has succeeded.
    StepDone {
        /// The step.
        #[serde(serialize_with = "with_text")]
        id: StepId,
        /// A description of the result.
        outcome: String,
    },
    /// A step has failed.
    StepFailed {
        /// The step.
        #[serde(serialize_with = "with_text")]
        id: StepId,
        /// The error.
        message: String,
        /// How to fix the error.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        hint: Option<String>,
        /// When the step is retried, or `None` if it is not.
        retry_at: Option<Timestamp>,
    },
    /// A node presented a valid join token and received its certificate.
    NodeJoined {
        /// The node.
        node: NodeName,
    },
    /// A node's join request was rejected.
    NodeRefused {
        /// The node.
        node: NodeName,
        /// Why the request was rejected.
        reason: String,
    },
    /// A node's agent sent its first heartbeat in this run.
    NodeReachable {
        /// The node.
        node: NodeName,
    },
    /// A component changed its phase on a node.
    ComponentPhase {
        /// The node.
        node: NodeName,
        /// The component.
        component: ComponentName,
        /// The new phase.
        phase: Phase,
        /// Why the component is waiting or unhealthy.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        note: Option<String>,
    },
    /// A periodic report of all current waits.
    Waiting {
        /// The current waits.
        blocked: Vec<Blocked>,
    },
    /// A node, step or resource was marked as failed.
    MarkedFailed {
        /// The failure.
        failure: PlanFailure,
    },
    /// An informational message for the operator.
    Notice {
        /// The text.
        text: String,
    },
    /// The operator interrupted the run, so no new step starts.
    Interrupted,
    /// The run has ended. Always the last event of a run.
    RunFinished {
        /// How close the cluster is to the desired state.
        progress: Option<Progress>,
        /// The remaining failures.
        failures: Vec<PlanFailure>,
        /// The exit code.
        code: u8,
    },
}
