//! Runs plans against providers and nodes, and manages the state, keys and backups of a cluster.

pub mod backup;
pub mod cancel;
pub mod clock;
pub mod engine;
pub mod events;
pub mod fleet;
pub mod keyring;
pub mod link;
pub mod pin;
pub mod project;
pub mod recover;
pub mod ssh;
pub mod text;
pub mod trust;
