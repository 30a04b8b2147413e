//! Tests the `aws` provider executable against the moto emulator, through the provider protocol, the engine
//! and the CLI. `proxy.py` documents which behaviours of a real account are emulated.
//!
//! Emulated instances do not boot. Tests that need a whole cluster therefore simulate its nodes
//! (`castrum_tests::moto::HybridProvider`), and keep all other resources in the emulator.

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
