//! The operations on a cluster, and their approval. A user interface calls [`ops`].
//!
//! Imports run one way:
//!
//! ```text
//! ops ──▶ backup::ops ──▶ change ──▶ backup::stages ──▶ backup, offline_bundle ──▶ software ──▶ access
//! ```

mod access;
mod backup;
mod change;
mod finding;
mod notifier;
mod offline_bundle;
pub mod ops;
mod software;
pub mod text;
