//! `castrum logs`.

use castrum_engine::ops::{self, Error, LogQuery};
use castrum_model::names::NodeName;

use super::load_quietly;
use crate::args::{Format, Global, Logs};
use crate::exit;
use crate::output::{note, print, print_json};
use crate::terminal::Terminal;
use crate::view::logs::{collected_json, collected_text};

pub async fn search(args: &Logs, global: &Global) -> Result<u8, Error> {
    let context = load_quietly(global)?;
    let node: Option<NodeName> = args.node.as_deref().map(|node| context.node_named(node)).transpose()?;
    let query = LogQuery {
        node: node.as_ref(),
        component: args.component.as_deref(),
        namespace: args.namespace.as_deref(),
        pod: args.pod.as_deref(),
        since: args.since.as_deref(),
        grep: args.grep.as_deref(),
        hide_own_access: false,
        limit: args.lines,
    };
    let lines = ops::search_logs(&context, &Terminal::new(global), query).await?;
    match global.output {
        Format::Table if lines.is_empty() => note("No collected log line matches.\n"),
        Format::Table => print(&collected_text(&lines)),
        format => print_json(&collected_json(&lines), format),
    }
    Ok(exit::SUCCESS)
}
