//! Runs the engine and the provider's executable against an emulated AWS account.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use castrum_config::blueprint::Blueprint;
use castrum_engine::cancel::{Cancel, Canceller};
use castrum_engine::events::Events;
use castrum_engine::reconcile::{Engine, Outcome, ProjectPort, Sites};
use castrum_model::names::{ClusterId, Role};
use castrum_model::resource::{Disk, Size};
use castrum_planner::desired::{Desired, resolve};
use castrum_planner::lock::Lock;
use castrum_planner::plan::Progress;
use castrum_planner::planner::plan;
use castrum_provider::{CallTimeouts, Executable, Failure, Hello, ProcessProvider, Provider};
use castrum_provider_sim::World;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::emulator::{Emulator, REGION, target};
use super::simulated_nodes::{HybridProvider, MachinePairs};
use crate::cluster::{Cluster, site};
use crate::harness::{EventRecorder, MemoryProject};

/// The authorized SSH key of the machines.
const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ8n1Xc6xAwyKfXhL4T4zMyWbqTqnYCyRrVqYkC8sRJb operator";
/// The maximum number of runs while waiting for convergence.
const MAX_RUNS: usize = 12;

/// The site settings: two zones, and no stale observations.
pub fn settings() -> BTreeMap<String, Value> {
    let settings = json!({
        "region": REGION,
        "zones": ["eu-central-1a", "eu-central-1b"],
        "admin": ["203.0.113.0/24"],
        "stale": 0,
    });
    serde_json::from_value(settings).expect("an object")
}

/// The provider's executable: `CASTRUM_PROVIDER_AWS`, or where `make` and Cargo put it.
fn executable() -> PathBuf {
    if let Some(named) = std::env::var_os("CASTRUM_PROVIDER_AWS") {
        return PathBuf::from(named);
    }
    let candidates =
        ["dist", "release", "debug"].map(|path| target().join(path).join("castrum-provider-aws"));
    let found = candidates.into_iter().find(|path| path.is_file());
    found.expect("castrum-provider-aws was not found: run `make build-aws`, or set CASTRUM_PROVIDER_AWS")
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
    let environment = environment(emulator);
    let mut environment: BTreeMap<&str, &str> =
        environment.iter().map(|(name, value)| (*name, value.as_str())).collect();
    environment.extend(more.iter().copied());
    let mut text = "#!/bin/sh\n".to_owned();
    for (name, value) in environment {
        writeln!(text, "export {name}='{value}'").expect("writing to a `String` cannot fail");
    }
    // Redirect the provider's log to a file if the test wants to read it.
    text += "[ -z \"$CASTRUM_TEST_LOG\" ] || exec 2>> \"$CASTRUM_TEST_LOG\"\n";
    writeln!(text, "exec '{}' \"$@\"", executable().display()).expect("writing to a `String` cannot fail");
    let path = dir.join("castrum-provider-aws");
    write_executable(&path, &text);
    path
}

/// Writes an executable through a child process. A concurrently forked process would inherit our write
/// descriptor, and a file that is open for writing cannot be executed.
fn write_executable(path: &Path, text: &str) {
    let script = "cat > \"$0\" && chmod 755 \"$0\"";
    let mut shell =
        Command::new("sh").args(["-c", script]).arg(path).stdin(Stdio::piped()).spawn().expect("sh runs");
    let mut input = shell.stdin.take().expect("a pipe");
    input.write_all(text.as_bytes()).expect("`sh` reads the script");
    drop(input);
    assert!(shell.wait().expect("sh ends").success(), "failed to write `{}`", path.display());
}

/// Starts the `aws` provider executable `binary` for a cluster, and performs the handshake.
pub async fn provider(
    binary: &Path,
    cluster: &ClusterId,
    settings: &BTreeMap<String, Value>,
) -> Result<ProcessProvider, Failure> {
    let hello = Hello::new(cluster.clone(), site(), settings.clone());
    ProcessProvider::start(Executable::at("aws", binary), hello, CallTimeouts::default()).await
}

/// A cluster in an emulated AWS account.
pub struct MotoCluster {
    /// The emulator that hosts the account.
    pub emulator: Emulator,
    /// The declared cluster.
    pub cluster: Cluster,
    /// The simulated nodes.
    pub world: Arc<World>,
    /// The lock file.
    pub project: Arc<MemoryProject>,
    /// The running `aws` provider process.
    pub cloud: Arc<ProcessProvider>,
    hybrid: Arc<HybridProvider>,
    binary: PathBuf,
    _dir: TempDir,
}

/// The state that survives a kill of the CLI and the provider: the account, the lock file and the nodes.
pub struct ClusterSnapshot {
    account: u64,
    lock: Lock,
    world: Arc<World>,
    pairs: MachinePairs,
}

impl ClusterSnapshot {
    /// Identifies the snapshot, ignoring timestamps.
    pub fn fingerprint(&self) -> (u64, String) {
        (self.account, format!("{:?} {:?} {:?}", self.lock, self.world.summary(), self.pairs.instance_ids))
    }
}

impl MotoCluster {
    /// Declares a cluster that does not exist yet in the emulator's account.
    pub async fn new(emulator: Emulator, mut cluster: Cluster) -> Self {
        adapt_to_aws(&mut cluster.blueprint);
        let dir = tempfile::tempdir().expect("a directory");
        let binary = write_wrapper(&emulator, dir.path(), &[]);
        let site_settings = &cluster.blueprint.sites[&site()].settings;
        let cloud = provider(&binary, &cluster.lock.pins.cluster_id, site_settings)
            .await
            .expect("the provider starts");
        let cloud = Arc::new(cloud);
        let world = World::new(cluster.lock.pins.cluster_id.clone());
        let hybrid = Arc::new(HybridProvider::new(Arc::clone(&cloud), &world));
        let sites = Sites(BTreeMap::from([(site(), Arc::clone(&hybrid) as Arc<dyn Provider>)]));
        castrum_engine::pin::pin_images(&sites, &mut cluster.lock.pins)
            .await
            .expect("the account has images");
        let project = Arc::new(MemoryProject::new(cluster.lock.clone()));
        Self { emulator, cluster, world, project, cloud, hybrid, binary, _dir: dir }
    }

    /// Kills the provider process and starts a new one.
    pub async fn restart(&mut self) {
        self.cloud.kill_process().await;
        let settings = &self.cluster.blueprint.sites[&site()].settings;
        let cloud = provider(&self.binary, &self.cluster.lock.pins.cluster_id, settings).await;
        self.cloud = Arc::new(cloud.expect("the provider starts"));
        self.hybrid = Arc::new(self.hybrid.with_cloud(Arc::clone(&self.cloud)));
    }

    /// Captures the state that a kill of the CLI and the provider would leave now.
    pub async fn snapshot(&self) -> ClusterSnapshot {
        let (lock, world, pairs) = (self.project.lock(), self.world.copy(), self.hybrid.pairs());
        ClusterSnapshot { account: self.emulator.snapshot().await, lock, world, pairs }
    }

    /// Restores a snapshot and starts a new provider process.
    pub async fn restore(&mut self, snapshot: &ClusterSnapshot) {
        self.emulator.restore(snapshot.account).await;
        self.world = snapshot.world.copy();
        self.project = Arc::new(MemoryProject::new(snapshot.lock.clone()));
        self.restart().await;
        self.hybrid = Arc::new(HybridProvider::from_pairs(
            Arc::clone(&self.cloud),
            &self.world,
            snapshot.pairs.clone(),
        ));
    }

    /// Replaces the declared cluster and keeps the lock file.
    pub fn declare(&mut self, cluster: Cluster) {
        self.cluster = Cluster { lock: self.project.lock(), ..cluster };
        adapt_to_aws(&mut self.cluster.blueprint);
    }

    /// Resolves the desired state from the current blueprint and lock file.
    pub fn desired(&self) -> Desired {
        // Any other site has no resources.
        let mut capabilities = self.cluster.capabilities(|provider| provider.kinds.clear());
        capabilities.insert(site(), self.cloud.capabilities());
        let lock = self.project.lock();
        resolve(&self.cluster.blueprint, &self.cluster.stack, &lock, &capabilities)
            .expect("the blueprint resolves")
    }

    /// The steps of the current plan, each with its reason.
    pub async fn plan(&self) -> BTreeMap<String, String> {
        let (engine, _recorder, _canceller) = self.engine();
        let desired = self.desired();
        let observed = engine.observe(&desired).await;
        let plan = plan(&desired, &observed, self.world.now()).expect("manifests render");
        plan.steps.into_iter().map(|step| (step.id.to_string(), step.reason.to_string())).collect()
    }

    /// Creates a fresh engine, as a new process would.
    pub fn engine(&self) -> (Engine, EventRecorder, Canceller) {
        let recorder = EventRecorder::default();
        let (canceller, cancel) = Cancel::new();
        let clock = self.world.clock();
        let engine = Engine {
            sites: Sites(BTreeMap::from([(site(), Arc::clone(&self.hybrid) as Arc<dyn Provider>)])),
            fleet: self.world.fleet(),
            events: Events::new("test", Arc::clone(&clock), vec![Box::new(recorder.clone())]),
            clock,
            project: Arc::clone(&self.project) as Arc<dyn ProjectPort>,
            cancel,
        };
        (engine, recorder, canceller)
    }

    /// Runs `apply` on a fresh engine. Returns the outcome and the recorded events.
    pub async fn apply(&self) -> (Outcome, EventRecorder) {
        let (engine, recorder, _canceller) = self.engine();
        (engine.converge(self.desired()).await.expect("manifests render"), recorder)
    }

    /// Repeats `apply` until it converges, at most `MAX_RUNS` times. Returns the last outcome and run count.
    pub async fn apply_until_converged(&self) -> (Outcome, usize) {
        for run in 1..=MAX_RUNS {
            let (outcome, _) = self.apply().await;
            if outcome.progress == Some(Progress::Converged) || run == MAX_RUNS {
                return (outcome, run);
            }
        }
        unreachable!("the last run returns")
    }

    /// Runs `destroy` on a fresh engine. Returns the outcome and the recorded events.
    pub async fn destroy(&self) -> (Outcome, EventRecorder) {
        let (engine, recorder, _canceller) = self.engine();
        (engine.destroy().await, recorder)
    }

    /// Repeats `destroy` until it converges, up to `MAX_RUNS` times. Returns the last outcome and run count.
    pub async fn destroy_until_gone(&self) -> (Outcome, usize) {
        for run in 1..=MAX_RUNS {
            let (outcome, _) = self.destroy().await;
            if outcome.progress == Some(Progress::Converged) || run == MAX_RUNS {
                return (outcome, run);
            }
        }
        unreachable!("the last run returns")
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
