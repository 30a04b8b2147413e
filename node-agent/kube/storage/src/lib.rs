//! The roles for local volumes and backups. [`backup`] imports [`volumes`], and never the reverse.

pub mod backup;
pub mod volumes;

#[cfg(test)]
#[path = "../../rendered.rs"]
mod rendered;
