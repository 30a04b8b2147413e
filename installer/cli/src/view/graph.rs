//! `castrum graph`: the dependency graph of resources, machines, nodes and components.

mod svg;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use castrum_config::stack::Stack;
use castrum_model::names::{GroupName, NodeName, ResourceKind, Role};
use castrum_planner::desired::{Desired, DesiredNode};
use castrum_state::text::clean;
use itertools::Itertools;
use schemars::JsonSchema;
use serde::Serialize;

use super::json::{self, Document};
use super::names::ranges;
use super::style::{comma_list, counted, json_text, xml};

/// The output format of `castrum graph`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum GraphFormat {
    /// Graphviz DOT.
    Dot,
    /// Mermaid.
    Mermaid,
    /// An SVG image.
    Svg,
    /// JSON.
    Json,
}

/// A vertex of the dependency graph.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
pub(crate) struct Vertex {
    pub(super) id: String,
    pub(super) kind: &'static str,
    pub(super) label: String,
    pub(super) detail: String,
    /// The layer number, which is greater than that of every dependency.
    pub(super) layer: u32,
}

#[derive(Debug, Default)]
pub(super) struct Graph {
    pub(super) vertices: Vec<Vertex>,
    /// Edges from a dependent to its dependency, as indexes into `vertices`.
    pub(super) edges: BTreeSet<(usize, usize)>,
    indexes: BTreeMap<String, usize>,
}

/// The layer of master machines. Other machines are in the next layer, because they need the masters'
/// addresses.
const MACHINES: u32 = 1;
const NODES: u32 = 3;

/// Renders the dependency graph in `format`.
pub fn graph_text(desired: &Desired, stack: &Stack, format: GraphFormat) -> String {
    let graph = Graph::build(desired, stack);
    match format {
        GraphFormat::Dot => dot(&graph, desired),
        GraphFormat::Mermaid => mermaid(&graph),
        GraphFormat::Svg => svg::draw(&graph, desired.name.as_str()),
        GraphFormat::Json => to_json(&graph),
    }
}

/// The nodes of one group. They share the role, the site and the user data flag of the first.
struct Members<'a> {
    first: &'a DesiredNode,
    names: Vec<&'a NodeName>,
}

impl Graph {
    fn build(desired: &Desired, stack: &Stack) -> Self {
        let mut graph = Self::default();
        for path in desired.resources.keys().filter(|path| path.kind != ResourceKind::Machine) {
            let detail = format!("{} in {}", path.kind, path.site);
            graph.vertex(&path.to_string(), "resource", clean(&path.name), detail, 0);
        }

        let mut groups: BTreeMap<&GroupName, Members<'_>> = BTreeMap::new();
        for (name, node) in desired.nodes.iter() {
            groups.entry(&node.group).or_insert(Members { first: node, names: Vec::new() }).names.push(name);
        }
        for (group, members) in &groups {
            graph.group(group, members, desired);
        }

        // A node's user data contains the addresses of all masters, so its machine depends on theirs.
        for (group, _) in
            groups.iter().filter(|(_, members)| members.first.role != Role::Master && members.first.user_data)
        {
            for (masters, _) in groups.iter().filter(|(_, members)| members.first.role == Role::Master) {
                graph.edge(&format!("machines/{group}"), &format!("machines/{masters}"));
            }
        }

        graph.components(stack, &groups);
        graph
    }

    fn vertex(&mut self, id: &str, kind: &'static str, label: String, detail: String, layer: u32) {
        self.indexes.insert(id.to_owned(), self.vertices.len());
        self.vertices.push(Vertex { id: id.to_owned(), kind, label, detail, layer });
    }

    fn edge(&mut self, from: &str, to: &str) {
        if let (Some(from), Some(to)) = (self.indexes.get(from), self.indexes.get(to)) {
            self.edges.insert((*from, *to));
        }
    }

    fn group(&mut self, group: &GroupName, members: &Members<'_>, desired: &Desired) {
        let names = ranges(members.names.iter().copied(), 3);
        let machines = format!("machines/{group}");
        let nodes = format!("nodes/{group}");
        let layer = MACHINES + u32::from(members.first.role != Role::Master);
        let detail = format!("{} in {}", counted(members.names.len(), "machine"), members.first.machine.site);
        self.vertex(&machines, "machines", names, detail, layer);
        let detail = format!("{}, {}", counted(members.names.len(), "node"), members.first.role);
        self.vertex(&nodes, "nodes", group.to_string(), detail, NODES);
        self.edge(&nodes, &machines);
        let foundations = [ResourceKind::Image, ResourceKind::Network];
        for path in desired.resources.keys() {
            if path.site == members.first.machine.site && foundations.contains(&path.kind) {
                self.edge(&machines, &path.to_string());
            }
        }
    }

    fn components(&mut self, stack: &Stack, groups: &BTreeMap<&GroupName, Members<'_>>) {
        // Host settings add wave 0, which needs a layer of its own.
        let base = NODES + u32::from(stack.waves.values().any(|wave| *wave == 0));
        for (name, component) in &stack.components {
            let wave = stack.waves.get(name).copied().unwrap_or(1);
            let quorum = if component.quorum { ", quorum" } else { "" };
            let detail = format!("wave {wave}{quorum}: {}", comma_list(component.default_roles()));
            self.vertex(&format!("component/{name}"), "component", name.to_string(), detail, base + wave);
        }
        for (name, component) in &stack.components {
            let id = format!("component/{name}");
            for required in &component.requires {
                self.edge(&id, &format!("component/{required}"));
            }
            // Link the component to each node group that runs it, unless a required component runs there too.
            let required = || component.requires.iter().filter_map(|name| stack.components.get(name));
            let implied = |kind| required().any(|required| required.runs_on(kind));
            for (group, members) in groups {
                if component.runs_on(members.first.kind()) && !implied(members.first.kind()) {
                    self.edge(&id, &format!("nodes/{group}"));
                }
            }
        }
    }

    /// Returns the vertex indexes of each layer.
    pub(super) fn layers(&self) -> BTreeMap<u32, Vec<usize>> {
        (0..self.vertices.len()).into_group_map_by(|at| self.vertices[*at].layer).into_iter().collect()
    }
}

fn quoted(text: &str) -> String {
    format!("\"{}\"", clean(text).replace('\\', "\\\\").replace('"', "\\\""))
}

fn dot(graph: &Graph, desired: &Desired) -> String {
    let mut out = format!(
        "digraph {} {{\n  rankdir=BT;\n  node [shape=box, fontname=\"sans-serif\"];\n",
        quoted(desired.name.as_str())
    );

    for (layer, indexes) in graph.layers() {
        let _ = writeln!(out, "  subgraph layer_{layer} {{\n    rank=same;");
        for vertex in indexes.into_iter().map(|at| &graph.vertices[at]) {
            let shape = match vertex.kind {
                "component" => "box, style=rounded",
                "nodes" => "box3d",
                _ => "box",
            };
            // Join with two spaces and turn them into `\n` after quoting, because `quoted` drops line breaks.
            let label = quoted(&format!("{}  {}", vertex.label, vertex.detail)).replace("  ", "\\n");
            let _ = writeln!(out, "    {} [label={label}, shape={shape}];", quoted(&vertex.id));
        }
        out.push_str("  }\n");
    }

    for (from, to) in &graph.edges {
        let from = &graph.vertices[*from].id;
        let to = &graph.vertices[*to].id;
        let _ = writeln!(out, "  {} -> {};", quoted(from), quoted(to));
    }
    out.push_str("}\n");
    out
}

fn mermaid(graph: &Graph) -> String {
    let mut out = String::from("flowchart BT\n");
    for (at, vertex) in graph.vertices.iter().enumerate() {
        let label = format!("{}<br/>{}", xml(&vertex.label), xml(&vertex.detail)).replace("&#39;", "#39;");
        let (open, close) = if vertex.kind == "component" { ("(", ")") } else { ("[", "]") };
        let _ = writeln!(out, "  v{at}{open}\"{label}\"{close}");
    }
    for (from, to) in &graph.edges {
        let _ = writeln!(out, "  v{from} --> v{to}");
    }
    out
}

fn to_json(graph: &Graph) -> String {
    let edge = |(from, to): &(usize, usize)| json::Edge {
        from: &graph.vertices[*from].id,
        needs: &graph.vertices[*to].id,
    };
    let edges = graph.edges.iter().map(edge).collect();
    json_text(&Document::Graph { vertices: &graph.vertices, edges }.to_value())
}
