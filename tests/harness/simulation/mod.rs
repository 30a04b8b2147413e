//! Deterministic simulation tests: random cluster lifecycles with injected faults.
//!
//! ```text
//! seed ─▶ Scenario (cluster, steps, faults) ─▶ engine runs ─▶ events ─▶ InvariantChecker ─▶ violations
//! ```
//!
//! The seed determines everything, so the seed alone reproduces a violation.

mod counters;
mod faults;
mod final_checks;
mod invariants;
pub mod rng;
mod run;
mod scenario;

pub use counters::Counters;
pub use run::{ScenarioReport, run_scenario};
pub use scenario::{Fault, InjectedNodeFault, Scenario, ScenarioCommand, ScenarioStep};
