//! `castrum logs`.

use castrum_engine::ops::{self, LogQuery, UserAccess};
use castrum_project::error::Error;

use super::shared::load_quietly;
use crate::args::{Format, Global, Logs};
use crate::exit;
use crate::output::{note, print, print_json};
use crate::terminal::Terminal;
use crate::view::logs::{collected_json, collected_text};

pub async fn search(args: &Logs, global: &Global) -> Result<u8, Error> {
    let mut query = LogQuery {
        node: args.node.clone(),
        component: args.component.clone(),
        namespace: args.namespace.clone(),
        pod: args.pod.clone(),
        container: args.container.clone(),
        since: args.since.clone(),
        grep: args.grep.clone(),
        hide_own_access: false,
        lines: args.lines,
    };

    let terminal = Terminal::new(global);
    let lines = if let Some(choice) = args.kubeconfig.choice(global) {
        ops::search_logs_in_api(&UserAccess::open(&choice).await?, &terminal, &query).await?
    } else {
        let context = load_quietly(global)?;
        if let Some(node) = &args.node {
            query.node = Some(context.node_named(node)?.to_string());
        }
        ops::search_logs(&context, &terminal, &query).await?
    };

    match global.output {
        Format::Table if lines.is_empty() => note("No collected log line matches.\n"),
        Format::Table => print(&collected_text(&lines)),
        format => print_json(&collected_json(&lines), format),
    }
    Ok(exit::SUCCESS)
}
