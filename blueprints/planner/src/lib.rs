//! Computes the desired state of a cluster and the plan that leads to it from the observed state.
//!
//! This crate does no I/O and reads no clock. `blueprints/clippy.toml` enforces that.

pub mod backup;
pub mod change;
pub mod clocks;
pub mod desired;
pub mod event;
pub mod lock;
pub mod observed;
pub mod plan;
pub mod recover;
pub mod requirements;
