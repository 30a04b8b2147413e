//! The provider `aws`, as an executable of its own, against moto's server as a peer (`gate.py` tells what of a real
//! account it shows), through the protocol, the engine and the command line.
//!
//! Machines are instances of the peer, which do not boot: where a whole cluster is made, its nodes are simulated
//! (`castrum_tests::moto::Twin`), and everything else is the peer's.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod api_faults;
mod commands;
mod conformance;
mod guards;
mod kill_points;
mod kills;
mod lifecycle;
mod partial_states;
mod proxy;
mod replacement;
mod secrets;
