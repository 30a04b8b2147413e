//! Tests Kubernetes on existing hosts and behind bastions. `make test-ssh` runs these tests.

mod bastion;
mod first_apply;
mod hardened_host;
mod moved_host;
mod unusual_hosts;
