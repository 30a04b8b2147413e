//! Reads the last journal lines of unhealthy units.

use std::process::Stdio;
use std::time::Duration;

use itertools::Itertools as _;
use serde::Deserialize as _;
use serde_json::Value;
use tokio::process::Command;

const LOG_LINES: usize = 10;
const LOG_LINE_BYTES: usize = 600;
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Up to [`LOG_LINES`] last distinct lines of a unit's journal in this boot, or one line with the read error.
pub(super) async fn read_journal(unit: &str) -> Vec<String> {
    let mut command = Command::new("journalctl");
    command.args(["--unit", unit, "--boot", "--lines=400", "--all", "--output=json"]);
    command.arg("--output-fields=MESSAGE,PRIORITY,_PID").stdin(Stdio::null()).kill_on_drop(true);
    match tokio::time::timeout(JOURNAL_TIMEOUT, command.output()).await {
        Ok(Ok(output)) => last_lines(&String::from_utf8_lossy(&output.stdout)),
        Ok(Err(error)) => vec![format!("failed to run `journalctl`: {error}")],
        Err(_) => vec!["`journalctl` timed out".to_owned()],
    }
}

/// The last distinct messages in the output of `journalctl --output=json`, oldest first.
fn last_lines(journal: &str) -> Vec<String> {
    let mut lines: Vec<_> = journal.lines().rev().filter_map(message).unique().take(LOG_LINES).collect();
    lines.reverse();
    lines
}

/// The message of a journal entry, shortened and without control characters; `None` for noise or bad JSON.
fn message(entry: &str) -> Option<String> {
    let entry: Value = serde_json::from_str(entry).ok()?;
    // Skip systemd's "Started" and "Scheduled restart" lines (priority 6), which hide the cause.
    if entry["_PID"] == "1" && entry["PRIORITY"] == "6" {
        return None;
    }
    let text = match &entry["MESSAGE"] {
        Value::String(text) => text.clone(),
        // A message that is not printable UTF-8 is an array of bytes.
        bytes => String::from_utf8_lossy_owned(Vec::<u8>::deserialize(bytes).ok()?),
    };
    // Skip indented lines, such as a usage text or a stack trace, which would also hide the cause.
    if text.starts_with("  ") || text.starts_with('\t') || is_go_stack_frame(&text) {
        return None;
    }
    let mut text = without_metadata(&text).replace(['\t', '\n'], " ").replace(char::is_control, "");
    // A chain of errors has its cause at the end.
    if text.len() > LOG_LINE_BYTES {
        let start = text.floor_char_boundary(LOG_LINE_BYTES / 3);
        let end = text.ceil_char_boundary(text.len() - 2 * LOG_LINE_BYTES / 3);
        text.replace_range(start..end, "…");
    }
    Some(text).filter(|text| !text.trim().is_empty())
}

/// Go does not indent the function names in a stack trace.
fn is_go_stack_frame(line: &str) -> bool {
    let is_call = line.ends_with(')') && line.split_once('(').is_some_and(|(name, _)| !name.contains(' '));
    is_call || line.starts_with("goroutine ") || line.starts_with("created by ")
}

/// Reduces a JSON line to its level, message and error, and removes a header such as `E0102 03:04:05.6 7 main.go:8]`.
fn without_metadata(line: &str) -> String {
    let fields: Value = serde_json::from_str(line).unwrap_or_default();
    if fields["msg"].is_string() {
        let mut parts = ["level", "msg", "error", "err"].into_iter().filter_map(|key| fields[key].as_str());
        return parts.join(": ");
    }

    match line.split_once("] ") {
        Some((header, text)) if header.contains(".go:") && header.split_whitespace().count() == 4 => {
            text.to_owned()
        }
        _ => line.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn structured_lines_keep_their_error_and_a_stack_trace_hides_no_panic() {
        let long =
            json!({ "level": "warn", "caller": "x".repeat(500), "msg": "rejected", "error": "expired" });
        let messages: [&str; 5] = [
            &long.to_string(),
            "E0102 03:04:05.678901     712 run.go:72] no storage",
            "panic: bad page (7)",
            "goroutine 1 [running]:",
            "go.etcd.io/bbolt.(*DB).freepages(0xc000, {0x1, 0x2})",
        ];
        let journal = messages.map(|text: &str| json!({ "MESSAGE": text }).to_string()).join("\n");
        assert_eq!(last_lines(&journal), ["warn: rejected: expired", "no storage", "panic: bad page (7)"]);
    }

    #[test]
    fn the_log_is_bounded_and_has_no_control_characters_repeats_or_routine_lines() {
        let entry = |pid: &str, message: Value| json!({ "_PID": pid, "PRIORITY": "6", "MESSAGE": message });
        let mut entries: Vec<Value> = (0..30).map(|line| entry("7", json!(format!("line {line}")))).collect();
        entries.push(entry("7", json!("é".repeat(1000) + "no cgroups")));
        for _ in 0..2 {
            entries.push(entry("1", json!("Started.")));
            entries.push(entry("7", json!("  --help  Show this usage text.")));
            entries.push(entry("7", json!(b"bad\x1b\x07\r\tflag")));
        }
        let lines = last_lines(&entries.iter().map(Value::to_string).collect::<Vec<_>>().join("\n"));
        assert_eq!(lines.len(), LOG_LINES);
        let shortened = format!("{}…{}no cgroups", "é".repeat(100), "é".repeat(195));
        assert_eq!(lines[7..], ["line 29", shortened.as_str(), "bad flag"]);
    }
}
