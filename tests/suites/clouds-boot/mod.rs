//! Kubernetes on real nodes in each emulated cloud. The name of each test must start with that of its cloud.
//!
//! Every cloud boots its example. Add a test that does not depend on the provider for `gcp` only.

mod availability;
mod controllers;
mod example;
pub(crate) mod harness;
mod live;
mod one_server;
mod site_move;
mod unattended;
