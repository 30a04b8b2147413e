//! Runs the engine and the provider's executable against an emulated AWS account.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};

use castrum_config::blueprint::Blueprint;
use castrum_model::names::{ClusterId, Role};
use castrum_model::resource::{Disk, Size};
use castrum_provider::{Failure, ProcessProvider};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::emulator::{Emulator, REGION};
use crate::cloud::{self, Cloud, CloudCluster, ClusterCopy};
use crate::cluster::{Cluster, site};

/// The authorized SSH key of the machines.
const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ8n1Xc6xAwyKfXhL4T4zMyWbqTqnYCyRrVqYkC8sRJb operator";

/// The site settings: two zones, and no stale observations.
pub fn settings() -> BTreeMap<String, Value> {
    let settings = json!({
        "region": REGION,
        "zones": ["eu-central-1a", "eu-central-1b"],
        "admin": ["100.64.113.0/24"],
        "stale": 0,
    });
    serde_json::from_value(settings).expect("an object")
}

/// Environment variables that point the provider at the emulator and away from any real account.
pub fn environment(emulator: &Emulator) -> BTreeMap<&'static str, String> {
    let all = [
        ("AWS_ACCESS_KEY_ID", "AKIAIOSFODNN7EXAMPLE"),
        ("AWS_SECRET_ACCESS_KEY", "not-a-secret"),
        ("AWS_REGION", REGION),
        ("AWS_ENDPOINT_URL", &emulator.url()),
        ("AWS_CONFIG_FILE", "/dev/null"),
        ("AWS_SHARED_CREDENTIALS_FILE", "/dev/null"),
        ("AWS_EC2_METADATA_DISABLED", "true"),
    ];
    all.map(|(name, value)| (name, value.to_owned())).into()
}

/// Writes a wrapper script into `dir` that runs the provider against the emulator, with the extra environment
/// variables in `more`.
pub fn write_wrapper(emulator: &Emulator, dir: &Path, more: &[(&str, &str)]) -> PathBuf {
    let more = more.iter().map(|(name, value)| (*name, (*value).to_owned()));
    let all = environment(emulator).into_iter().chain(more);
    cloud::write_wrapper(Cloud::Aws, dir, &all.map(|(name, value)| (name.to_owned(), value)).collect())
}

/// Starts the `aws` provider executable `binary` for a cluster, and performs the handshake.
pub async fn provider(
    binary: &Path,
    cluster: &ClusterId,
    settings: &BTreeMap<String, Value>,
) -> Result<ProcessProvider, Failure> {
    cloud::start_provider(Cloud::Aws, binary, cluster, settings).await
}

/// A [`CloudCluster`] with the emulated AWS account that hosts it.
pub struct MotoCluster {
    pub emulator: Emulator,
    inner: CloudCluster,
    _dir: TempDir,
}

/// The state that survives a kill of the CLI and the provider: the account, the lock file and the nodes.
pub struct ClusterSnapshot {
    account: u64,
    cluster: ClusterCopy,
}

impl ClusterSnapshot {
    /// Identifies the snapshot, ignoring timestamps.
    pub fn fingerprint(&self) -> (u64, String) {
        (self.account, self.cluster.fingerprint())
    }
}

impl MotoCluster {
    /// Declares a cluster that does not exist yet in the emulator's account.
    pub async fn new(emulator: Emulator, mut cluster: Cluster) -> Self {
        adapt_to_aws(&mut cluster.blueprint);
        let dir = tempfile::tempdir().expect("a directory");
        let inner = CloudCluster::new(Cloud::Aws, write_wrapper(&emulator, dir.path(), &[]), cluster).await;
        Self { emulator, inner, _dir: dir }
    }

    /// Captures the state that a kill of the CLI and the provider would leave now.
    pub async fn snapshot(&self) -> ClusterSnapshot {
        ClusterSnapshot { cluster: self.inner.copy(), account: self.emulator.snapshot().await }
    }

    /// Restores a snapshot and starts a new provider process.
    pub async fn restore(&mut self, snapshot: &ClusterSnapshot) {
        self.emulator.restore(snapshot.account).await;
        self.inner.restore_copy(&snapshot.cluster).await;
    }

    /// Replaces the declared cluster and keeps the lock file.
    pub fn declare(&mut self, cluster: Cluster) {
        self.inner.cluster = Cluster { record: self.project.cluster_record(), ..cluster };
        adapt_to_aws(&mut self.inner.cluster.blueprint);
    }
}

impl Deref for MotoCluster {
    type Target = CloudCluster;

    fn deref(&self) -> &CloudCluster {
        &self.inner
    }
}

impl DerefMut for MotoCluster {
    fn deref_mut(&mut self) -> &mut CloudCluster {
        &mut self.inner
    }
}

/// Adapts a blueprint to the `aws` provider: small machines, and a data disk for each private agent node.
fn adapt_to_aws(blueprint: &mut Blueprint) {
    let site = blueprint.sites.get_mut(&site()).expect("the only site");
    "aws".clone_into(&mut site.provider);
    if site.settings.is_empty() {
        site.settings = settings();
    }
    blueprint.access.authorized_keys = vec![KEY.to_owned()];
    for group in blueprint.groups.values_mut() {
        group.size = Size { cpus: 2, memory_mib: 1024, disk_gib: 8 };
        if group.role == Role::Agent {
            group.disks = vec![Disk { size_gib: 10, mount: "/data".to_owned() }];
        }
    }
}
