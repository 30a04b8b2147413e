//! The journal as a test reads it: while a run goes on, and afterwards.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use castrum_planner::event::{Event, What};

use super::{APPLY, Running, catch};

const FILE: &str = ".castrum/journal.jsonl";

/// A run whose events are read as they come, each once.
pub struct Followed {
    /// Its process.
    pub run: Running,
    path: PathBuf,
    /// Bytes of the journal that are behind.
    read: u64,
}

impl Followed {
    pub(super) fn start(dir: &Path, start: impl FnOnce() -> Running) -> Self {
        let path = dir.join(FILE);
        let read = path.metadata().map_or(0, |file| file.len());
        Self { run: start(), path, read }
    }

    /// Waits for the next event in which something is found. The run must not end before.
    #[track_caller]
    pub fn find<T>(&mut self, what: &str, find: impl Fn(&Event) -> Option<T>) -> T {
        let found = catch(APPLY, what, || {
            let ended = self.run.has_ended();
            let found = std::iter::from_fn(|| self.line())
                .find_map(|line| find(&serde_json::from_slice(&line).ok()?));
            if found.is_some() || ended { Ok(found) } else { Err("nothing".to_owned()) }
        });
        let Some(found) = found else {
            panic!("the run ended before `{what}`\n{}", self.run.said(-1).tail())
        };
        found
    }

    /// Waits for the next such event.
    #[track_caller]
    pub fn reach(&mut self, what: &str, is_it: impl Fn(&Event) -> bool) {
        self.find(what, |event| is_it(event).then_some(()));
    }

    /// The next line, once it is whole.
    fn line(&mut self) -> Option<Vec<u8>> {
        let (mut file, mut line) = (File::open(&self.path).ok()?, Vec::new());
        file.seek(SeekFrom::Start(self.read)).expect("a place in the journal");
        let length = BufReader::new(file).read_until(b'\n', &mut line).expect("the journal is read");
        line.pop_if(|last| *last == b'\n')?;
        self.read += length as u64;
        Some(line)
    }
}

/// Events of all runs, in order.
#[derive(Debug)]
pub struct Journal(pub Vec<Event>);

impl Journal {
    pub(super) fn read(dir: &Path) -> Self {
        let (events, _) = castrum_engine::state::read_journal(&dir.join(FILE)).expect("a journal");
        Self(events)
    }

    /// The events of the last run.
    pub fn last_run(&self) -> &[Event] {
        let run = self.0.last().map(|event| event.run.clone());
        let first = self.0.iter().position(|event| Some(&event.run) == run.as_ref()).unwrap_or(0);
        &self.0[first..]
    }

    /// The steps that the last run began.
    pub fn last_steps(&self) -> Vec<String> {
        let steps = self.last_run().iter().filter_map(|event| match &event.what {
            What::StepStarted { id, .. } => Some(id.to_string()),
            _ => None,
        });
        steps.collect()
    }

    /// The last events as lines.
    pub fn tail(&self, lines: usize) -> String {
        let all: Vec<_> =
            self.0.iter().map(|event| serde_json::to_string(event).unwrap_or_default()).collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }
}

/// Whether an event is of this kind, as the journal writes it.
pub fn is(event: &Event, kind: &str) -> bool {
    serde_json::to_value(&event.what).is_ok_and(|value| value["event"] == kind)
}

/// Whether an event is of this kind and of the step whose id begins like this.
pub fn of_step(event: &Event, kind: &str, step: &str) -> bool {
    let of = match &event.what {
        What::StepStarted { id, .. } | What::StepDone { id, .. } | What::StepFailed { id, .. } => {
            id.to_string().starts_with(step)
        }
        _ => false,
    };
    of && is(event, kind)
}

/// Whether an event is of this kind and of this node.
pub fn of_node(event: &Event, kind: &str, name: &str) -> bool {
    let of = match &event.what {
        What::NodeAdmitted { node } | What::NodeRefused { node, .. } | What::NodeHeard { node } => {
            node.as_str() == name
        }
        _ => false,
    };
    of && is(event, kind)
}

/// Whether an event tells that a component of a node is in this phase.
pub fn of_component(event: &Event, of: &str, is_in: &str) -> bool {
    match &event.what {
        What::ComponentPhase { component, phase, .. } => component.as_str() == of && phase.as_str() == is_in,
        _ => false,
    }
}
