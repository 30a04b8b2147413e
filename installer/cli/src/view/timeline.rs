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
use schemars::JsonSchema;
use serde_json::Value;

use super::json::{self, Document};
use super::names::natural;

pub use svg::timeline_svg;
pub use text::timeline_text;
pub(super) use text::{Detail, bars, critical_lines, headline};

/// With more nodes than this, those of a group share one row.
const MAX_NODE_ROWS: usize = 60;

/// The activities of one run over time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Timeline {
    pub(super) run: String,
    pub(super) verb: String,
    pub(super) user: Option<String>,
    pub(super) started: Timestamp,
    /// The end of the run, or the time of the last event if it was killed.
    pub(super) ended: Timestamp,
    /// The exit code. `None` if the run was killed or is still running.
    pub(super) code: Option<u8>,
    /// The cluster-wide lane, followed by one lane per node.
    pub(super) lanes: Vec<Lane>,
    /// The chain of spans that determined the run's duration, in chronological order.
    pub(super) critical: Vec<Link>,
}

/// The activities of one node, or of the cluster as a whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Lane {
    /// The node; empty for the cluster.
    pub(super) name: String,
    pub(super) spans: Vec<Span>,
}

/// One timed activity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) kind: Kind,
    pub(super) label: String,
    /// The step, unless the span is a boot or a component.
    pub(super) step: Option<StepId>,
    pub(super) start: Timestamp,
    pub(super) end: Timestamp,
    pub(super) outcome: SpanOutcome,
    /// The phases of a component, each with its start time.
    pub(super) phases: Vec<(Phase, Timestamp)>,
}

/// The kind of a timed activity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(super) enum Kind {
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum SpanOutcome {
    Done,
    Failed,
    /// The span was unfinished when the run ended.
    Open,
}

/// One span on the critical path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Link {
    pub(super) lane: usize,
    pub(super) span: usize,
    /// The idle time on the critical path before this span, in milliseconds.
    pub(super) idle: u64,
}

impl Timeline {
    pub(super) fn total(&self) -> u64 {
        self.ended.since(self.started)
    }

    pub(super) fn span(&self, link: &Link) -> (&Lane, &Span) {
        let lane = &self.lanes[link.lane];
        (lane, &lane.spans[link.span])
    }

    /// The lanes of nodes, without the cluster-wide lane.
    pub(super) fn nodes(&self) -> impl Iterator<Item = &Lane> {
        self.lanes.iter().filter(|lane| !lane.name.is_empty())
    }

    pub(super) fn groups(&self) -> BTreeMap<&str, Vec<&Lane>> {
        let mut groups: BTreeMap<&str, Vec<&Lane>> = BTreeMap::new();
        for lane in self.nodes() {
            groups.entry(natural(&lane.name).0).or_default().push(lane);
        }
        groups
    }
}

impl Lane {
    /// Returns one lane with the spans of all `lanes`.
    pub(super) fn merged(name: String, lanes: &[&Lane]) -> Self {
        Self { name, spans: lanes.iter().flat_map(|lane| lane.spans.iter().cloned()).collect() }
    }

    /// Returns ` on NODE`, or an empty string for the cluster-wide lane.
    pub(super) fn location(&self) -> String {
        if self.name.is_empty() { String::new() } else { format!(" on {}", self.name) }
    }
    /// The components, in the order in which they began, each with all its spans.
    pub(super) fn components(&self) -> Vec<(&str, Vec<&Span>)> {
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
    pub(super) fn extent(&self, kind: Kind) -> Option<(Timestamp, Timestamp, bool)> {
        let spans = || self.spans.iter().filter(|span| span.kind == kind);
        let start = spans().map(|span| span.start).min()?;
        let end = spans().map(|span| span.end).max()?;
        Some((start, end, spans().any(|span| span.outcome == SpanOutcome::Open || self.failed(span))))
    }

    /// Whether a span failed and no later retry succeeded.
    pub(super) fn failed(&self, span: &Span) -> bool {
        let same_purpose = |later: &Span| match (&span.step, &later.step) {
            (Some(StepId::Publish { .. }), Some(StepId::Publish { .. })) => true,
            (None, None) => span.label == later.label,
            (step, other) => step == other,
        };
        let is_successful_retry = |later: &Span| {
            later.outcome == SpanOutcome::Done && later.start >= span.end && same_purpose(later)
        };
        span.outcome == SpanOutcome::Failed && !self.spans.iter().any(is_successful_retry)
    }

    /// Whether any span is unfinished, or failed without a successful retry.
    pub(super) fn has_problem(&self) -> bool {
        self.spans.iter().any(|span| span.outcome == SpanOutcome::Open || self.failed(span))
    }
}

impl Span {
    pub(super) fn length(&self) -> u64 {
        self.end.since(self.start)
    }

    /// The start and end of each phase before the component became healthy.
    pub(super) fn startup_phases(&self) -> impl Iterator<Item = (Phase, Timestamp, Timestamp)> {
        let ends = self.phases.iter().skip(1).map(|(_, at)| *at).chain([self.end]);
        let phases = self.phases.iter().zip(ends).map(|(&(phase, from), to)| (phase, from, to));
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

/// Returns a timeline as JSON. Times are milliseconds since the start of the run.
pub fn timeline_json<'a>(timeline: &'a Timeline) -> Value {
    let span = |span: &'a Span| {
        let offset = |at: Timestamp| at.since(timeline.started);
        let phases =
            span.phases.iter().map(|(phase, at)| json::PhaseChange { phase: *phase, at_ms: offset(*at) });
        json::Span {
            kind: span.kind.into(),
            label: &span.label,
            start_ms: span.start.since(timeline.started),
            end_ms: span.end.since(timeline.started),
            state: span.outcome,
            phases: phases.collect(),
        }
    };

    let node = |lane: &'a Lane| (!lane.name.is_empty()).then_some(&lane.name);
    let lane = |lane: &'a Lane| json::Lane { node: node(lane), spans: lane.spans.iter().map(span).collect() };
    let link = |link: &Link| {
        let (lane, span) = timeline.span(link);
        json::CriticalSpan {
            node: node(lane),
            kind: span.kind.into(),
            label: &span.label,
            idle_ms: link.idle,
            duration_ms: span.length(),
        }
    };

    let fields = json::Timeline {
        run: &timeline.run,
        command: &timeline.verb,
        user: timeline.user.as_deref(),
        started: timeline.started,
        total_ms: timeline.total(),
        finished: timeline.code.is_some(),
        code: timeline.code,
        lanes: timeline.lanes.iter().map(lane).collect(),
        critical: timeline.critical.iter().map(link).collect(),
    };
    Document::Timeline(fields).to_value()
}
