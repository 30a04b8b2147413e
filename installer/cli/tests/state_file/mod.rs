//! Prepares states that commands leave only when they are interrupted.

use std::fs;
use std::path::Path;

use serde_json::Value;

/// Replaces the state with `json`, as its next version. Removes the lock file, whose pins would take precedence.
pub fn write_state(dir: &Path, json: &str) {
    let path = dir.join(".castrum/state.json");
    let current: Value = serde_json::from_slice(&fs::read(&path).expect("a state file")).expect("JSON");
    let mut next: Value = serde_json::from_str(json).expect("JSON");
    next["serial"] = (current["serial"].as_u64().expect("a serial") + 1).into();
    fs::write(path, next.to_string()).expect("written");
    let _ = fs::remove_file(dir.join("castrum.lock"));
}
