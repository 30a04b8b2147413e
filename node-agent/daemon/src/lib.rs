//! The node agent: one static binary that converges one machine to its manifest.
//!
//! [`converge`] observes the node, asks [`castrum_agent_core`] what to do, and runs the resulting [`actions`]. [`api`]
//! connects the node to the masters, and [`service`] starts both. Everything runs on one thread, except for blocking disk
//! work, which gets a short-lived thread of its own.

pub mod actions;
pub mod api;
pub mod artifact_store;
mod backoff;
pub mod checks;
mod client;
mod clock;
mod cluster;
mod command_line;
pub mod converge;
pub mod error;
pub mod forward;
pub mod host;
pub mod http;
pub mod identity;
mod metrics;
pub mod paths;
mod preflight;
pub mod recovery;
mod relay;
pub mod renewal;
pub mod self_update;
pub mod service;
pub mod state_file;
mod sync;

pub use command_line::main;
