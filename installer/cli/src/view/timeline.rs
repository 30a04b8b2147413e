//! `castrum run timeline`: the duration of each activity in a run, and the critical path.
//!
//! A killed run has no end event. Its unfinished activities are shown as open until the last recorded event.

mod critical_path;
mod spans;
mod svg;
mod text;

use std::collections::BTreeMap;

use castrum_config::stack::Stack;
use castrum_model::names::Timestamp;
use castrum_model::status::Phase;
use castrum_planner::event::Event;
use castrum_planner::plan::StepId;
use itertools::Itertools;
use schemars::JsonSchema;
use serde::Serialize;

use super::names::natural;
use super::style::Tone;

pub use svg::timeline_svg;
pub use text::timeline_text;
pub(super) use text::{Detail, bars, critical_lines, headline};

/// With more nodes than this, those of a group share one row.
const MAX_NODE_ROWS: usize = 60;

/// The activities of one run over time.
#[derive(Debug, Serialize, JsonSchema)]
pub struct Timeline {
    run: String,
    command: String,
    /// The administrator's name, or else `LOGIN@HOST`.
    user: Option<String>,
    started: Timestamp,
    /// The time until the end of the run, or until its last event if it was killed.
    total_ms: u64,
    finished: bool,
    /// The exit code; null if the run was killed or is still running.
    pub(super) code: Option<u8>,
    /// The cluster-wide lane, followed by one lane per node.
    lanes: Vec<Lane>,
    /// The chain of spans that determined the run's duration, in chronological order.
    pub(super) critical: Vec<CriticalSpan>,
}

/// The activities of one node, or of the cluster as a whole.
#[derive(Debug, Serialize, JsonSchema)]
struct Lane {
    /// Null for the cluster.
    node: Option<String>,
    spans: Vec<Span>,
}

/// One timed activity. Its times count from the start of the run.
#[derive(Debug, Clone, Serialize, JsonSchema)]
struct Span {
    kind: Kind,
    label: String,
    /// The step, unless the span is a boot or a component.
    #[serde(skip)]
    step: Option<StepId>,
    start_ms: u64,
    end_ms: u64,
    state: SpanOutcome,
    /// The phases of a component.
    phases: Vec<PhaseChange>,
}

#[derive(Debug, Clone, Copy, Serialize, JsonSchema)]
struct PhaseChange {
    phase: Phase,
    at_ms: u64,
}

/// The kind of a timed activity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "SpanKind")]
#[derive(strum::Display, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
enum Kind {
    /// The creation or change of a machine.
    Machine,
    /// The boot of a machine, until the node agent's first heartbeat.
    Boot,
    /// Any step other than the creation or change of a machine.
    Step,
    /// The start of a component, until the component was healthy.
    Component,
}

/// The outcome of a span.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum SpanOutcome {
    Done,
    Failed,
    /// The span was unfinished when the run ended.
    Open,
}

/// One span on the critical path.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct CriticalSpan {
    node: Option<String>,
    kind: Kind,
    pub(super) label: String,
    /// The idle time on the critical path before this span.
    idle_ms: u64,
    duration_ms: u64,
    #[serde(skip)]
    index: SpanIndex,
}

/// The index of a lane, and of a span in that lane.
type SpanIndex = (usize, usize);

impl Timeline {
    fn span(&self, index: SpanIndex) -> (&Lane, &Span) {
        let (lane, span) = index;
        (&self.lanes[lane], &self.lanes[lane].spans[span])
    }

    /// The lanes of nodes, without the cluster-wide lane.
    fn nodes(&self) -> impl Iterator<Item = &Lane> {
        self.lanes.iter().filter(|lane| lane.node.is_some())
    }

    fn groups(&self) -> BTreeMap<&str, Vec<&Lane>> {
        self.nodes().map(|lane| (natural(lane.name()).0, lane)).into_group_map().into_iter().collect()
    }

    /// How the run ended.
    fn ending(&self) -> (Tone, String) {
        match self.code {
            Some(code) => (if code == 0 { Tone::Good } else { Tone::Bad }, format!("exit code {code}")),
            None => (Tone::Warn, "unfinished: killed or still running".to_owned()),
        }
    }
}

impl Lane {
    /// Returns one lane with the spans of all `lanes`.
    fn merged(name: String, lanes: &[&Lane]) -> Self {
        Self { node: Some(name), spans: lanes.iter().flat_map(|lane| lane.spans.iter().cloned()).collect() }
    }

    /// Empty for the cluster-wide lane.
    fn name(&self) -> &str {
        self.node.as_deref().unwrap_or_default()
    }

    /// Returns ` on NODE`, or an empty string for the cluster-wide lane.
    fn location(&self) -> String {
        self.node.as_ref().map_or_default(|node| format!(" on {node}"))
    }

    /// The components, in the order in which they began, each with all its spans.
    fn components(&self) -> Vec<(&str, Vec<&Span>)> {
        let mut all: Vec<(&str, Vec<&Span>)> = Vec::new();
        for span in self.spans.iter().filter(|span| span.kind == Kind::Component) {
            match all.iter_mut().find(|(label, _)| *label == span.label) {
                Some((_, spans)) => spans.push(span),
                None => all.push((&span.label, vec![span])),
            }
        }
        all
    }

    /// Returns the overall start and end of the spans of a kind, and whether any of them is unfinished or
    /// failed.
    fn extent(&self, kind: Kind) -> Option<(u64, u64, bool)> {
        let spans = || self.spans.iter().filter(|span| span.kind == kind);
        let start = spans().map(|span| span.start_ms).min()?;
        let end = spans().map(|span| span.end_ms).max()?;
        Some((start, end, spans().any(|span| span.state == SpanOutcome::Open || self.failed(span))))
    }

    /// Whether a span failed and no later retry succeeded.
    fn failed(&self, span: &Span) -> bool {
        let same_purpose = |later: &Span| match (&span.step, &later.step) {
            (Some(StepId::Publish { .. }), Some(StepId::Publish { .. })) => true,
            (None, None) => span.label == later.label,
            (step, other) => step == other,
        };
        let is_successful_retry = |later: &Span| {
            later.state == SpanOutcome::Done && later.start_ms >= span.end_ms && same_purpose(later)
        };
        span.state == SpanOutcome::Failed && !self.spans.iter().any(is_successful_retry)
    }

    /// Whether any span is unfinished, or failed without a successful retry.
    fn has_problem(&self) -> bool {
        self.spans.iter().any(|span| span.state == SpanOutcome::Open || self.failed(span))
    }
}

impl Span {
    fn length(&self) -> u64 {
        self.end_ms.saturating_sub(self.start_ms)
    }

    /// The start and end of each phase before the component became healthy.
    fn startup_phases(&self) -> impl Iterator<Item = (Phase, u64, u64)> {
        let ends = self.phases.iter().skip(1).map(|change| change.at_ms).chain([self.end_ms]);
        let phases = self.phases.iter().zip(ends).map(|(change, end)| (change.phase, change.at_ms, end));
        phases.filter(|(phase, ..)| *phase != Phase::Healthy)
    }
}

/// Builds the timeline of one run, or `None` if there are no events. The stack supplies the component
/// dependencies.
pub fn timeline(events: &[Event], stack: Option<&Stack>) -> Option<Timeline> {
    let mut timeline = spans::read(events)?;
    timeline.critical = critical_path::chain(&timeline, stack);
    Some(timeline)
}
