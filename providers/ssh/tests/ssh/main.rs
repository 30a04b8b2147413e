//! Tests of the `ssh` provider against real `sshd` processes.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod addresses;
mod claims;
mod conformance;
mod hardening;
#[expect(dead_code, reason = "these tests use only some of the transport's helpers")]
#[path = "../../../transport/tests/support/mod.rs"]
mod support;
