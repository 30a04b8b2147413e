//! Encrypted backup files, and the directory or bucket that stores them.

mod error;
mod file;
mod repository;
mod snapshots;
mod store;
#[cfg(test)]
pub(crate) mod tests;

pub use error::BackupFileError;
pub use file::{BackupReader, BackupWriter, Checksum, authenticate, unlocks};
pub use repository::{Repository, RepositoryFile};
pub use snapshots::Snapshots;
pub use store::{BackupEntry, BackupStore, backup_name};
