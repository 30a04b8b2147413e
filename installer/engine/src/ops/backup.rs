//! Creates, verifies and restores backups.

pub(super) mod create;
pub(super) mod restore;
