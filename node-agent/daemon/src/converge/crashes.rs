//! Detects units in a crash loop, and reads their journal so that the node's status shows the cause.
//!
//! Starts are counted by systemd's invocation ID, which covers restarts by systemd and retries by the agent alike.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use castrum_agent_core::{Decision, NodeFacts, UnitState};
use castrum_model::manifest::Manifest;
use castrum_model::names::{ComponentName, Timestamp};
use castrum_model::status::Phase;
use serde_json::Value;
use tokio::process::Command;
use tokio::task::JoinSet;

use crate::act::systemd::{Systemd, UnitSnapshot};

/// A crash loop is at least this many crashes in a row,
const LOOP_CRASHES: u32 = 5;
/// over at least this many milliseconds.
const LOOP_MS: u64 = 20_000;
/// A process that stays up for this many milliseconds ends the row.
const STABLE_MS: u64 = 15_000;

const LOG_LINES: usize = 10;
const LOG_LINE_BYTES: usize = 400;
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(10);

/// The crashes of the components that are not healthy.
#[derive(Debug, Default)]
pub struct Crashes {
    units: BTreeMap<ComponentName, History>,
    reads: JoinSet<(ComponentName, Vec<String>)>,
}

/// The starts of one unit since it was last healthy. Times are milliseconds since boot.
#[derive(Debug, Default)]
struct History {
    invocation: Option<String>,
    started: Timestamp,
    crashes: u32,
    first_crash: Timestamp,
    log: Vec<String>,
}

impl Crashes {
    /// Takes in the current state of the units. Returns when to call again at the latest.
    pub(super) fn observe(
        &mut self,
        manifest: &Manifest,
        facts: &NodeFacts,
        decision: &Decision,
        systemd: &Systemd,
    ) -> Option<Timestamp> {
        let now = super::monotonic();
        let mut previous = std::mem::take(&mut self.units);
        for component in &manifest.components {
            let name = &component.name;
            let started_with = facts.components.get(name).and_then(|held| held.unit.started_with.as_ref());
            let healthy = decision.phases.get(name).is_some_and(|progress| progress.phase == Phase::Healthy);
            // Crashes of another configuration say nothing about this one.
            if healthy || started_with != Some(&component.process_digest()) {
                continue;
            }
            let mut history = previous.remove(name).unwrap_or_default();
            let crashed = history.observe(&systemd.snapshot(name), now);
            if crashed && (history.crashes <= LOOP_CRASHES || history.crashes.is_multiple_of(10)) {
                let (name, unit) = (name.clone(), component.unit_name());
                self.reads.spawn(async move { (name, read_journal(&unit).await) });
            }
            self.units.insert(name.clone(), history);
        }
        let crashed = self.units.values().filter(|history| history.crashes > 0);
        crashed.map(|history| history.started.plus(STABLE_MS)).filter(|stable| *stable > now).min()
    }

    /// Whether a journal is being read.
    pub(super) fn is_reading(&self) -> bool {
        !self.reads.is_empty()
    }

    /// Waits for the next read of a journal and stores its lines. Cancel safe.
    pub(super) async fn log_arrived(&mut self) {
        if let Some(Ok((name, log))) = self.reads.join_next().await
            && let Some(history) = self.units.get_mut(&name)
        {
            history.log = log;
        }
    }

    /// Whether the component's unit is in a crash loop.
    pub(super) fn is_looping(&self, name: &ComponentName) -> bool {
        self.units.get(name).is_some_and(History::is_looping)
    }

    /// The last journal lines of the component's unit; empty unless it has crashed.
    pub(super) fn log(&self, name: &ComponentName) -> Vec<String> {
        self.units.get(name).map(|history| history.log.clone()).unwrap_or_default()
    }
}

impl History {
    /// Returns whether the unit was started again since the last call.
    fn observe(&mut self, unit: &UnitSnapshot, now: Timestamp) -> bool {
        if unit.invocation.is_none() || unit.invocation == self.invocation {
            let is_down = unit.state == UnitState::Failed || unit.words.contains("auto-restart");
            if !is_down && now.since(self.started) >= STABLE_MS {
                self.crashes = 0;
            }
            return false;
        }
        self.started = now;
        if std::mem::replace(&mut self.invocation, unit.invocation.clone()).is_none() {
            return false;
        }
        if self.crashes == 0 {
            self.first_crash = now;
        }
        self.crashes += 1;
        true
    }

    fn is_looping(&self) -> bool {
        self.crashes >= LOOP_CRASHES && self.started.since(self.first_crash) >= LOOP_MS
    }
}

async fn read_journal(unit: &str) -> Vec<String> {
    let mut command = Command::new("journalctl");
    command.args(["--unit", unit, "--boot", "--lines=400", "--all", "--output=json"]);
    command.arg("--output-fields=MESSAGE,PRIORITY,_PID").stdin(Stdio::null()).kill_on_drop(true);
    match tokio::time::timeout(JOURNAL_TIMEOUT, command.output()).await {
        Ok(Ok(output)) => last_lines(&String::from_utf8_lossy(&output.stdout)),
        Ok(Err(error)) => vec![format!("cannot run `journalctl`: {error}")],
        Err(_) => vec!["`journalctl` timed out".to_owned()],
    }
}

/// The last distinct messages in the output of `journalctl --output=json`, oldest first.
fn last_lines(journal: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for line in journal.lines().rev().filter_map(message) {
        if lines.len() < LOG_LINES && !lines.contains(&line) {
            lines.push(line);
        }
    }
    lines.reverse();
    lines
}

/// The message of a journal entry, shortened and without control characters.
fn message(entry: &str) -> Option<String> {
    let entry: Value = serde_json::from_str(entry).ok()?;
    // systemd's "Started" and "Scheduled restart" lines (priority 6, info) would crowd out the cause.
    if entry["_PID"] == "1" && entry["PRIORITY"] == "6" {
        return None;
    }
    let text = match &entry["MESSAGE"] {
        Value::String(text) => text.clone(),
        // A message that is not printable UTF-8 is an array of bytes.
        bytes => {
            String::from_utf8_lossy(&serde_json::from_value::<Vec<u8>>(bytes.clone()).ok()?).into_owned()
        }
    };
    // So would indented lines: the usage text or the stack trace that follows an error.
    if text.starts_with("  ") || text.starts_with('\t') {
        return None;
    }
    let mut text = text.replace(['\t', '\n'], " ").replace(char::is_control, "");
    text.truncate(text.floor_char_boundary(LOG_LINE_BYTES));
    Some(text).filter(|text| !text.trim().is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn running(start: u64) -> UnitSnapshot {
        UnitSnapshot {
            state: UnitState::Active,
            invocation: Some(start.to_string()),
            ..UnitSnapshot::default()
        }
    }

    /// A unit that is started `starts` times, and each time runs for `seconds`.
    fn history(starts: u64, seconds: u64) -> History {
        let mut history = History::default();
        for start in 0..starts {
            history.observe(&running(start), Timestamp(start * seconds * 1000));
            history.observe(&running(start), Timestamp((start + 1) * seconds * 1000));
        }
        history
    }

    #[test]
    fn only_many_quick_crashes_over_some_time_are_a_crash_loop() {
        assert!(history(22, 1).is_looping());
        assert!(history(6, 10).is_looping());
        assert!(!history(15, 1).is_looping(), "it may be waiting for a peer");
        assert!(!history(5, 10).is_looping(), "a few restarts on a busy machine");
        assert!(!history(50, 30).is_looping(), "each start times out");
    }

    #[test]
    fn a_crash_loop_ends_when_the_process_stays_up_but_not_while_it_waits_for_a_restart() {
        let mut history = history(22, 1);
        let waiting = UnitSnapshot { words: "activating (auto-restart)".to_owned(), ..running(21) };
        history.observe(&waiting, Timestamp(60_000));
        assert!(history.is_looping());
        history.observe(&running(22), Timestamp(61_000));
        history.observe(&running(22), Timestamp(61_000 + STABLE_MS));
        assert!(!history.is_looping());
    }

    #[test]
    fn the_log_is_bounded_and_has_no_control_characters_repeats_or_routine_lines() {
        let entry = |pid: &str, message: Value| json!({ "_PID": pid, "PRIORITY": "6", "MESSAGE": message });
        let mut entries: Vec<Value> = (0..30).map(|line| entry("7", json!(format!("line {line}")))).collect();
        entries.push(entry("7", json!("é".repeat(1000))));
        for _ in 0..2 {
            entries.push(entry("1", json!("Started.")));
            entries.push(entry("7", json!("  --help  Show this usage text.")));
            entries.push(entry("7", json!(b"bad\x1b\x07\r\tflag")));
        }
        let lines = last_lines(&entries.iter().map(Value::to_string).collect::<Vec<_>>().join("\n"));
        assert_eq!(lines.len(), LOG_LINES);
        assert_eq!(lines[7..], ["line 29", &"é".repeat(LOG_LINE_BYTES / 2), "bad flag"]);
    }
}
