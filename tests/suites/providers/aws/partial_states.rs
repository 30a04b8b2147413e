//! Tests recovery from every state that killing a command can leave. The proxy pauses one run at each phase
//! of each API call, and the test snapshots the account, the lock file and the nodes. From each snapshot, one
//! more run must reach the same account state as the uninterrupted run.
//!
//! ```text
//! one run:   call 1 before ▪ effect ▪ answer ▪  call 2 before ▪ effect ▪ ...    (▪ = snapshot)
//! then:      snapshot ──▶ new provider, new engine ──▶ rerun ──▶ identical account dump
//! ```
//!
//! No process is killed, but snapshots exclude the memory of the engine and the provider. Identical snapshots
//! are tested once. `tests/suites/providers/clouds/orphans.rs` kills real processes.

use std::collections::BTreeMap;
use std::time::Instant;

use castrum_planner::plan::Progress;
use castrum_tests::cluster::{Cluster, small};
use castrum_tests::moto::{ClusterSnapshot, Emulator, MotoCluster, PausedCall};

use crate::support::{all_points, apply, assert_same};

/// The number of states to test unless `CASTRUM_ALL_POINTS` is set.
const DEFAULT_STATES: usize = 2;

/// The cluster operation under test.
#[derive(Clone, Copy, PartialEq, Debug)]
enum ClusterOperation {
    Apply,
    Grow,
    Shrink,
    Destroy,
}

/// Twelve nodes: three masters, one public agent and eight private agents.
fn twelve_nodes() -> Cluster {
    small(8)
}

impl ClusterOperation {
    /// The initial cluster, if any, and the desired cluster.
    fn clusters(self) -> (Option<Cluster>, Cluster) {
        match self {
            Self::Apply => (None, twelve_nodes()),
            Self::Grow => (Some(small(6)), twelve_nodes()),
            Self::Shrink => (Some(twelve_nodes()), small(6)),
            Self::Destroy => (Some(twelve_nodes()), twelve_nodes()),
        }
    }

    /// Starts an emulator and creates the operation's initial state.
    async fn set_up(self) -> MotoCluster {
        let (before, declared) = self.clusters();
        let mut harness =
            MotoCluster::new(Emulator::start(), before.clone().unwrap_or_else(|| declared.clone())).await;
        if before.is_some() {
            apply(&harness).await;
        }
        harness.declare(declared);
        harness
    }

    /// Runs the operation and asserts that it converges.
    async fn run(self, harness: &MotoCluster) {
        let (outcome, _) =
            if self == Self::Destroy { harness.destroy().await } else { harness.apply().await };
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    }
}

/// Runs the command, and takes a snapshot at each phase of each API call.
async fn record_snapshots(
    command: ClusterOperation,
    harness: &MotoCluster,
) -> Vec<(PausedCall, ClusterSnapshot)> {
    let mut snapshots = Vec::new();
    harness.emulator.single_step().await;
    let watch = async {
        loop {
            if let Some(pause) = harness.emulator.paused_call(5).await {
                snapshots.push((pause, harness.snapshot().await));
                harness.emulator.next().await;
            }
        }
    };
    tokio::select! {
        () = command.run(harness) => {}
        () = watch => {}
    }
    harness.emulator.resume().await;
    snapshots
}

/// Reruns the command from the states that a kill can leave, and checks that it converges.
async fn check_partial_states(command: ClusterOperation) {
    let began = Instant::now();
    let mut harness = command.set_up().await;
    harness.emulator.clear_calls().await;
    let snapshots = record_snapshots(command, &harness).await;
    let done = harness.emulator.normalized_account().await;
    let mut states: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for (at, (_, snapshot)) in snapshots.iter().enumerate() {
        states.entry(snapshot.fingerprint()).or_default().push(at);
    }
    let watching = began.elapsed();
    let every = if all_points() { 1 } else { states.len() / DEFAULT_STATES };
    let mut covered = 0;
    let mut run = 0;
    let mut unfinished = 0;
    for same in states.values().skip(every / 2).step_by(every) {
        let (pause, snapshot) = &snapshots[same[0]];
        harness.restore(snapshot).await;
        unfinished += usize::from(harness.emulator.normalized_account().await != done);
        println!("{command:?} again from call {} ({}), {}", pause.nth, pause.action, pause.moment);
        command.run(&harness).await;
        assert_same(&harness.emulator.normalized_account().await, &done);
        (covered, run) = (covered + same.len(), run + 1);
    }
    println!(
        "{command:?}: tested {covered} of {} kill points ({run} of {} distinct states), no duplicate or orphaned resources; \
         recording took {watching:?}, the whole test {:?}",
        snapshots.len(),
        states.len(),
        began.elapsed()
    );
    assert!(
        snapshots.len() > 100 && run >= DEFAULT_STATES,
        "only {} snapshots were taken and {run} states tested",
        snapshots.len()
    );
    assert!(unfinished * 2 >= run, "only {unfinished} of {run} states differed from the final state");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `make test-soak`"]
async fn apply_converges_from_every_partial_state() {
    check_partial_states(ClusterOperation::Apply).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `make test-soak`"]
async fn scale_up_converges_from_every_partial_state() {
    check_partial_states(ClusterOperation::Grow).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `make test-soak`"]
async fn scale_down_converges_from_every_partial_state() {
    check_partial_states(ClusterOperation::Shrink).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `make test-soak`"]
async fn destroy_converges_from_every_partial_state() {
    check_partial_states(ClusterOperation::Destroy).await;
}
