//! Searches the logs that the masters have collected.

use castrum_config::stack::CommandKind;
use castrum_model::names::NodeName;
use itertools::Itertools;
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp};
use schemars::JsonSchema;
use serde::Serialize;

use crate::access::master_command::Masters;
use crate::error::Error;
use crate::notifier::Notifier;
use crate::project::context::Context;
use crate::project::stack_features::implementing_component;

/// Selects log lines. A line must match every filter that is set.
#[derive(Debug, Clone, Copy, Default)]
pub struct LogQuery<'a> {
    /// The node need not exist any more.
    pub node: Option<&'a NodeName>,
    pub component: Option<&'a str>,
    pub namespace: Option<&'a str>,
    /// The start of a pod's name.
    pub pod: Option<&'a str>,
    /// An RFC 3339 time, or a duration before now such as `2h`.
    pub since: Option<&'a str>,
    /// A regular expression for the message.
    pub grep: Option<&'a str>,
    /// Leave out the lines about Castrum's own SSH logins and API reads, of which each search adds more.
    pub hide_own_access: bool,
    /// How many of the newest matching lines to return. At least 1.
    pub limit: u32,
}

/// A collected log line. All fields are untrusted text.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
pub struct LogLine {
    /// RFC 3339 in UTC with a fixed width, so that the text sorts by time.
    pub time: String,
    pub node: String,
    /// The writer of the line, such as a component or a container.
    pub source: String,
    pub message: String,
}

/// Returns the newest matching lines of all reachable masters, oldest first. A master that joined later or was down
/// lacks some lines, so one master is not enough.
pub async fn search_logs(
    context: &Context,
    notifier: &dyn Notifier,
    query: LogQuery<'_>,
) -> Result<Vec<LogLine>, Error> {
    implementing_component(&context.stack, CommandKind::SearchLogs)?;

    let since = query.since.map(|text| parse_since(text, Timestamp::now())).transpose()?;
    let since = since.map(|time| time.as_second().to_string());
    let limit = query.limit.to_string();
    let variables = [
        ("NODE", query.node.map(NodeName::as_str)),
        ("COMPONENT", query.component),
        ("NAMESPACE", query.namespace),
        ("POD", query.pod),
        ("SINCE", since.as_deref()),
        ("GREP", query.grep),
        ("HIDE_OWN_ACCESS", query.hide_own_access.then_some("1")),
        ("LIMIT", Some(limit.as_str())),
    ];
    let variables = variables.map(|(name, value)| (name, value.unwrap_or_default()));
    let outputs = Masters::connect(context, notifier).await?.run(CommandKind::SearchLogs, &variables).await?;
    Ok(merge(outputs.values(), query.limit as usize))
}

fn parse_since(text: &str, now: Timestamp) -> Result<Timestamp, Error> {
    let before_now = || now.to_zoned(TimeZone::UTC).checked_sub(text.parse::<Span>().ok()?.abs()).ok();
    text.parse().ok().or_else(|| Some(before_now()?.timestamp())).ok_or_else(|| {
        Error::usage(format!("`{text}` is neither a duration nor a time"))
            .hint("give `--since` a value such as `30m`, `2d` or `2026-01-31T08:00:00Z`")
    })
}

/// Merges the outputs of the masters by time, without duplicates, and keeps the last `limit` lines.
fn merge<'a>(outputs: impl Iterator<Item = &'a String>, limit: usize) -> Vec<LogLine> {
    let unique = outputs.flat_map(|output| output.lines()).unique();
    let mut lines: Vec<_> = unique
        .map(|line| {
            let mut fields = line.splitn(4, ' ');
            let mut next = || fields.next().unwrap_or_default().to_owned();
            LogLine { time: next(), node: next(), source: next(), message: next() }
        })
        .collect();
    lines.sort_by(|a, b| a.time.cmp(&b.time));
    lines.split_off(lines.len().saturating_sub(limit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_fills_the_gaps_of_one_master_from_another() {
        let outputs = [
            "T1 agents-1 kubelet too old\nT2 agents-1 kubelet z first\nT2 agents-1 kubelet a second\nT4 agents-1 agent last\n",
            "T3 agents-2 kubelet only here\nT4 agents-1 agent last\n",
        ];
        let lines = merge(outputs.map(String::from).iter(), 4);
        let messages: Vec<_> = lines.iter().map(|line| line.message.as_str()).collect();
        assert_eq!(messages, ["z first", "a second", "only here", "last"]);
    }

    #[test]
    fn since_is_a_duration_or_a_time() {
        let now = "2026-03-03T12:00:00Z".parse().unwrap();
        let since = |text| parse_since(text, now).ok().map(|time| time.to_string());
        assert_eq!(since("90m").as_deref(), Some("2026-03-03T10:30:00Z"));
        assert_eq!(since("2d").as_deref(), Some("2026-03-01T12:00:00Z"));
        assert_eq!(since("2026-01-31T09:00:00+01:00").as_deref(), Some("2026-01-31T08:00:00Z"));
        assert_eq!(since("yesterday"), None);
    }
}
