//! The recent verdict changes of each health check, in a file that survives an agent restart and a reboot.

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;

use castrum_model::names::Timestamp;
use castrum_model::status::Verdict;
use serde::{Deserialize, Serialize};

use crate::error::chain;
use crate::host::files::{read_if_exists, write_unsynced};

const MAX_CHANGES_PER_CHECK: usize = 16;
const MAX_CHECKS: usize = 256;

/// A change of verdict.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Change {
    pub(super) at: Timestamp,
    pub(super) verdict: Verdict,
    pub(super) output: String,
}

/// Recent verdict changes, keyed by `component/check`.
#[derive(Debug)]
pub struct CheckHistory {
    path: PathBuf,
    changes: BTreeMap<String, VecDeque<Change>>,
    /// Whether there are changes that the file does not contain.
    unsaved: bool,
}

impl CheckHistory {
    /// Loads the history from `path`. An unreadable file results in an empty history.
    pub fn open(path: PathBuf) -> Self {
        let changes = match read_if_exists(&path) {
            Ok(Some(text)) => serde_json::from_slice(&text).map_err(|error| error.to_string()),
            Ok(None) => Ok(BTreeMap::new()),
            Err(error) => Err(chain(&error)),
        };
        let changes = changes.unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), error, "failed to read the check history; starting a new one");
            BTreeMap::new()
        });
        Self { path, changes, unsaved: false }
    }

    /// Records a verdict, unless it repeats the check's last one. Old entries are evicted at the size limits.
    pub(super) fn record(&mut self, check: String, change: Change) {
        let recorded = self.changes.entry(check).or_default();
        if recorded.back().is_some_and(|last| last.verdict == change.verdict) {
            return;
        }
        recorded.push_back(change);
        while recorded.len() > MAX_CHANGES_PER_CHECK {
            recorded.pop_front();
        }
        let last = |(_, changes): &(&String, &VecDeque<Change>)| changes.back().map(|change| change.at);
        while self.changes.len() > MAX_CHECKS
            && let Some(oldest) = self.changes.iter().min_by_key(last).map(|(check, _)| check.clone())
        {
            self.changes.remove(&oldest);
        }
        self.unsaved = true;
    }

    /// Saves new changes. The file is replaced atomically but not synced, and errors are ignored, because the
    /// history is only diagnostic.
    pub fn save(&mut self) {
        if !self.unsaved {
            return;
        }
        match write_unsynced(&self.path, &serde_json::to_vec(&self.changes).unwrap_or_default()) {
            Ok(()) => self.unsaved = false,
            Err(error) => tracing::debug!(error = chain(&error), "failed to write the check history"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_limits_checks_and_changes_per_check() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history.json");
        let mut history = CheckHistory::open(path.clone());
        let change = |at: usize, verdict| Change { at: Timestamp(at as u64), verdict, output: String::new() };
        for at in 0..MAX_CHECKS + 10 {
            history.record(format!("etcd/{at}"), change(at, Verdict::Ok));
        }
        for at in 1000..1050 {
            let verdict = if at % 2 == 0 { Verdict::Critical } else { Verdict::Ok };
            history.record("etcd/100".to_owned(), change(at, verdict));
        }
        history.save();
        let saved = CheckHistory::open(path).changes;
        assert_eq!((saved.len(), saved["etcd/100"].len()), (MAX_CHECKS, MAX_CHANGES_PER_CHECK));
        assert_eq!(saved["etcd/100"].back().unwrap().at, Timestamp(1049));
        assert!(!saved.contains_key("etcd/9") && saved.contains_key("etcd/10"));
    }
}
