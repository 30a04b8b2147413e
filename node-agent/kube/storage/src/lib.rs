//! The roles for local volumes and backups. [`backup`] imports [`volumes`], and never the reverse.

pub mod backup;
mod process_group;
pub mod volumes;

#[cfg(test)]
#[path = "../../rendered.rs"]
mod rendered;
