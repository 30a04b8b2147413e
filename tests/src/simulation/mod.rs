//! The hunt: whole lives of clusters, each drawn from one number, in which everything goes wrong that can be made to.
//!
//! ```text
//! seed ─▶ Script: a cluster, acts, faults ─▶ play: engines on a simulated world ─▶ happenings ─▶ Watch ─▶ findings
//! ```
//!
//! From the seed everything follows, so that a finding is told by its seed alone, and is there again when that is played
//! again.

mod counters;
mod faults;
mod final_checks;
mod invariants;
mod rng;
mod run;
mod scenario;

pub use counters::Tally;
pub use run::{Life, live};
pub use scenario::{Act, Deed, Fault, Harm, Script};
