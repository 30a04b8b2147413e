//! Runs the real `castrum` binary in a test directory with a clean environment.

use std::path::Path;
use std::process::{Command, Output, Stdio};

/// Runs `castrum` with `args` and waits for it. After 300 s, kills it and returns exit code 124 with the
/// output so far.
pub fn castrum(dir: &Path, args: &[&str]) -> Output {
    Command::new("timeout")
        .args(["300", env!("CARGO_BIN_EXE_castrum")])
        .args(args)
        .current_dir(dir)
        .env_clear()
        .env("HOME", dir)
        .env("PATH", "/usr/bin:/bin")
        .stdin(Stdio::null())
        .output()
        .expect("castrum runs")
}
