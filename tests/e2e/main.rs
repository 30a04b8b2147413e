//! Whole clusters of real nodes on this machine, made, hurt, healed and removed by the program that people use.
//!
//! Needs root and the built programs: `CASTRUM_BIN`, or `target/dist/castrum`, with `castrum-agent` beside it. Two clusters are
//! there at once, however many the test runner would begin; what a killed run left is removed by the next. Tests begin in the order of
//! their names: a long one at the end would run alone.

mod access;
mod agent_update;
mod backup;
mod concurrent_apply;
mod decommission;
mod drain;
mod existing;
mod expired_certificates;
mod faults;
mod frozen;
mod full;
mod health;
mod keys;
mod killed;
mod lifecycle;
mod members;
mod preflight;
mod recover;
mod releases;
mod roles;
mod rollback;
mod secret_leaks;
mod team;
mod trust;
mod unauthorized_node;
mod user_data;
mod world;
