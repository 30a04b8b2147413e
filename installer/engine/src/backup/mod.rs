//! The engine's part in backups. It snapshots components over SSH, and leaves claims and images to the masters' controller.
//!
//! ```text
//! components:      master ──SSH──▶ CLI ──▶ store
//! claims, images:  CLI ──BackupJob──▶ controller ──▶ the bucket, or through SSH and the CLI to another store
//! ```
//!
//! Every future here may be dropped. That leaves no partial backup, but a job continues in the cluster.
//!
//! The parts lie on three layers:
//!
//! - The files of this directory are the lowest.
//! - [`stages`] lies between them and `change`, whose stages call it.
//! - [`ops`] lies above `change`. Only `crate::ops` imports it.

pub(crate) mod choice;
pub(crate) mod components;
pub(crate) mod epoch;
pub(crate) mod health;
mod job;
pub(crate) mod ops;
pub(crate) mod preconditions;
pub(crate) mod recovery;
pub(crate) mod runner;
pub(crate) mod section;
pub(crate) mod stages;
pub(crate) mod store;
