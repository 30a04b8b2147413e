//! The decisions of `castrum watch`. This crate does no I/O and reads no clock.
//!
//! The engine gathers [`facts::Facts`], calls [`decide::decide`], and carries out the action. The result of an action is
//! a further fact for the next call, until the pass ends.

pub mod action;
pub mod alert;
pub mod autoscaler;
pub mod decide;
pub mod facts;
pub mod node;
pub mod pass;
mod patches;
pub mod policy;
pub mod unfinished;
