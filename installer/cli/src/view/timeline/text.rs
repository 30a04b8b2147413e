//! Draws a timeline as text. Letters mark the activities, so it is readable without colour.

use castrum_model::status::Phase;
use castrum_planner::plan::StepId;
use castrum_state::text::utc;
use unicode_width::UnicodeWidthStr as _;

use super::{Kind, Lane, MAX_NODE_ROWS, Span, SpanOutcome, Timeline};
use crate::view::Opts;
use crate::view::events::by_user;
use crate::view::names::ranges;
use crate::view::style::{Text, Tone, counted, duration, paint, wrap};

/// How much is shown of each node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Detail {
    /// One line for each node.
    Nodes,
    /// One line for each node and one for each of its components.
    Components,
}

/// With more nodes than this, components have no lines of their own.
const MAX_NODES_WITH_COMPONENT_ROWS: usize = 12;

const LEGEND: &str = "m create machine  b boot until heartbeat  = components  | healthy  > unfinished";
const RELEASES: &str = "r change release  | done  x failed  > unfinished";
const PHASES: &str = "f fetching  p preparing  w waiting  s starting  c checks  x failing";

pub fn timeline_text(timeline: &Timeline, opts: &Opts) -> String {
    let mut text = Text::new(opts);
    text.line(&headline(timeline, opts));
    let detail = if timeline.nodes().count() > MAX_NODES_WITH_COMPONENT_ROWS {
        Detail::Nodes
    } else {
        Detail::Components
    };
    text.line("");
    text.out.push_str(&bars(timeline, detail, opts));
    text.line("");
    text.out.push_str(&critical_lines(timeline, opts));
    text.out
}

/// Returns the headline: the run's id, duration and result.
pub(crate) fn headline(timeline: &Timeline, opts: &Opts) -> String {
    let (tone, end) = timeline.ending();
    let end = paint(opts.color, tone, &end);
    let Timeline { command, run, .. } = timeline;
    let by = by_user(timeline.user.as_deref());
    format!("{command} {run}{by} at {}: {}, {end}", utc(timeline.started), duration(timeline.total_ms))
}

/// One chart line: a name, a bar and a duration.
struct Bar {
    name: String,
    cells: Vec<char>,
    took: String,
    bad: bool,
}

/// Renders one bar per node, or per node group above `MAX_NODE_ROWS` nodes, one per changed release, and the
/// legend. Renders nothing if there is no bar.
pub(crate) fn bars(timeline: &Timeline, detail: Detail, opts: &Opts) -> String {
    let width = if opts.width == 0 { 120 } else { opts.width.max(40) };
    let name_width = if timeline.nodes().count() > MAX_NODE_ROWS { 24 } else { 18 }.min(width / 3);
    let scale = Scale { timeline, cells: width.saturating_sub(name_width + 12).max(10) };

    let mut lines = Vec::new();
    if timeline.nodes().count() > MAX_NODE_ROWS {
        lines.extend(timeline.groups().iter().map(|(name, lanes)| scale.group(name, lanes)));
    } else {
        for lane in timeline.nodes() {
            lines.push(scale.node(lane, lane.has_problem()));
            if detail == Detail::Components {
                let components = lane.components();
                lines.extend(components.iter().map(|(label, spans)| scale.component(label, spans)));
            }
        }
    }
    let node_rows = lines.len();
    lines.extend(timeline.lanes.iter().flat_map(|lane| &lane.spans).filter_map(|span| scale.release(span)));
    if lines.is_empty() {
        return String::new();
    }

    let legends = [
        (LEGEND, node_rows > 0),
        (PHASES, node_rows > 0 && detail == Detail::Components),
        (RELEASES, lines.len() > node_rows),
    ];

    let names = lines.iter().map(|line| line.name.width()).fold(name_width, usize::max);
    let mut text = Text::new(opts);
    text.line(&scale.axis(names));
    for line in lines {
        let cells: String = line.cells.iter().collect();
        let name = &line.name;
        let pad = " ".repeat(names.saturating_sub(name.width()));
        let tone = if line.bad { Tone::Bad } else { Tone::Plain };
        text.line(format!("{name}{pad} {}  {}", paint(opts.color, tone, &cells), line.took).trim_end());
    }
    for (legend, _) in legends.into_iter().filter(|(_, is_used)| *is_used) {
        text.line(&paint(opts.color, Tone::Dim, &wrap(legend, width, 0)));
    }
    text.out
}

/// Maps timestamps to the character cells of a bar.
struct Scale<'a> {
    timeline: &'a Timeline,
    cells: usize,
}

impl Scale<'_> {
    fn cell(&self, at: u64) -> usize {
        let total = self.timeline.total_ms.max(1);
        let cells = self.cells as u64;
        usize::try_from(at.min(total) * cells / total).unwrap_or(self.cells)
    }

    fn paint(&self, cells: &mut [char], from: u64, to: u64, letter: char) {
        let first = self.cell(from).min(self.cells - 1);
        let end = self.cell(to).clamp(first + 1, self.cells);
        cells[first..end].fill(letter);
    }

    fn axis(&self, names: usize) -> String {
        let total = duration(self.timeline.total_ms);
        format!("{} 0{total:>width$}", " ".repeat(names), width = self.cells.saturating_sub(1))
    }

    /// Draws a node's bar: machine creation, boot, and the time until the last of its components was healthy.
    fn node(&self, lane: &Lane, bad: bool) -> Bar {
        let mut cells = vec!['.'; self.cells];
        if let Some((start, end, open)) = lane.extent(Kind::Component) {
            self.paint(&mut cells, start, end, '=');
            self.paint(&mut cells, end, end, if open { '>' } else { '|' });
        }
        for (kind, letter) in [(Kind::Boot, 'b'), (Kind::Machine, 'm')] {
            if let Some((start, end, open)) = lane.extent(kind) {
                self.paint(&mut cells, start, end, letter);
                if open {
                    self.paint(&mut cells, end, end, '>');
                }
            }
        }

        let end = lane.spans.iter().map(|span| span.end_ms).max().unwrap_or(0);
        Bar { name: lane.name().to_owned(), cells, took: duration(end), bad }
    }

    fn group(&self, name: &str, lanes: &[&Lane]) -> Bar {
        let all = Lane::merged(format!("{name} ({})", lanes.len()), lanes);
        self.node(&all, lanes.iter().any(|lane| lane.has_problem()))
    }

    /// Draws the bar of a step that changes a release. Returns `None` for any other span.
    fn release(&self, span: &Span) -> Option<Bar> {
        let Some(StepId::Release { name, .. }) = &span.step else { return None };
        let end_marker = match span.state {
            SpanOutcome::Done => '|',
            SpanOutcome::Failed => 'x',
            SpanOutcome::Open => '>',
        };
        let mut cells = vec!['.'; self.cells];
        self.paint(&mut cells, span.start_ms, span.end_ms, 'r');
        self.paint(&mut cells, span.end_ms, span.end_ms, end_marker);
        let bad = span.state != SpanOutcome::Done;
        Some(Bar { name: name.to_string(), cells, took: duration(span.length()), bad })
    }

    /// Draws a component's bar. A component has several spans if it was updated again after becoming healthy.
    fn component(&self, label: &str, spans: &[&Span]) -> Bar {
        let mut cells = vec!['.'; self.cells];
        for span in spans {
            for (phase, from, to) in span.startup_phases() {
                self.paint(&mut cells, from, to, letter(phase));
            }
            let end_marker = if span.state == SpanOutcome::Done { '|' } else { '>' };
            self.paint(&mut cells, span.end_ms, span.end_ms, end_marker);
        }
        let took = spans.iter().map(|span| span.length()).sum();
        let bad = spans.last().is_some_and(|span| span.state == SpanOutcome::Failed);
        Bar { name: format!("  {label}"), cells, took: duration(took), bad }
    }
}

fn letter(phase: Phase) -> char {
    match phase {
        Phase::Fetching => 'f',
        Phase::Preparing => 'p',
        Phase::Waiting => 'w',
        Phase::Starting => 's',
        Phase::Settling => 'c',
        Phase::Healthy => '|',
        Phase::Failing => 'x',
    }
}

/// Renders the critical path and the nodes with failed or unfinished work.
pub(crate) fn critical_lines(timeline: &Timeline, opts: &Opts) -> String {
    let mut text = Text::new(opts);
    if !timeline.critical.is_empty() {
        text.line(&paint(opts.color, Tone::Bold, "Critical path:"));
    }
    for link in &timeline.critical {
        let (lane, span) = timeline.span(link.index);
        let location = lane.location();
        let idle = (link.idle_ms >= 1000).then(|| format!(", after {} of waiting", duration(link.idle_ms)));
        let idle = idle.unwrap_or_default();
        let at = format!("+{}", duration(span.start_ms));
        let row = format!("{at:>9}  {:>7}  {}{location}{idle}", duration(span.length()), span.label);
        text.wrapped(20, &row);
    }
    let open: Vec<_> = timeline.nodes().filter(|lane| lane.has_problem()).collect();
    if !open.is_empty() {
        let names = ranges(open.iter().map(|lane| lane.name()), opts.limit(6));
        let line = format!("{} with failed or unfinished work: {names}", counted(open.len(), "node"));
        text.styled(Tone::Warn, 2, &line);
    }
    text.out
}
