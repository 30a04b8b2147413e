//! Worlds, scenarios, end-to-end tests and benches.

pub mod assertions;
pub mod clouds;
pub mod cluster;
pub mod fixture;
pub mod footprint;
pub mod harness;
pub mod interceptor;
pub mod keyring;
pub mod makespan;
pub mod moto;
pub mod simulation;
pub mod stack;
pub mod state;

use std::io::Write as _;

/// Says something also where a test passes, whose output by `println!` and `eprintln!` nobody sees.
pub fn tell(text: impl std::fmt::Display) {
    // Whoever closed it does not want to know.
    let _ = writeln!(std::io::stderr().lock(), "{text}");
}
