//! `castrum get`: lists of one kind of object, as a table or as JSON, optionally filtered by node.

mod lists;
mod ports;

use std::collections::BTreeSet;
use std::str::FromStr;

use castrum_config::blueprint::NodeKind;
use castrum_model::names::{GroupName, Role, SiteName, Timestamp};
use castrum_planner::desired::DesiredNode;
use clap::ValueEnum;
use serde_json::Value;

use super::json::Document;
use super::style::{Tone, bytes, comma_list, duration};
use super::table::{Cell, Table, cell, toned};
use super::{ClusterView, Opts};

/// A kind of object that `castrum get` lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum ListKind {
    Nodes,
    Components,
    Resources,
    Checks,
    /// The packet filter rules that the nodes need.
    Firewall,
    /// The components, grouped into waves by dependency depth: each requires only those of earlier waves.
    Waves,
    /// The sources that may reach each port, by role.
    Ports,
    Packages,
}

/// The error for an unknown `castrum get` argument.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` cannot be listed; expected one of: {kinds}; {hint}", kinds = comma_list(ListKind::value_variants()), hint = self.hint())]
pub struct UnknownListKind(String);

impl UnknownListKind {
    fn hint(&self) -> String {
        let known = castrum_config::hints::lookup("castrum get", &self.0).map(str::to_owned);
        known.unwrap_or_else(|| format!("for Kubernetes objects, run `castrum kubectl get {}`", self.0))
    }
}

impl ListKind {
    /// The table's column headings, each with the JSON path of its field.
    fn columns(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Nodes => &[
                ("NODE", "name"),
                ("ROLE", "role"),
                ("SITE", "site"),
                ("ADDRESS", "address"),
                ("MACHINE", "machine"),
                ("AGENT", "agent/state"),
                ("HEARTBEAT", "agent/age_ms"),
                ("GEN", "generation"),
                ("HEALTHY", "components/healthy"),
                ("OF", "components/total"),
                ("WORKLOAD", "availability/state"),
                ("PROBLEM", "problem"),
            ],
            Self::Components => &[
                ("COMPONENT", "name"),
                ("CATEGORY", "category"),
                ("WAVE", "wave"),
                ("HEALTHY", "nodes/healthy"),
                ("OF", "nodes/total"),
                ("VERSION", "version"),
            ],
            Self::Resources => &[
                ("RESOURCE", "path"),
                ("STATE", "state"),
                ("POWER", "power"),
                ("ADDRESS", "address"),
                ("ID", "id"),
                ("NOTE", "note"),
            ],
            Self::Checks => &[
                ("NODE", "node"),
                ("CHECK", "name"),
                ("VERDICT", "verdict"),
                ("SINCE", "age_ms"),
                ("OUTPUT", "output"),
                ("DESCRIPTION", "description"),
            ],
            Self::Firewall => &[
                ("NODES", "group"),
                ("ROLE", "role"),
                ("PORT", "port"),
                ("PROTO", "protocol"),
                ("FROM", "from"),
                ("FOR", "component"),
                ("PURPOSE", "purpose"),
            ],
            Self::Waves => &[("WAVE", "wave"), ("COMPONENTS", "components"), ("REQUIRES", "requires")],
            Self::Ports => &[
                ("PORT", "port"),
                ("PROTO", "protocol"),
                ("COMPONENT", "component"),
                ("MASTER", "master"),
                ("AGENT", "agent"),
                ("PUBLIC-AGENT", "public-agent"),
                ("PURPOSE", "purpose"),
            ],
            Self::Packages => &[
                ("COMPONENT", "component"),
                ("PACKAGE", "name"),
                ("VERSION", "version"),
                ("ARCH", "architecture"),
                ("SIZE", "size_bytes"),
                ("SHA256", "sha256"),
            ],
        }
    }
}

impl FromStr for ListKind {
    type Err = UnknownListKind;
    fn from_str(text: &str) -> Result<Self, UnknownListKind> {
        ValueEnum::from_str(text, false).map_err(|_| UnknownListKind(castrum_state::text::clean(text)))
    }
}

/// Selects the nodes that a list covers. The default filter matches all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Filter {
    pub role: Option<Role>,
    pub group: Option<GroupName>,
    pub site: Option<SiteName>,
}

impl Filter {
    fn matches_all(&self) -> bool {
        *self == Self::default()
    }

    fn matches(&self, node: &DesiredNode) -> bool {
        self.role.is_none_or(|role| role == node.role)
            && self.group.as_ref().is_none_or(|group| *group == node.group)
            && self.site.as_ref().is_none_or(|site| *site == node.machine.site)
    }

    /// The kinds of the matching nodes. An empty filter also gives the roles that no node has.
    fn kinds(&self, cluster: &ClusterView<'_>) -> BTreeSet<NodeKind> {
        let nodes = cluster.desired.nodes.values().filter(|node| self.matches(node));
        let mut kinds: BTreeSet<_> = nodes.map(DesiredNode::kind).collect();
        if self.matches_all() {
            kinds.extend(Role::ALL.map(NodeKind::from));
        }
        kinds
    }
}

pub fn get_json(kind: ListKind, cluster: &ClusterView<'_>, filter: &Filter, now: Timestamp) -> Value {
    let document = match kind {
        ListKind::Nodes => Document::Nodes { items: lists::nodes(cluster, filter, now) },
        ListKind::Components => Document::Components { items: lists::components(cluster, filter, now) },
        ListKind::Resources => Document::Resources { items: lists::resources(cluster, filter) },
        ListKind::Checks => Document::Checks { items: lists::checks(cluster, filter, now) },
        ListKind::Firewall => Document::Firewall { items: ports::firewall(cluster, filter) },
        ListKind::Waves => Document::Waves { items: lists::waves(cluster, filter) },
        ListKind::Ports => Document::Ports { items: ports::matrix(cluster, filter) },
        ListKind::Packages => Document::Packages { items: lists::packages(cluster, filter) },
    };
    document.to_value()
}

pub fn get_text(kind: ListKind, cluster: &ClusterView<'_>, filter: &Filter, opts: &Opts) -> String {
    let (heads, fields): (Vec<_>, Vec<_>) = kind.columns().iter().copied().unzip();
    let mut table = Table::new(&heads);
    for item in get_json(kind, cluster, filter, opts.now)["items"].as_array().into_iter().flatten() {
        table.row(fields.iter().map(|field| field_cell(item, field)));
    }
    let noun = match kind {
        ListKind::Firewall => "firewall rules",
        _ => &kind.to_string(),
    };
    let scope = if filter.matches_all() { "" } else { " that match" };
    table.render_or(&format!("there are no {noun}{scope}"), opts)
}

fn field_cell(item: &Value, field: &str) -> Cell {
    let value = item.pointer(&format!("/{field}")).unwrap_or(&Value::Null);
    match value {
        Value::Null => cell(""),
        Value::String(text) => toned(tone(text), text),
        Value::Array(items) => cell(comma_list(items.iter().filter_map(Value::as_str))),
        Value::Number(number) => match number.as_u64() {
            Some(ms) if field.ends_with("_ms") => cell(duration(ms)),
            Some(size) if field.ends_with("_bytes") => cell(bytes(size)),
            _ => cell(number.to_string()),
        },
        other => cell(other.to_string()),
    }
}

fn tone(text: &str) -> Tone {
    match text {
        "ok" | "up to date" => Tone::Good,
        "critical" | "unknown" | "unreachable" | "never" | "absent" => Tone::Bad,
        "warning" | "paused" | "off" | "differs" | "not ready" | "not created" | "surplus" => Tone::Warn,
        _ => Tone::Plain,
    }
}
