//! The API over real TLS on the loopback interface: masters and nodes of one cluster in one process.

#![expect(clippy::unwrap_used, reason = "a test that cannot be set up has failed")]

mod artifact_store;
mod authorization;
mod join;
mod limits;
mod preflight;
mod recovery;
mod relay;
mod renewal;
mod rotation;
mod self_update;
#[expect(dead_code, reason = "other tests of the API need the rest")]
mod world;
