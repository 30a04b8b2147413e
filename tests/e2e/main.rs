//! End-to-end tests that run the real `castrum` binary against clusters of real nodes on this machine.
//!
//! They need root and the built binaries: `CASTRUM_BIN` or `target/dist/castrum`, with `castrum-agent` in the
//! same directory. At most two clusters exist at once, whatever the number of test threads. Each run cleans
//! up after killed earlier runs. Tests start in name order: give a long test an early name, so that
//! it overlaps with the others.

mod access;
mod agent_update;
mod arm64;
mod backup;
mod clouds;
mod concurrent_apply;
mod conformance;
mod crashes;
mod distributions;
mod drain;
mod existing;
mod faults;
mod frozen;
mod full;
mod host_settings;
mod keys;
mod killed;
mod kubernetes;
mod lifecycle;
mod members;
mod os_update;
mod outbound;
mod preflight;
mod recover;
mod releases;
mod resilience;
mod roles;
mod rollback;
mod secret_leaks;
mod software;
mod sources;
mod ssh;
mod team;
mod trust;
mod unauthorized_node;
mod user_data;
mod vm;
mod volumes;
mod watch;
mod world;
