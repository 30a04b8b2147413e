//! Moves volumes between nodes. One `VolumeMove` object holds the whole state of a move, so a move needs neither the CLI
//! nor a particular master.
//!
//! The masters set the stage ([`coordinator`]). The source and the target each do their part of it, and report that
//! ([`participant`]). [`protocol`] has the rules for both.

pub mod coordinator;
pub mod cordon;
pub mod participant;
mod protocol;
