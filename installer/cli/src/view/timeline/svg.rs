//! Draws a timeline as a standalone SVG without scripts, with light and dark colours.

use std::fmt::Write as _;

use castrum_model::status::Phase;
use castrum_state::text::utc;
use unicode_width::UnicodeWidthStr as _;

use super::{CriticalSpan, Kind, Lane, MAX_NODE_ROWS, Span, SpanOutcome, Timeline};
use crate::view::style::{duration, svg_header, xml};

/// With more nodes than this, components share their node's row.
const MAX_NODES_WITH_COMPONENT_ROWS: usize = 20;

const LEFT: u64 = 190;
const CHART: u64 = 900;
const TOP: u64 = 84;
const ROW: u64 = 18;

const STYLE: &str = "\
.bg{fill:#fff}text{font:12px ui-sans-serif,system-ui,sans-serif;fill:#1f2328}.dim{fill:#656d76}.h{font-size:15px;font-weight:600}\
.grid{stroke:#d0d7de;stroke-width:1}.machine{fill:#8250df}.boot{fill:#0969da}.step{fill:#8c959f}.fetch{fill:#54aeff}\
.prep{fill:#80ccff}.start{fill:#bf8700}.check{fill:#2da44e}.all{fill:#2da44e}.fail{fill:#cf222e}.open{fill-opacity:.45}\
.crit{stroke:#cf222e;stroke-width:2;fill:none}\
@media (prefers-color-scheme:dark){.bg{fill:#0d1117}text{fill:#e6edf3}.dim{fill:#8b949e}.grid{stroke:#30363d}\
.machine{fill:#a371f7}.boot{fill:#388bfd}.step{fill:#6e7681}.start{fill:#d29922}.check,.all{fill:#3fb950}.fail,.crit{stroke:#f85149}}";

struct Row {
    label: String,
    indent: bool,
    bars: Vec<SvgBar>,
}

struct SvgBar {
    class: &'static str,
    open: bool,
    from: u64,
    to: u64,
    title: String,
    critical: bool,
}

pub fn timeline_svg(timeline: &Timeline) -> String {
    let rows = rows(timeline);
    let chain = critical_path_lines(timeline);
    let bottom = TOP + ROW * rows.len() as u64;
    let height = bottom + 70 + 16 * chain.len() as u64;
    let width = LEFT + CHART + 90;
    let title = format!("{} {}: {}", timeline.command, timeline.run, duration(timeline.total_ms));
    let mut out = svg_header(width, height, &title, &description(timeline), STYLE);
    out.push_str("<rect class=\"bg\" width=\"100%\" height=\"100%\"/>\n");
    let _ = writeln!(out, "<text class=\"h\" x=\"12\" y=\"24\">{}</text>", xml(&title));
    let _ = writeln!(out, "<text class=\"dim\" x=\"12\" y=\"42\">{}</text>", xml(&description(timeline)));
    legend(&mut out);
    grid(&mut out, timeline, bottom);
    for (at, row) in rows.iter().enumerate() {
        draw(&mut out, timeline, row, TOP + ROW * at as u64);
    }
    for (at, line) in chain.iter().enumerate() {
        let class = if at == 0 { "" } else { " class=\"dim\"" };
        let y = bottom + 46 + 16 * at as u64;
        let _ = writeln!(out, "<text{class} x=\"12\" y=\"{y}\">{}</text>", xml(line));
    }
    out.push_str("</svg>\n");
    out
}

fn description(timeline: &Timeline) -> String {
    let (_, end) = timeline.ending();
    format!("{} nodes, started at {}, {end}", timeline.nodes().count(), utc(timeline.started))
}

fn critical_path_lines(timeline: &Timeline) -> Vec<String> {
    let line = |link: &CriticalSpan| {
        let (lane, span) = timeline.span(link.index);
        let offset = duration(span.start_ms);
        format!("+{offset}  {}{}, {}", span.label, lane.location(), duration(span.length()))
    };
    let lines = timeline.critical.iter().map(line);
    let head = (!timeline.critical.is_empty()).then(|| "Critical path:".to_owned());
    head.into_iter().chain(lines).collect()
}

fn rows(timeline: &Timeline) -> Vec<Row> {
    let count = timeline.nodes().count();
    if count > MAX_NODE_ROWS {
        return timeline.groups().into_iter().map(|(name, lanes)| group_row(name, &lanes)).collect();
    }
    let mut rows = Vec::new();
    for (at, lane) in timeline.lanes.iter().enumerate() {
        let critical = |index: usize| timeline.critical.iter().any(|link| link.index == (at, index));
        rows.extend(lane_rows(lane, count <= MAX_NODES_WITH_COMPONENT_ROWS, &critical));
    }
    rows
}

fn group_row(name: &str, lanes: &[&Lane]) -> Row {
    let all = Lane::merged(name.to_owned(), lanes);
    Row { label: format!("{name} ({})", lanes.len()), indent: false, bars: summary(&all) }
}

/// Returns one bar each for the extent of a lane's machine, boot and component spans.
fn summary(lane: &Lane) -> Vec<SvgBar> {
    let kinds = [(Kind::Component, "all"), (Kind::Boot, "boot"), (Kind::Machine, "machine")];
    let bars = kinds.into_iter().filter_map(|(kind, class)| {
        let (from, to, open) = lane.extent(kind)?;
        let title = format!("{}: {kind} {}", lane.name(), duration(to.saturating_sub(from)));
        Some(SvgBar { class, open, from, to, title, critical: false })
    });
    bars.collect()
}

fn lane_rows(lane: &Lane, detailed: bool, critical: &dyn Fn(usize) -> bool) -> Vec<Row> {
    let label = lane.node.as_deref().unwrap_or("cluster").to_owned();
    if !detailed {
        return vec![Row { label, indent: false, bars: summary(lane) }];
    }
    let mut first = Row { label, indent: false, bars: Vec::new() };
    let mut rows = Vec::new();
    for (index, span) in lane.spans.iter().enumerate() {
        let bars = bars(lane, span, critical(index));
        if span.kind != Kind::Component {
            first.bars.extend(bars);
        } else if let Some(row) = rows.iter_mut().find(|row: &&mut Row| row.label == span.label) {
            row.bars.extend(bars);
        } else {
            rows.push(Row { label: span.label.clone(), indent: true, bars });
        }
    }
    rows.insert(0, first);
    rows
}

fn bars(lane: &Lane, span: &Span, critical: bool) -> Vec<SvgBar> {
    let open = span.state == SpanOutcome::Open;
    let name = lane.location();
    if span.kind != Kind::Component {
        let class = if lane.failed(span) { "fail" } else { span.kind.into() };
        let title = format!("{}{name}: {}", span.label, duration(span.length()));
        return vec![SvgBar { class, open, from: span.start_ms, to: span.end_ms, title, critical }];
    }
    let bar = |(phase, from, to): (Phase, u64, u64)| {
        let title = format!("{}{name}: {phase} for {}", span.label, duration(to.saturating_sub(from)));
        SvgBar { class: class(phase), open, from, to, title, critical }
    };
    span.startup_phases().map(bar).collect()
}

fn class(phase: Phase) -> &'static str {
    match phase {
        Phase::Fetching => "fetch",
        Phase::Preparing | Phase::Waiting => "prep",
        Phase::Starting => "start",
        Phase::Settling | Phase::Healthy => "check",
        Phase::Failing => "fail",
    }
}

fn x(timeline: &Timeline, at: u64) -> u64 {
    let total = timeline.total_ms.max(1);
    LEFT + at.min(total) * CHART / total
}

fn draw(out: &mut String, timeline: &Timeline, row: &Row, y: u64) {
    let (at, class) = if row.indent { (28, " class=\"dim\"") } else { (12, "") };
    let squeeze = if row.label.width() > 26 {
        format!(" textLength=\"{}\" lengthAdjust=\"spacingAndGlyphs\"", LEFT - at - 4)
    } else {
        String::new()
    };
    let _ = writeln!(out, "<text{class}{squeeze} x=\"{at}\" y=\"{}\">{}</text>", y + 12, xml(&row.label));

    for bar in &row.bars {
        let from = x(timeline, bar.from);
        let to = x(timeline, bar.to);
        let open = if bar.open { " open" } else { "" };
        // Steps overlap other spans, so they are drawn as a thin line at the bottom of the row.
        let (top, height) = if bar.class == "step" { (ROW - 6, 4) } else { (3, ROW - 6) };
        let top = y + top;
        let width = (to - from).max(2);
        let geometry = format!("x=\"{from}\" y=\"{top}\" width=\"{width}\" height=\"{height}\"");

        let class = bar.class;
        let title = xml(&bar.title);
        let _ = writeln!(out, "<rect class=\"{class}{open}\" {geometry}><title>{title}</title></rect>");
        if bar.critical {
            let _ = writeln!(out, "<rect class=\"crit\" {geometry}/>");
        }
    }
}

fn grid(out: &mut String, timeline: &Timeline, bottom: u64) {
    let total = timeline.total_ms.max(1);
    for fifth in 0..=5 {
        let at = total * fifth / 5;
        let x = x(timeline, at);
        let top = TOP - 4;
        let y = bottom + 16;
        let label = duration(at);
        let _ = writeln!(out, "<line class=\"grid\" x1=\"{x}\" y1=\"{top}\" x2=\"{x}\" y2=\"{bottom}\"/>");
        let _ =
            writeln!(out, "<text class=\"dim\" x=\"{x}\" y=\"{y}\" text-anchor=\"middle\">{label}</text>");
    }
}

fn legend(out: &mut String) {
    let entries = [
        ("machine", "create machine"),
        ("boot", "boot until heartbeat"),
        ("step", "step"),
        ("fetch", "fetching"),
        ("prep", "preparing"),
        ("start", "starting"),
        ("check", "checks until healthy"),
        ("fail", "failing"),
        ("crit", "critical path"),
    ];
    let mut x = 12;
    for (class, label) in entries {
        let _ = writeln!(
            out,
            "<rect class=\"{class}\" x=\"{x}\" y=\"54\" width=\"12\" height=\"12\"/><text class=\"dim\" x=\"{}\" y=\"64\">{label}</text>",
            x + 17
        );
        x += 30 + 7 * label.len();
    }
}
