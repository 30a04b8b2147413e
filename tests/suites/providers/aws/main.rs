//! Tests the `aws` provider executable against the moto emulator, through the provider protocol, the engine
//! and the CLI. `proxy.py` documents which behaviours of a real account are emulated. The tests that all clouds share
//! are in `tests/suites/providers/clouds`.
//!
//! Emulated instances do not boot. Tests that need a whole cluster therefore simulate its nodes
//! (`castrum_tests::cloud::HybridProvider`), and keep all other resources in the emulator.

mod access;
mod api_faults;
mod commands;
mod firewall;
mod guards;
mod machines;
mod network;
mod partial_states;
mod preflight;
mod proxy;
mod quotas;
mod replacement;
mod secrets;
mod support;
