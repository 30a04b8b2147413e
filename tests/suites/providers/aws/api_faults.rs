//! Tests against a faulty AWS API: lost responses, server errors, throttling and stale reads. Every resource
//! must exist exactly once after `apply`, and none after `destroy`.

use std::time::{Duration, Instant};

use castrum_planner::plan::Progress;
use castrum_tests::cluster::{Cluster, small};
use castrum_tests::moto::{Emulator, MotoCluster, settings};
use serde_json::{Value, json};

use crate::support::{
    all_points, apply, assert_destroy_restores_account, assert_same, minimal, mutating_calls,
};

/// Ends a test in which one call is retried forever.
const APPLY_TIMEOUT: Duration = Duration::from_mins(20);

/// The API faults to inject, and the cluster to create under them.
struct FaultScenario {
    name: String,
    faults: Value,
    limits: Value,
    /// How stale describe calls may be, in milliseconds.
    stale: u64,
    /// The cluster to create.
    cluster: Cluster,
}

/// Creates `cluster` without faults, and returns a dump of the account.
async fn fault_free_account(cluster: Cluster) -> String {
    let harness = MotoCluster::new(Emulator::start(), cluster).await;
    let (outcome, _) = harness.apply().await;
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    harness.emulator.normalized_account().await
}

/// Creates and destroys a cluster while the scenario's faults are active.
async fn run_scenario(scenario: FaultScenario) {
    let FaultScenario { name: scenario, faults, limits, stale, mut cluster } = scenario;
    let expected_account = fault_free_account(cluster.clone()).await;
    let emulator = Emulator::start();
    let before = emulator.account().await;
    let site = cluster.blueprint.sites.values_mut().next().unwrap();
    site.settings = settings();
    site.settings.insert("stale".to_owned(), json!(stale));
    let harness = MotoCluster::new(emulator, cluster).await;
    harness.emulator.settings(limits).await;
    harness.emulator.faults(faults).await;
    let began = Instant::now();
    let apply = tokio::time::timeout(APPLY_TIMEOUT, harness.apply_until_converged());
    let (outcome, runs) = apply.await.expect("the runs end");
    assert_eq!(outcome.progress, Some(Progress::Converged), "{scenario}: {:#?}", outcome.plan);
    let calls = harness.emulator.calls().await;
    let applied = began.elapsed();
    // Printed only if the next assertion fails, to show which calls were missing.
    calls.iter().filter(|call| !call.is_read_only()).for_each(|call| println!("{call:?}"));
    assert_same(&harness.emulator.normalized_account().await, &expected_account);
    let (outcome, removals) = harness.destroy_until_gone().await;
    assert_eq!(outcome.progress, Some(Progress::Converged), "{scenario}: {:#?}", outcome.plan);
    println!(
        "{scenario}: {runs} applies, {} calls, {applied:?}; {removals} destroys, {:?} in all; {:?}",
        calls.len(),
        began.elapsed(),
        mutating_calls(&calls),
    );
    assert_same(&harness.emulator.account().await, &before);
}

async fn run_with_lost_responses(percent: u32) {
    // Lose at most 5% of read responses. A retry repeats a whole provider operation with all its reads, so at
    // a higher rate no machine would ever be created.
    let read_percent = percent.min(5);
    let lost = json!([
        { "action": "*", "changes": true, "chance": percent, "when": "after", "close": true },
        { "action": "Describe*", "chance": read_percent, "when": "after", "close": true },
    ]);
    let name = format!("{percent} % of write responses and {read_percent} % of read responses are lost");
    let cluster = if percent < 50 { small(2) } else { minimal(1) };
    run_scenario(FaultScenario { name, faults: lost, limits: json!({ "seed": percent }), stale: 0, cluster })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `make test-soak`"]
async fn converges_with_1_percent_of_responses_lost() {
    run_with_lost_responses(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `make test-soak`"]
async fn converges_with_10_percent_of_write_responses_lost() {
    run_with_lost_responses(10).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `make test-soak`"]
async fn converges_with_half_of_write_responses_lost() {
    run_with_lost_responses(50).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `make test-soak`"]
async fn converges_with_90_percent_of_write_responses_lost() {
    run_with_lost_responses(90).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `make test-soak`"]
async fn converges_with_all_write_responses_lost() {
    run_with_lost_responses(100).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `make test-soak`"]
async fn unresponsive_api_ends_the_run_with_an_unobserved_site() {
    let harness = MotoCluster::new(Emulator::start(), minimal(1)).await;
    let empty = harness.emulator.account().await;
    apply(&harness).await;
    let expected_account = harness.emulator.account().await;
    harness.emulator.faults(json!([{ "action": "*", "chance": 100, "when": "after", "close": true }])).await;
    let ((applied, _), (destroyed, _)) = tokio::join!(harness.apply(), harness.destroy());
    for outcome in [applied, destroyed] {
        let unobserved = outcome.observed.unobserved;
        assert_eq!((outcome.progress, unobserved.len()), (Some(Progress::Partial), 1), "{unobserved:?}");
        assert!(unobserved[0].reason.contains("received no response"), "{unobserved:?}");
    }
    assert_same(&harness.emulator.account().await, &expected_account);
    harness.emulator.clear_faults().await;
    assert_destroy_restores_account(&harness, &empty).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `make test-soak`"]
async fn converges_when_half_of_writes_return_internal_errors() {
    let faults = json!([
        { "action": "*", "changes": true, "chance": 50, "code": "InternalError", "status": 500 },
        { "action": "Describe*", "chance": 5, "code": "InternalError", "status": 500 },
    ]);
    let name = "50 % of writes and 5 % of reads fail".to_owned();
    run_scenario(FaultScenario { name, faults, limits: json!({ "seed": 3 }), stale: 0, cluster: minimal(1) })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by `make test-soak`"]
async fn converges_under_ec2_rate_limits() {
    let name = "limits of EC2".to_owned();
    let limits = json!({ "buckets": true });
    run_scenario(FaultScenario { name, faults: json!([]), limits, stale: 0, cluster: small(2) }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn converges_with_stale_reads_and_slow_state_changes() {
    for seed in if all_points() { 4..12 } else { 4..5 } {
        let slow = json!({ "stale_ms": 1500, "pending_ms": 300, "terminating_ms": 700, "seed": seed });
        let name = format!("reads are up to 1.5 s stale, seed {seed}");
        run_scenario(FaultScenario { name, faults: json!([]), limits: slow, stale: 1500, cluster: small(2) })
            .await;
    }
}
