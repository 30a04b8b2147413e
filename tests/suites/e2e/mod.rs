//! Tests rollouts, members, backups, keys and faults with the example stack.
//!
//! Two tests run at once, in name order. Give a long test an early name, so that it overlaps with the others.

pub(crate) mod access;
mod agent_update;
pub(crate) mod backup;
mod concurrent_apply;
mod crashes;
mod drain;
pub(crate) mod existing;
mod faults;
mod frozen;
pub(crate) mod full;
mod host_settings;
pub(crate) mod keys;
pub(crate) mod killed;
mod lifecycle;
mod members;
pub(crate) mod os_update;
mod preflight;
pub(crate) mod recover;
mod releases;
mod roles;
mod rollback;
pub(crate) mod secret_leaks;
pub(crate) mod team;
mod trust;
mod unauthorized_node;
mod user_data;
pub(crate) mod watch;
