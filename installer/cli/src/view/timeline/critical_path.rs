//! Finds the critical path of a run by following dependencies backwards from the last span.
//!
//! Events do not record why a span started. The span's kind determines its possible dependencies, and the one
//! that ended last is taken as the cause.

use std::collections::BTreeMap;

use castrum_config::stack::Stack;
use castrum_planner::plan::StepId;

use super::{CriticalSpan, Kind, Lane, Span, SpanIndex, SpanOutcome, Timeline};

/// A span still counts as the cause of another if it ends at most this long after the other starts.
const SLACK_MS: u64 = 60;
/// An upper bound on the length of the critical path.
const MAX_PATH_LEN: usize = 200;

/// The spans that completed successfully, indexed by end time.
struct CompletedSpans<'a> {
    timeline: &'a Timeline,
    stack: Option<&'a Stack>,
    by_end: BTreeMap<u64, Vec<SpanIndex>>,
}

pub(super) fn chain(timeline: &Timeline, stack: Option<&Stack>) -> Vec<CriticalSpan> {
    let mut ended = CompletedSpans { timeline, stack, by_end: BTreeMap::new() };
    for (at, lane) in timeline.lanes.iter().enumerate() {
        let done = lane.spans.iter().enumerate().filter(|(_, span)| span.state == SpanOutcome::Done);
        for (index, span) in done {
            ended.by_end.entry(span.end_ms).or_default().push((at, index));
        }
    }
    let mut indexes: Vec<SpanIndex> = Vec::new();
    let mut next = ended.last();
    while let Some(index) = next.filter(|index| indexes.len() < MAX_PATH_LEN && !indexes.contains(index)) {
        indexes.push(index);
        next = ended.before(index);
    }
    indexes.reverse();
    links(timeline, &indexes)
}

fn links(timeline: &Timeline, indexes: &[SpanIndex]) -> Vec<CriticalSpan> {
    let mut reached = 0;
    let link = |&index: &SpanIndex| {
        let (lane, span) = timeline.span(index);
        let idle_ms = span.start_ms.saturating_sub(reached);
        reached = span.end_ms.max(reached);
        let node = lane.node.clone();
        let label = span.label.clone();
        CriticalSpan { node, kind: span.kind, label, idle_ms, duration_ms: span.length(), index }
    };
    indexes.iter().map(link).collect()
}

impl CompletedSpans<'_> {
    /// Returns the span that ended last. Among spans that ended together, a component is preferred.
    fn last(&self) -> Option<SpanIndex> {
        let (_, indexes) = self.by_end.iter().next_back()?;
        indexes.iter().copied().max_by_key(|index| self.timeline.span(*index).1.kind)
    }

    /// Returns the latest-ending span that the span at `index` may have waited for.
    fn before(&self, index: SpanIndex) -> Option<SpanIndex> {
        let (lane, span) = self.timeline.span(index);
        let until = span.start_ms.saturating_add(SLACK_MS);
        let is_cause = |other: &SpanIndex| {
            let (other_lane, candidate) = self.timeline.span(*other);
            *other != index
                && candidate.start_ms < span.start_ms
                && self.may_depend_on(lane, span, other_lane, candidate)
        };
        // Among spans that ended at the same time, prefer one on the same node, then the longest.
        let preference = |other: &SpanIndex| {
            let (other_lane, candidate) = self.timeline.span(*other);
            (other_lane.node == lane.node, candidate.length())
        };
        let mut latest_first = self.by_end.range(..=until).rev();
        latest_first.find_map(|(_, indexes)| indexes.iter().copied().filter(is_cause).max_by_key(preference))
    }

    /// Whether `span` can have waited for `other`.
    fn may_depend_on(&self, lane: &Lane, span: &Span, other_lane: &Lane, other: &Span) -> bool {
        let same = lane.node == other_lane.node;
        match span.kind {
            // A machine waits for shared resources, and for the master machines whose addresses are in its
            // user data.
            Kind::Machine => matches!(other.kind, Kind::Machine) || other_lane.node.is_none(),
            Kind::Boot => same && other.kind != Kind::Component,
            Kind::Step if matches!(span.step, Some(StepId::Enroll { .. })) => {
                same && other.kind != Kind::Component || other_lane.node.is_none()
            }
            Kind::Step if matches!(span.step, Some(StepId::Ensure { .. })) => other_lane.node.is_none(),
            Kind::Step => true,
            // A component waits for its manifest, which in turn waits for the component's dependencies.
            Kind::Component if same => {
                other.kind != Kind::Component || self.requires(&span.label, &other.label)
            }
            Kind::Component => other.kind == Kind::Component && self.requires(&span.label, &other.label),
        }
    }

    fn requires(&self, name: &str, other: &str) -> bool {
        let component = self.stack.and_then(|stack| stack.components.get(name));
        component.is_none_or(|component| component.requires.contains(other))
    }
}
