//! Prepares states that commands leave only when they are interrupted.

use std::fs;
use std::path::Path;

use serde_json::Value;

/// Replaces the state with `json`, as its next version. Removes the lock file, whose pins would take precedence.
pub fn write_state(dir: &Path, json: &str) {
    let path = dir.join(".castrum/state.json");
    fs::create_dir_all(dir.join(".castrum")).expect("a directory");
    let current: Value = serde_json::from_slice(&fs::read(&path).unwrap_or_default()).unwrap_or_default();
    let mut next: Value = serde_json::from_str(json).expect("JSON");
    next["serial"] = (current["serial"].as_u64().unwrap_or(0) + 1).into();
    next["ancestors"] = Value::Array(Vec::new());
    fs::write(path, next.to_string()).expect("written");
    let _ = fs::remove_file(dir.join("castrum.lock"));
}
