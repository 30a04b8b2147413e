//! Runs a cloud provider's executable against an emulator of its cloud.
//!
//! ```text
//!   CloudCluster: engine ──▶ castrum-provider-CLOUD ──▶ Proxy ──▶ CLOUD/emulator.py ◀──────── Account
//!                    └─────▶ simulated nodes            counts calls and injects faults       inspects and edits
//! ```

mod account;
mod call;
mod cluster;
mod program;
mod proxy;
mod simulated_nodes;

use std::fmt;
use std::path::{Path, PathBuf};

pub use account::{Account, Instance, Inventory};
pub use call::{Call, CallKind};
pub use cluster::{CloudCluster, ClusterCopy};
pub use program::{castrum, provider_executable, start_provider, write_wrapper};
pub use proxy::{Fault, Proxy};
pub use simulated_nodes::{HybridProvider, MachinePairs};

/// A cloud that has a provider and an emulator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cloud {
    Aws,
    Gcp,
    Azure,
    OpenStack,
}

impl Cloud {
    pub const ALL: [Self; 4] = [Self::Aws, Self::Gcp, Self::Azure, Self::OpenStack];

    /// The name of the provider, and of the emulator's directory in `tests/emulators`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Aws => "aws",
            Self::Gcp => "gcp",
            Self::Azure => "azure",
            Self::OpenStack => "openstack",
        }
    }

    /// The path of the provider's example blueprint.
    pub fn example(self) -> PathBuf {
        tests_dir().join(format!("../blueprints/examples/{self}.yaml"))
    }
}

impl fmt::Display for Cloud {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

fn tests_dir() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Switches an example blueprint to the example stack, so that `apply` does not download Kubernetes.
pub fn with_example_stack(example: &str) -> String {
    let default = "stack: { name: kubernetes }";
    assert!(example.contains(default), "the example lacks `{default}`\n{example}");
    example.replace(default, &format!("stack: {{ name: {} }}", crate::stack::EXAMPLE_DIR))
}
