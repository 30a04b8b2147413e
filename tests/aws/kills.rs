//! Kills the provider and the engine at an API call in the middle of a command. One more run must bring the
//! account to the same state as an uninterrupted run.

use std::time::Duration;

use castrum_planner::plan::Progress;
use castrum_tests::cluster::{Cluster, small};
use castrum_tests::moto::{Breakpoint, Emulator, MotoCluster};

use crate::kill_points::all_points;
use crate::lifecycle::assert_same;

const CALL_PHASES: [&str; 3] = ["effect", "before", "answer"];
/// The number of evenly spaced kill points per command, by default and with `CASTRUM_ALL_POINTS`.
/// `partial_states.rs` tests the remaining kill points from snapshots.
const DEFAULT_KILL_POINTS: usize = 2;
const EXTENDED_KILL_POINTS: usize = 12;

/// The cluster operation under test.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum ClusterOperation {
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
    pub async fn set_up(self) -> MotoCluster {
        let (before, declared) = self.clusters();
        let mut harness =
            MotoCluster::new(Emulator::start(), before.clone().unwrap_or_else(|| declared.clone())).await;
        if before.is_some() {
            apply_converged(&harness).await;
        }
        harness.declare(declared);
        harness
    }

    /// Runs the operation and asserts that it converges.
    pub async fn run(self, harness: &MotoCluster) {
        let (outcome, _) =
            if self == Self::Destroy { harness.destroy().await } else { harness.apply().await };
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    }

    /// Runs the operation until the proxy pauses at `stop`, then kills the provider and the engine. Returns
    /// whether `stop` was reached.
    async fn run_and_kill(self, harness: &mut MotoCluster, stop: &Breakpoint) -> bool {
        harness.emulator.pause_at(stop).await;
        let reached = tokio::select! {
            () = self.run(harness) => false,
            action = stopped(harness) => action,
        };
        harness.cloud.kill_process().await;
        harness.emulator.resume().await;
        harness.restart().await;
        reached
    }

    async fn check_kill_points(self) {
        let mut harness = self.set_up().await;
        let before = harness.snapshot().await;
        harness.emulator.clear_calls().await;
        self.run(&harness).await;
        let (calls, done) =
            (harness.emulator.calls().await.len(), harness.emulator.normalized_account().await);
        let chosen = if all_points() { EXTENDED_KILL_POINTS } else { DEFAULT_KILL_POINTS };
        let mut missed = 0;
        for index in 0..chosen {
            let stop = Breakpoint {
                nth: 1 + (2 * index + 1) * calls / (2 * chosen),
                moment: CALL_PHASES[index % 3],
            };
            harness.restore(&before).await;
            missed += usize::from(!self.run_and_kill(&mut harness, &stop).await);
            self.run(&harness).await;
            assert_same(&harness.emulator.normalized_account().await, &done);
        }
        println!(
            "{chosen} of {} points covered, {missed} not reached: no duplicate or orphaned resources",
            calls * 3
        );
        assert!(missed < chosen, "{missed} of {chosen} points were not reached");
    }
}

/// Applies the desired cluster and asserts that it converges.
async fn apply_converged(harness: &MotoCluster) {
    let (outcome, _) = harness.apply().await;
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
}

/// Waits until the proxy pauses at the kill point.
async fn stopped(harness: &MotoCluster) -> bool {
    loop {
        if harness.emulator.paused_action(5).await.is_some() {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_killed_at_an_api_call_converges_on_rerun() {
    ClusterOperation::Apply.check_kill_points().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `make test-soak`"]
async fn scale_up_killed_at_an_api_call_converges_on_rerun() {
    ClusterOperation::Grow.check_kill_points().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `make test-soak`"]
async fn scale_down_killed_at_an_api_call_converges_on_rerun() {
    ClusterOperation::Shrink.check_kill_points().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn destroy_killed_at_an_api_call_converges_on_rerun() {
    ClusterOperation::Destroy.check_kill_points().await;
}
