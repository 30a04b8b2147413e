//! The path that every change to a cluster takes.

pub(crate) mod applied;
pub(crate) mod execute;
pub(crate) mod frontend;
pub(crate) mod operation;
pub(crate) mod releases;
pub(crate) mod report;
pub(crate) mod safeguards;
pub(crate) mod saved_plan;
