//! Reads the journal, during a run or afterwards.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use castrum_planner::event::{Event, EventKind};

use super::{APPLY_TIMEOUT, RunningProcess, poll_fast_until};

const FILE: &str = ".castrum/journal.jsonl";

/// A running command whose journal events are read as they are written.
pub struct FollowedRun {
    /// The `castrum` process.
    pub run: RunningProcess,
    path: PathBuf,
    /// The number of journal bytes already consumed.
    offset: u64,
}

impl FollowedRun {
    pub(super) fn start(dir: &Path, start: impl FnOnce() -> RunningProcess) -> Self {
        let path = dir.join(FILE);
        let read = path.metadata().map_or(0, |file| file.len());
        Self { run: start(), path, offset: read }
    }

    /// Waits for the next event for which `find` returns a value. Panics if the run ends or times out first.
    #[track_caller]
    pub fn find<T>(&mut self, description: &str, find: impl Fn(&Event) -> Option<T>) -> T {
        let found = poll_fast_until(APPLY_TIMEOUT, description, || {
            let ended = self.run.has_ended();
            let found = std::iter::from_fn(|| self.line())
                .find_map(|line| find(&serde_json::from_slice(&line).ok()?));
            if found.is_some() || ended { Ok(found) } else { Err("nothing".to_owned()) }
        });
        let Some(found) = found else {
            panic!("the run ended before `{description}`\n{}", self.run.output(-1).tail())
        };
        found
    }

    /// Waits for the next event that matches `predicate`.
    #[track_caller]
    pub fn wait_for_event(&mut self, description: &str, predicate: impl Fn(&Event) -> bool) {
        self.find(description, |event| predicate(event).then_some(()));
    }

    /// Returns the next line, or `None` if it is not complete yet.
    fn line(&mut self) -> Option<Vec<u8>> {
        let mut file = File::open(&self.path).ok()?;
        let mut line = Vec::new();
        file.seek(SeekFrom::Start(self.offset)).expect("the journal is seekable");
        let length = BufReader::new(file).read_until(b'\n', &mut line).expect("the journal is read");
        line.pop_if(|last| *last == b'\n')?;
        self.offset += length as u64;
        Some(line)
    }
}

/// Events of all runs, in order.
#[derive(Debug)]
pub struct Journal(pub Vec<Event>);

impl Journal {
    pub(super) fn read(dir: &Path) -> Self {
        let (events, _) = castrum_state::store::read_journal(&dir.join(FILE)).expect("a journal");
        Self(events)
    }

    /// The events of the last run.
    pub fn last_run(&self) -> &[Event] {
        let run = self.0.last().map(|event| event.run.clone());
        let first = self.0.iter().position(|event| Some(&event.run) == run.as_ref()).unwrap_or(0);
        &self.0[first..]
    }

    /// The IDs of the steps that the last run started.
    pub fn last_steps(&self) -> Vec<String> {
        let steps = self.last_run().iter().filter_map(|event| match &event.kind {
            EventKind::StepStarted { id, .. } => Some(id.to_string()),
            _ => None,
        });
        steps.collect()
    }

    /// The last `lines` events, one JSON object per line.
    pub fn tail(&self, lines: usize) -> String {
        let all: Vec<_> =
            self.0.iter().map(|event| serde_json::to_string(event).unwrap_or_default()).collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }
}

/// Whether the event's serialized `event` field equals `kind`.
pub fn is_event(event: &Event, kind: &str) -> bool {
    serde_json::to_value(&event.kind).is_ok_and(|value| value["event"] == kind)
}

/// Whether the event has this `kind` and belongs to a step whose ID starts with `step`.
pub fn is_step_event(event: &Event, kind: &str, step: &str) -> bool {
    let matches_step = match &event.kind {
        EventKind::StepStarted { id, .. }
        | EventKind::StepDone { id, .. }
        | EventKind::StepFailed { id, .. } => id.to_string().starts_with(step),
        _ => false,
    };
    matches_step && is_event(event, kind)
}

/// Whether the event has this `kind` and concerns the node `name`.
pub fn is_node_event(event: &Event, kind: &str, name: &str) -> bool {
    let matches_node = match &event.kind {
        EventKind::NodeJoined { node }
        | EventKind::NodeRefused { node, .. }
        | EventKind::NodeReachable { node } => node.as_str() == name,
        _ => false,
    };
    matches_node && is_event(event, kind)
}

/// Whether the event reports that the component `name` entered `expected_phase` on some node.
pub fn is_component_phase(event: &Event, name: &str, expected_phase: &str) -> bool {
    match &event.kind {
        EventKind::ComponentPhase { component, phase, .. } => {
            component.as_str() == name && phase.to_string() == expected_phase
        }
        _ => false,
    }
}
