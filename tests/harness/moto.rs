//! Tests the `aws` provider against the moto emulator behind a fault-injecting proxy (`tests/emulators/aws/proxy.py`).
//! Machines exist in the emulated account, and the nodes on them are simulated.

mod cluster;
mod emulator;

pub use cluster::{ClusterSnapshot, MotoCluster, environment, provider, settings, write_wrapper};
pub use emulator::{ApiCall, Emulator, PausedCall, python};
