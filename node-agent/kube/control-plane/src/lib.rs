//! The roles that maintain etcd, the stack's objects and the Nodes.

pub mod apply;
pub mod container_runtime;
pub mod containers;
pub mod drain;
pub mod etcd;
pub mod maintenance;
pub mod nodes;
mod readiness;
pub mod registration;

#[cfg(test)]
#[path = "../../rendered.rs"]
mod rendered;
