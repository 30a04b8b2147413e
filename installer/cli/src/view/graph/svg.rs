//! Draws the dependency graph as SVG, one row per layer, with dependencies on top.

use std::fmt::Write as _;

use itertools::Itertools;
use unicode_width::UnicodeWidthStr as _;

use super::{Graph, Vertex};
use crate::view::style::{svg_header, xml};

const BOX_HEIGHT: u64 = 40;
const ROW: u64 = 92;
const GAP: u64 = 24;
const MARGIN: u64 = 24;
const TOP: u64 = 56;

const STYLE: &str = "\
.bg{fill:#fff}text{font:12px ui-sans-serif,system-ui,sans-serif;fill:#1f2328}.dim{fill:#656d76;font-size:10.5px}.h{font-size:15px;font-weight:600}\
.edge{stroke:#8c959f;stroke-width:1.2;fill:none}.tip{fill:#8c959f}rect.box{stroke-width:1.2}\
.resource{fill:#ddf4ff;stroke:#0969da}.machines{fill:#fbefff;stroke:#8250df}.nodes{fill:#fff8c5;stroke:#bf8700}.component{fill:#dafbe1;stroke:#2da44e}\
@media (prefers-color-scheme:dark){.bg{fill:#0d1117}text{fill:#e6edf3}.dim{fill:#8b949e}.edge{stroke:#6e7681}.tip{fill:#6e7681}\
.resource{fill:#0c2d6b}.machines{fill:#3c1e70}.nodes{fill:#4b2900}.component{fill:#033a16}}";

/// The position and width of a box.
#[derive(Debug, Clone, Copy, Default)]
struct BoxPosition {
    x: u64,
    y: u64,
    width: u64,
}

pub(super) fn draw(graph: &Graph, name: &str) -> String {
    let (positions, width, height) = layout(graph);
    let title = format!("{name}: dependency graph");
    let desc =
        format!("{} items in {} layers; arrows point to dependencies", positions.len(), graph.layers().len());
    let mut out = svg_header(width, height, &title, &desc, STYLE);
    let _ = writeln!(
        out,
        "<defs><marker id=\"tip\" viewBox=\"0 0 8 8\" refX=\"7\" refY=\"4\" markerWidth=\"7\" markerHeight=\"7\" orient=\"auto\">\
         <path class=\"tip\" d=\"M0 0L8 4L0 8z\"/></marker></defs>\n<rect class=\"bg\" width=\"100%\" height=\"100%\"/>\n\
         <text class=\"h\" x=\"{MARGIN}\" y=\"28\">{}</text>",
        xml(&title),
    );
    for (from, to) in &graph.edges {
        edge(&mut out, positions[*from], positions[*to]);
    }
    for (vertex, position) in graph.vertices.iter().zip(&positions) {
        boxed(&mut out, vertex, *position);
    }
    out.push_str("</svg>\n");
    out
}

fn edge(out: &mut String, from: BoxPosition, to: BoxPosition) {
    let x1 = from.x + from.width / 2;
    let y1 = from.y;
    let x2 = to.x + to.width / 2;
    let y2 = to.y + BOX_HEIGHT;
    let bend = y1.saturating_sub(y2) / 2;
    let a = y1 - bend;
    let b = y2 + bend;
    let _ = writeln!(
        out,
        "<path class=\"edge\" marker-end=\"url(#tip)\" d=\"M{x1} {y1}C{x1} {a} {x2} {b} {x2} {y2}\"/>"
    );
}

fn boxed(out: &mut String, vertex: &Vertex, position: BoxPosition) {
    let BoxPosition { x, y, width } = position;
    let radius = if vertex.kind == "component" { 10 } else { 2 };
    let middle = x + width / 2;
    let kind = vertex.kind;
    let label = xml(&vertex.label);
    let detail = xml(&vertex.detail);
    let _ = writeln!(
        out,
        "<g><title>{kind}: {label}, {detail}</title><rect class=\"box {kind}\" x=\"{x}\" y=\"{y}\" width=\"{width}\" height=\"{BOX_HEIGHT}\" rx=\"{radius}\"/>\
         <text x=\"{middle}\" y=\"{}\" text-anchor=\"middle\">{label}</text>\
         <text class=\"dim\" x=\"{middle}\" y=\"{}\" text-anchor=\"middle\">{detail}</text></g>",
        y + 17,
        y + 32,
    );
}

fn box_width(vertex: &Vertex) -> u64 {
    let letters = vertex.label.width().max(vertex.detail.width());
    (letters as u64 * 7 + 18).max(70)
}

/// Returns the box positions, image width and height. Each row is sorted by the mean x of its dependencies.
fn layout(graph: &Graph) -> (Vec<BoxPosition>, u64, u64) {
    let layers = graph.layers();
    let row_width = |row: &[usize]| {
        let boxes: u64 = row.iter().map(|at| box_width(&graph.vertices[*at])).sum();
        boxes + GAP * (row.len() as u64).saturating_sub(1)
    };
    let title = 12 * MARGIN;
    let width = layers.values().map(|row| row_width(row)).max().unwrap_or(0).max(title) + 2 * MARGIN;

    let mut positions = vec![BoxPosition::default(); graph.vertices.len()];
    let needs = graph.edges.iter().copied().into_group_map();

    for (at, row) in layers.values().enumerate() {
        let mut row = row.clone();
        row.sort_by_key(|at| {
            let under = needs.get(at).map_or(&[][..], Vec::as_slice);
            let sum: u64 = under.iter().map(|to| positions[*to].x + positions[*to].width / 2).sum();
            (sum / (under.len() as u64).max(1), *at)
        });

        let mut x = (width - row_width(&row)) / 2;
        for vertex in row {
            let width = box_width(&graph.vertices[vertex]);
            positions[vertex] = BoxPosition { x, y: TOP + ROW * at as u64, width };
            x += width + GAP;
        }
    }

    (positions, width, TOP + ROW * layers.len() as u64)
}
