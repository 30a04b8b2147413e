//! Runs plans against providers and nodes. A user interface calls [`ops`].
//!
//! Imports run one way:
//!
//! ```text
//! ops ──▶ change ──▶ backup, offline_bundle ──▶ software ──▶ access ──▶ project ──▶ reconcile, fleet
//! ```

mod access;
mod backup;
pub mod cancel;
mod change;
pub mod client;
mod error;
mod files;
pub mod fleet;
pub mod installation;
mod notifier;
mod offline_bundle;
pub mod ops;
pub mod pin;
mod project;
pub mod reconcile;
mod script;
mod software;
pub mod text;
