//! Read-only queries that combine the desired and the observed state. All planning passes share them.

pub(crate) mod known_failures;
pub mod members;
pub(crate) mod nodes;
pub(crate) mod readiness;
