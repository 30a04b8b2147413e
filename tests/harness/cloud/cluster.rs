//! Runs the engine and a cloud provider's executable, with simulated nodes.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use castrum_planner::desired::{Desired, resolve};
use castrum_planner::plan::Progress;
use castrum_planner::planner::plan;
use castrum_planner::record::ClusterRecord;
use castrum_provider::{ProcessProvider, Provider};
use castrum_provider_sim::World;
use castrum_reconcile::cancel::{Cancel, Canceller};
use castrum_reconcile::{Engine, Outcome, ProjectPort, Sites};
use castrum_state::events::Events;

use super::{Cloud, HybridProvider, MachinePairs, start_provider};
use crate::cluster::{Cluster, site};
use crate::harness::{EventRecorder, MemoryProject};

/// The maximum number of runs while waiting for convergence.
const MAX_RUNS: usize = 12;

/// A cluster in an emulated account.
pub struct CloudCluster {
    /// The declared cluster.
    pub cluster: Cluster,
    /// The simulated nodes.
    pub world: Arc<World>,
    /// The lock file.
    pub project: Arc<MemoryProject>,
    /// The running provider process.
    pub cloud: Arc<ProcessProvider>,
    hybrid: Arc<HybridProvider>,
    provider: Cloud,
    program: PathBuf,
}

/// The state outside the account that survives a kill of the CLI and the provider: the lock file and the nodes.
pub struct ClusterCopy {
    record: ClusterRecord,
    world: Arc<World>,
    pairs: MachinePairs,
}

impl ClusterCopy {
    /// Identifies the copy, ignoring timestamps.
    pub fn fingerprint(&self) -> String {
        format!("{:?} {:?} {:?}", self.record, self.world.summary(), self.pairs.incarnations)
    }
}

impl CloudCluster {
    /// Declares a cluster that does not exist yet. `program` runs the provider against an emulator.
    pub async fn new(provider: Cloud, program: PathBuf, mut cluster: Cluster) -> Self {
        let declared = cluster.blueprint.sites.get_mut(&site()).expect("the only site");
        provider.name().clone_into(&mut declared.provider);
        let cloud =
            start_provider(provider, &program, &cluster.record.pins.cluster_id, &declared.settings).await;
        let cloud = Arc::new(cloud.expect("the provider starts"));
        let world = World::new(cluster.record.pins.cluster_id.clone());
        let hybrid = Arc::new(HybridProvider::new(Arc::clone(&cloud), &world));
        let sites = Sites(BTreeMap::from([(site(), Arc::clone(&hybrid) as Arc<dyn Provider>)]));
        let wanted = castrum_planner::record::ImageKey::all(&cluster.blueprint);
        castrum_project::pin::pin_images(&sites, &wanted, &mut cluster.record.pins)
            .await
            .expect("the account has images");
        let project = Arc::new(MemoryProject::new(cluster.record.clone()));
        Self { cluster, world, project, cloud, hybrid, provider, program }
    }

    /// Kills the provider process and starts a new one with the site's current settings.
    pub async fn restart(&mut self) {
        self.cloud.kill_process().await;
        let id = &self.cluster.record.pins.cluster_id;
        let settings = &self.cluster.blueprint.sites[&site()].settings;
        let cloud = start_provider(self.provider, &self.program, id, settings).await;
        self.cloud = Arc::new(cloud.expect("the provider starts"));
        self.hybrid = Arc::new(self.hybrid.with_cloud(Arc::clone(&self.cloud)));
    }

    /// Copies the lock file and the nodes.
    pub fn copy(&self) -> ClusterCopy {
        ClusterCopy {
            record: self.project.cluster_record(),
            world: self.world.copy(),
            pairs: self.hybrid.pairs(),
        }
    }

    /// Restores the lock file and the nodes, and starts a new provider process.
    pub async fn restore_copy(&mut self, copy: &ClusterCopy) {
        self.world = copy.world.copy();
        self.project = Arc::new(MemoryProject::new(copy.record.clone()));
        self.hybrid =
            Arc::new(HybridProvider::from_pairs(Arc::clone(&self.cloud), &self.world, copy.pairs.clone()));
        self.restart().await;
    }

    /// Resolves the desired state from the current blueprint and lock file.
    pub fn desired(&self) -> Desired {
        // Any other site has no resources.
        let mut capabilities = self.cluster.capabilities(|provider| provider.kinds.clear());
        capabilities.insert(site(), self.cloud.capabilities());
        let record = self.project.cluster_record();
        resolve(&self.cluster.blueprint, &self.cluster.stack, &record, &capabilities)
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
            evacuations: None,
            deletions: None,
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
