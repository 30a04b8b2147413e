//! `castrum get`: lists of one kind of object, as a table or as JSON, optionally filtered by node.

mod lists;
mod ports;

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use castrum_model::names::{ComponentName, GroupName, Role, SiteName, Timestamp};
use castrum_planner::desired::DesiredNode;
use serde_json::{Value, json};

use super::style::{Tone, bytes, duration, safe};
use super::table::{Cell, Table, cell, toned};
use super::{ClusterView, FORMAT_VERSION, Opts};

/// A kind of object that `castrum get` lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListKind {
    /// The declared nodes and their health.
    Nodes,
    /// The components of the stack and where they are healthy.
    Components,
    /// The existing and desired provider resources.
    Resources,
    /// Every check of every node.
    Checks,
    /// The packet filter rules that the nodes need.
    Firewall,
    /// The boot order.
    Waves,
    /// The sources that may reach each port, by role.
    Ports,
    /// The pinned packages.
    Packages,
    /// The bootstrap node of each clustered component.
    BootstrapNodes,
}

/// The error for an unknown `castrum get` argument.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{word}` cannot be listed; expected one of: {}", ListKind::ALL.map(ListKind::as_str).join(", "))]
pub struct UnknownListKind {
    word: String,
}

impl ListKind {
    /// Everything that can be listed.
    pub const ALL: [Self; 9] = [
        Self::Nodes,
        Self::Components,
        Self::Resources,
        Self::Checks,
        Self::Firewall,
        Self::Waves,
        Self::Ports,
        Self::Packages,
        Self::BootstrapNodes,
    ];

    /// The name used on the command line.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Nodes => "nodes",
            Self::Components => "components",
            Self::Resources => "resources",
            Self::Checks => "checks",
            Self::Firewall => "firewall",
            Self::Waves => "waves",
            Self::Ports => "ports",
            Self::Packages => "packages",
            Self::BootstrapNodes => "bootstrap-nodes",
        }
    }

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
            Self::BootstrapNodes => &[("COMPONENT", "component"), ("BOOTSTRAP NODE", "node")],
        }
    }
}

impl fmt::Display for ListKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for ListKind {
    type Err = UnknownListKind;
    fn from_str(text: &str) -> Result<Self, UnknownListKind> {
        let known = Self::ALL.into_iter().find(|kind| kind.as_str() == text);
        known.ok_or_else(|| UnknownListKind { word: castrum_engine::text::clean(text) })
    }
}

/// Selects the nodes that a list covers. The default filter matches all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Filter {
    /// Only nodes of this role.
    pub role: Option<Role>,
    /// Only nodes of this group.
    pub group: Option<GroupName>,
    /// Only nodes of this site.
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

    /// The roles of the matching nodes.
    fn roles(&self, world: &ClusterView<'_>) -> BTreeSet<Role> {
        if self.matches_all() {
            return Role::ALL.into_iter().collect();
        }
        world.desired.nodes.values().filter(|node| self.matches(node)).map(|node| node.role).collect()
    }

    /// Whether a node with one of `roles` runs the component.
    fn matches_component(roles: &BTreeSet<Role>, world: &ClusterView<'_>, name: &ComponentName) -> bool {
        world.stack.components.get(name).is_none_or(|component| !component.roles.is_disjoint(roles))
    }
}

fn items(kind: ListKind, world: &ClusterView<'_>, filter: &Filter, now: Timestamp) -> Vec<Value> {
    match kind {
        ListKind::Nodes => lists::nodes(world, filter, now),
        ListKind::Components => lists::components(world, filter, now),
        ListKind::Resources => lists::resources(world, filter),
        ListKind::Checks => lists::checks(world, filter, now),
        ListKind::Firewall => ports::firewall(world, filter),
        ListKind::Waves => lists::waves(world, filter),
        ListKind::Ports => ports::matrix(world, filter),
        ListKind::Packages => lists::packages(world, filter),
        ListKind::BootstrapNodes => lists::bootstrap_nodes(world, filter),
    }
}

/// Renders a list as a table.
pub fn get_text(kind: ListKind, world: &ClusterView<'_>, filter: &Filter, opts: &Opts) -> String {
    let columns = kind.columns();
    let heads: Vec<_> = columns.iter().map(|(head, _)| *head).collect();
    let mut table = Table::new(&heads);
    for item in items(kind, world, filter, opts.now) {
        table.row(columns.iter().map(|(_, field)| field_cell(&item, field)).collect::<Vec<_>>());
    }
    if table.is_empty() {
        let noun = match kind {
            ListKind::Firewall => "firewall rules",
            ListKind::BootstrapNodes => "bootstrap nodes",
            _ => kind.as_str(),
        };
        return format!("there are no {noun}{}\n", if filter.matches_all() { "" } else { " that match" });
    }
    table.render(opts)
}

fn field_cell(item: &Value, field: &str) -> Cell {
    let value = item.pointer(&format!("/{field}")).unwrap_or(&Value::Null);
    match value {
        Value::Null => cell(""),
        Value::String(word) => toned(tone(word), word),
        Value::Array(words) => cell(words.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(", ")),
        Value::Number(number) => match number.as_u64() {
            Some(ms) if field.ends_with("_ms") => cell(duration(ms)),
            Some(size) if field.ends_with("_bytes") => cell(bytes(size)),
            _ => cell(number.to_string()),
        },
        other => cell(other.to_string()),
    }
}

fn tone(word: &str) -> Tone {
    match word {
        "ok" | "up to date" => Tone::Good,
        "critical" | "unknown" | "unreachable" | "never" | "absent" => Tone::Bad,
        "warning" | "paused" | "off" | "differs" | "not ready" | "not created" | "surplus" => Tone::Warn,
        _ => Tone::Plain,
    }
}

/// Returns a list as JSON.
pub fn get_json(kind: ListKind, world: &ClusterView<'_>, filter: &Filter, now: Timestamp) -> Value {
    safe(json!({
        "format_version": FORMAT_VERSION,
        "kind": kind.as_str(),
        "items": items(kind, world, filter, now),
    }))
}
