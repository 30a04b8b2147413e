//! Test support: fixtures, harnesses and simulation tests.

pub mod assertions;
pub mod backups;
pub mod cloud;
pub mod clouds;
pub mod cluster;
pub mod fixture;
pub mod harness;
pub mod interceptor;
pub mod keyring;
pub mod makespan;
pub mod moto;
pub mod scale_out;
pub mod simulation;
pub mod stack;
pub mod state;
pub mod testbed;

use std::io::Write as _;
use std::path::{Path, PathBuf};

/// Prints to stderr, bypassing the output capture that hides `eprintln!` in passing tests.
pub fn print_uncaptured(text: impl std::fmt::Display) {
    // Ignore a closed stderr.
    let _ = writeln!(std::io::stderr().lock(), "{text}");
}

/// The value of an environment variable, which must be a number if it is set.
pub fn number_from_env(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|error| panic!("{name}={text} is not a number: {error}")))
}

/// Cargo's target directory.
fn target_dir() -> PathBuf {
    let target = std::env::var_os("CARGO_TARGET_DIR").map(PathBuf::from);
    // A relative path starts at the workspace, where `make` runs.
    Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("").join(target.unwrap_or_else(|| "target".into()))
}

/// The path of a binary built by `make build`.
pub fn binary_path(name: &str) -> PathBuf {
    target_dir().join("dist").join(name)
}
