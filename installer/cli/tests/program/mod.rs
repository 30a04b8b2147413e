//! The real program, run in a folder of its own with nothing of this machine's settings.

use std::path::Path;
use std::process::{Command, Output, Stdio};

/// Runs `castrum` with these words and waits for its end. One that goes on and on ends with 124, and what it said until then.
pub fn castrum(folder: &Path, words: &[&str]) -> Output {
    Command::new("timeout")
        .args(["300", env!("CARGO_BIN_EXE_castrum")])
        .args(words)
        .current_dir(folder)
        .env_clear()
        .env("HOME", folder)
        .env("PATH", "/usr/bin:/bin")
        .stdin(Stdio::null())
        .output()
        .expect("castrum runs")
}
