//! The part of backups in a change: the bucket's check, the backups that precede a loss, and the restores that follow it.

pub(crate) mod bucket;
pub(crate) mod plan;
pub(crate) mod restore;
pub(crate) mod take;
pub(crate) mod upgrade;
