//! Test support: fixtures, harnesses, simulation tests and benchmarks.

pub mod assertions;
pub mod cloud;
pub mod clouds;
pub mod cluster;
pub mod controllers;
pub mod fixture;
pub mod fleet;
pub mod footprint;
pub mod harness;
pub mod imaging;
pub mod interceptor;
pub mod keyring;
pub mod local_cluster;
pub mod makespan;
pub mod moto;
pub mod policies;
pub mod process;
pub mod scale;
pub mod scale_out;
pub mod simulation;
pub mod stack;
pub mod state;
pub mod testbed;
pub mod volumes;

use std::io::Write as _;

/// Prints to stderr, bypassing the output capture that hides `eprintln!` in passing tests.
pub fn print_uncaptured(text: impl std::fmt::Display) {
    // Ignore a closed stderr.
    let _ = writeln!(std::io::stderr().lock(), "{text}");
}
