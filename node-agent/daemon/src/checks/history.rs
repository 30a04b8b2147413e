//! The last changes of each check, in a file that outlives the agent and a reboot.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;

use castrum_model::names::Timestamp;
use castrum_model::status::Verdict;
use serde::{Deserialize, Serialize};

use crate::error::chain;
use crate::host::files::{read_if_there, write_unsynced};

/// How many changes of verdict are remembered of each check,
const CHANGES: usize = 16;
/// and of how many checks.
const CHECKS: usize = 256;

/// A change of verdict.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Change {
    /// When it changed.
    pub(super) at: Timestamp,
    /// To what.
    pub(super) verdict: Verdict,
    /// What was seen.
    pub(super) seen: String,
}

/// The last changes by check, as in `etcd/answers`.
#[derive(Debug)]
pub struct History {
    path: PathBuf,
    changes: BTreeMap<String, VecDeque<Change>>,
    /// Whether the file does not say all of it.
    unsaved: bool,
}

impl History {
    /// What an agent before this one has left in the file; what cannot be read begins anew.
    pub fn open(path: PathBuf) -> Self {
        let read = read_if_there(&path).map_err(|error| chain(&error));
        let changes = read.and_then(|text| {
            let text = text.unwrap_or_else(|| b"{}".to_vec());
            serde_json::from_slice(&text).map_err(|error| error.to_string())
        });
        let changes = changes.unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), error, "the history of checks cannot be read, and begins anew");
            BTreeMap::new()
        });
        Self { path, changes, unsaved: false }
    }

    /// Takes note of what a check found. What an agent finds again after its start is no change.
    pub(super) fn note(&mut self, check: String, change: Change) {
        let known = self.changes.entry(check).or_default();
        if known.back().is_some_and(|last| last.verdict == change.verdict) {
            return;
        }
        known.push_back(change);
        while known.len() > CHANGES {
            known.pop_front();
        }
        let last = |(_, changes): &(&String, &VecDeque<Change>)| changes.back().map(|change| change.at);
        while self.changes.len() > CHECKS
            && let Some(oldest) = self.changes.iter().min_by_key(last).map(|(check, _)| check.clone())
        {
            self.changes.remove(&oldest);
        }
        self.unsaved = true;
    }

    /// Writes down what is new. It is replaced whole, and not written through: it is for people, and a full disk stops nothing.
    pub fn save(&mut self) {
        if !self.unsaved {
            return;
        }
        match write_unsynced(&self.path, &serde_json::to_vec(&self.changes).unwrap_or_default()) {
            Ok(()) => self.unsaved = false,
            Err(error) => tracing::debug!(error = chain(&error), "cannot write the history of checks"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_changes_of_so_many_checks_are_remembered() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history.json");
        let mut history = History::open(path.clone());
        let change = |at: usize, verdict| Change { at: Timestamp(at as u64), verdict, seen: String::new() };
        for at in 0..CHECKS + 10 {
            history.note(format!("etcd/{at}"), change(at, Verdict::Ok));
        }
        for at in 1000..1050 {
            let verdict = if at % 2 == 0 { Verdict::Critical } else { Verdict::Ok };
            history.note("etcd/100".to_owned(), change(at, verdict));
        }
        history.save();
        let kept = History::open(path).changes;
        assert_eq!((kept.len(), kept["etcd/100"].len()), (CHECKS, CHANGES));
        assert_eq!(kept["etcd/100"].back().unwrap().at, Timestamp(1049));
        assert!(!kept.contains_key("etcd/9") && kept.contains_key("etcd/10"));
    }
}
