//! The decisions of `castrum watch`. This crate does no I/O and reads no clock.

pub mod alert;
pub mod autoscaler;
pub mod policy;
