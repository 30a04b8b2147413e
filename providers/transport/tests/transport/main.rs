//! Tests of the SSH client against real `sshd` processes.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod hardening;
mod login_shells;
mod networks;
mod openssh;
mod pool;
mod sessions;
#[path = "../support/mod.rs"]
mod support;
