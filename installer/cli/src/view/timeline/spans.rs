//! Converts the events of a run into time spans, grouped by node.

use std::collections::BTreeMap;

use castrum_model::status::Phase;
use castrum_planner::event::{Event, EventKind};
use castrum_planner::plan::StepId;
use castrum_state::text::clean;

use super::{Kind, Lane, PhaseChange, Span, SpanOutcome, Timeline};
use crate::view::events::RunInfo;
use crate::view::names::natural;

/// Builds the spans of each lane from events, and tracks which are still open. Times are in milliseconds since the
/// start of the run.
#[derive(Default)]
struct Reader {
    /// By the name of the node, which is empty for the cluster.
    lanes: BTreeMap<String, Vec<Span>>,
    /// The steps in progress, with their lane and span index.
    steps: BTreeMap<StepId, (String, usize)>,
    /// The span index of each component that is not healthy yet, by node and component name.
    components: BTreeMap<(String, String), usize>,
    /// The start of each node's boot: when its machine was created or the node agent was installed.
    boot_started: BTreeMap<String, u64>,
}

pub(super) fn read(events: &[Event]) -> Option<Timeline> {
    let last = events.iter().map(|event| event.at).max()?;
    let RunInfo { run, command, user, started, code, .. } = RunInfo::new(events, false);
    let total_ms = last.since(started);

    let mut reader = Reader::default();
    for event in events {
        reader.record(&event.kind, event.at.since(started));
    }
    Some(Timeline {
        run: clean(run),
        command: clean(command),
        user: user.map(clean),
        started,
        total_ms,
        finished: code.is_some(),
        code,
        lanes: reader.close(total_ms),
        critical: Vec::new(),
    })
}

impl Reader {
    fn record(&mut self, kind: &EventKind, at: u64) {
        match kind {
            EventKind::StepStarted { id, .. } => self.begin(id, at),
            EventKind::StepDone { id, .. } => self.end(id, at, SpanOutcome::Done),
            EventKind::StepFailed { id, .. } => self.end(id, at, SpanOutcome::Failed),
            EventKind::NodeReachable { node } => self.end_boot(node.as_str(), at),
            EventKind::ComponentPhase { node, component, phase, .. } => {
                self.phase(node.as_str(), component.as_str(), *phase, at);
            }
            _ => {}
        }
    }

    /// Adds an open span to `lane`, and returns its index and the span.
    fn push(&mut self, lane: &str, kind: Kind, label: String, start_ms: u64) -> (usize, &mut Span) {
        let spans = self.lanes.entry(lane.to_owned()).or_default();
        let index = spans.len();
        let state = SpanOutcome::Open;
        spans.push(Span { kind, label, step: None, start_ms, end_ms: start_ms, state, phases: Vec::new() });
        (index, &mut spans[index])
    }

    fn begin(&mut self, id: &StepId, at: u64) {
        let lane = id.node().map_or_default(String::from);
        // Omit the node name from the label where possible, because the lane already shows it.
        let (kind, label) = match id {
            StepId::Ensure { .. } if !lane.is_empty() => (Kind::Machine, "machine".to_owned()),
            StepId::Publish { generation, .. } => (Kind::Step, format!("publish generation {generation}")),
            StepId::Remove { .. } => (Kind::Step, clean(&id.to_string())),
            _ => (
                Kind::Step,
                clean(id.describe("").trim_end().trim_end_matches(" to").trim_end_matches(" of")),
            ),
        };
        let (index, span) = self.push(&lane, kind, label, at);
        span.step = Some(id.clone());
        self.steps.insert(id.clone(), (lane, index));
    }

    fn end(&mut self, id: &StepId, at: u64, outcome: SpanOutcome) {
        let Some((lane, index)) = self.steps.remove(id) else { return };
        let Some(span) = self.lanes.get_mut(&lane).and_then(|spans| spans.get_mut(index)) else { return };
        span.end_ms = at;
        span.state = outcome;

        let starts_boot = matches!(outcome, SpanOutcome::Done)
            && (span.kind == Kind::Machine || matches!(id, StepId::Enroll { .. }));
        if starts_boot && !lane.is_empty() {
            // The boot starts at machine creation if that happened in this run, and otherwise at enrollment.
            self.boot_started.entry(lane).or_insert(at);
        }
    }

    fn end_boot(&mut self, node: &str, at: u64) {
        let Some(boot_started) = self.boot_started.remove(node) else { return };
        let (_, span) = self.push(node, Kind::Boot, "boot".to_owned(), boot_started);
        span.end_ms = at;
        span.state = SpanOutcome::Done;
    }

    fn phase(&mut self, node: &str, component: &str, phase: Phase, at: u64) {
        let key = (node.to_owned(), component.to_owned());
        let known = self.components.get(&key).copied();
        // A component that is already healthy in its first report gets no span.
        if known.is_none() && phase == Phase::Healthy {
            return;
        }
        let index = known.unwrap_or_else(|| self.push(node, Kind::Component, component.to_owned(), at).0);
        let Some(span) = self.lanes.get_mut(node).and_then(|spans| spans.get_mut(index)) else { return };
        span.phases.push(PhaseChange { phase, at_ms: at });
        span.end_ms = at;
        if phase == Phase::Healthy {
            span.state = SpanOutcome::Done;
            self.components.remove(&key);
        } else {
            self.components.insert(key, index);
        }
    }

    /// Extends open spans to `last`, marks those of failing components as failed, and returns sorted lanes.
    fn close(mut self, last: u64) -> Vec<Lane> {
        for (node, boot_started) in std::mem::take(&mut self.boot_started) {
            let spans = self.lanes.get(&node);
            if !spans.is_some_and(|spans| spans.iter().any(|span| span.kind == Kind::Component)) {
                self.push(&node, Kind::Boot, "boot".to_owned(), boot_started);
            }
        }

        let node = |name: String| (!name.is_empty()).then_some(name);
        let mut lanes: Vec<Lane> =
            self.lanes.into_iter().map(|(name, spans)| Lane { node: node(name), spans }).collect();
        for span in lanes.iter_mut().flat_map(|lane| &mut lane.spans) {
            if span.state == SpanOutcome::Open {
                span.end_ms = last;
                let failing = span.phases.last().is_some_and(|change| change.phase == Phase::Failing);
                span.state = if failing { SpanOutcome::Failed } else { SpanOutcome::Open };
            }
        }

        let mut group_starts: BTreeMap<String, u64> = BTreeMap::new();
        for lane in &lanes {
            let first = lane.spans.iter().map(|span| span.start_ms).min().unwrap_or(last);
            let group = group_starts.entry(natural(lane.name()).0.to_owned()).or_insert(first);
            *group = (*group).min(first);
        }
        // The cluster-wide lane comes first, then the groups by start time.
        lanes.sort_by(|a, b| {
            let key = |lane: &Lane| (lane.node.is_some(), group_starts.get(natural(lane.name()).0).copied());
            (key(a), natural(a.name())).cmp(&(key(b), natural(b.name())))
        });

        for lane in &mut lanes {
            lane.spans.sort_by_key(|span| (span.start_ms, span.kind, span.end_ms));
        }
        lanes
    }
}
