//! Tests Kubernetes under interruptions and neglect, several scenarios per cluster. `make test-resilience` runs them.

mod decommission;
mod hooks;
mod interruptions;
mod unattended;
mod watch;
