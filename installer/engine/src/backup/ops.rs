//! Creates, lists, verifies, restores and deletes backups.

pub(crate) mod create;
pub(crate) mod delete;
pub(crate) mod inspect;
pub(crate) mod list;
pub(crate) mod restore;
