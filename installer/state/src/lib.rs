//! Everything that Castrum stores about a cluster: the lock file, the journal, the keyring and backups, in the project's
//! directory or in a bucket.

pub mod backup;
pub mod clock;
pub mod events;
pub mod keyring;
pub mod store;
pub mod text;
