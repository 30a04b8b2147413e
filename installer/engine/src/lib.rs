//! Runs plans against providers and nodes, and manages the state, keys and backups of a cluster.

pub mod backup;
pub mod cancel;
pub mod client;
pub mod clock;
pub mod events;
pub mod fleet;
pub mod keyring;
pub mod ops;
pub mod pin;
pub mod reconcile;
mod script;
pub mod software;
pub mod state;
pub mod text;
