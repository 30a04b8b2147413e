//! Log lines: the last ones of crashed units, as their nodes report them, and those that the masters collected.

use castrum_engine::ops::LogLine;
use castrum_model::names::{ComponentName, NodeName};
use castrum_planner::plan::{Blocked, Condition};
use castrum_state::text::{clean, clean_lines};
use itertools::Itertools;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;

use super::ClusterView;
use super::json::Document;
use super::style::Text;

/// The end of the systemd journal of one component on one node.
#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct Log<'a> {
    node: &'a NodeName,
    component: &'a ComponentName,
    lines: &'a [String],
}

/// The log that explains a wait: that of a crashed component, or of the component that made a node roll back.
pub(crate) fn log_of<'a>(cluster: &ClusterView<'a>, blocked: &'a Blocked) -> Option<Log<'a>> {
    let node = blocked.node.as_ref()?;
    let status = &cluster.observed.heartbeat(node)?.status;
    let (component, lines) = match &blocked.condition {
        Condition::Checks { component } => (component, &status.components.get(component)?.log),
        Condition::RolledBack { .. } => {
            let rollback = status.rolled_back.as_ref()?;
            (rollback.reason.component()?, &rollback.log)
        }
        _ => return None,
    };
    (!lines.is_empty()).then_some(Log { node, component, lines })
}

/// Returns one log per component, because a component that crashes on many nodes usually has one cause.
pub(crate) fn logs<'a>(
    cluster: &ClusterView<'a>,
    waits: impl IntoIterator<Item = &'a Blocked>,
) -> Vec<Log<'a>> {
    waits.into_iter().filter_map(|blocked| log_of(cluster, blocked)).unique_by(|log| log.component).collect()
}

/// Adds a section for each of the [`logs`].
pub(crate) fn log_sections<'a>(
    text: &mut Text,
    cluster: &ClusterView<'a>,
    waits: impl IntoIterator<Item = &'a Blocked>,
) {
    for log in logs(cluster, waits) {
        text.heading(&format!("Last log lines of {} on {}", log.component, log.node));
        for line in log.lines {
            text.line(&format!("  | {}", clean(line)));
        }
    }
}

/// Keeps whole messages with their tabs. Further lines of a message are indented, so that none can pose as another entry.
pub(crate) fn collected_text(lines: &[LogLine]) -> String {
    let text = |line: &LogLine| format!("{} {} {}: {}", line.time, line.node, line.source, line.message);
    lines.iter().map(|line| clean_lines(&text(line)).replace('\n', "\n  ") + "\n").collect()
}

/// Unlike the text, the JSON keeps control characters. Printing it escapes them.
pub(crate) fn collected_json(lines: &[LogLine]) -> Value {
    Document::Logs { items: lines }.to_raw_value()
}
