//! An agent node drains itself before it restarts a component that hosts workload, and accepts workload again
//! once it is healthy.

use castrum_model::availability::{Availability, PinnedAvailability};
use castrum_model::names::Timestamp;
use castrum_planner::plan::{FailureArea, Progress};
use castrum_planner::record::StateChange;
use castrum_provider_sim::{ComponentBehavior, Range, Settings, SimEventKind};
use castrum_tests::cluster::{Cluster, small};
use castrum_tests::fixture::name;
use castrum_tests::harness::{Harness, on_sim};
use serde_json::json;

/// Settings in which each node has three tasks, each taking `millis` milliseconds to end during a drain.
fn tasks(millis: u64) -> Settings {
    let component =
        ComponentBehavior { tasks: 3, end: Range::exactly(millis), ..ComponentBehavior::default() };
    Settings { component, ..Settings::default() }
}

fn changed(cluster: Cluster) -> Cluster {
    cluster.set("runtime", "level", json!(2))
}

/// The availability changes and restarts of a node, with their times.
fn timeline(harness: &Harness, node: &str) -> Vec<(String, Timestamp)> {
    let node_events = harness.world.events().into_iter().filter(|event| event.node == name(node));
    let mut last = None;
    let entries = node_events.filter_map(|event| match event.kind {
        SimEventKind::AvailabilitySet(_, availability)
            if last.replace(availability) == Some(availability) =>
        {
            None
        }
        SimEventKind::AvailabilitySet(_, availability) => Some((availability.to_string(), event.at)),
        SimEventKind::Restarting(component, ..) => Some((format!("restart {component}"), event.at)),
        _ => None,
    });
    entries.collect()
}

fn history(harness: &Harness, node: &str) -> Vec<String> {
    timeline(harness, node).into_iter().map(|(entry, _)| entry).collect()
}

/// A converged cluster with a pending runtime change. Events are recorded from now on.
async fn with_pending_change(cluster: Cluster, settings: Settings) -> Harness {
    let mut harness = Harness::new(cluster.clone(), settings);
    let (outcome, _) = harness.apply().await.expect("manifests render");
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    harness.world.record();
    harness.cluster = changed(cluster);
    harness
}

const AGENTS: [&str; 3] = ["agents-1", "agents-2", "edges-1"];

#[test]
fn node_is_drained_before_a_runtime_restart_and_active_afterwards() {
    on_sim(async {
        let harness = with_pending_change(small(2), tasks(4_000)).await;
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        for node in AGENTS {
            assert_eq!(history(&harness, node), ["drained", "restart runtime", "active"], "{node}");
            let entries = timeline(&harness, node);
            assert!(entries[1].1.since(entries[0].1) >= 12_000, "{node}: the restart waited for the tasks");
        }
        assert_eq!(history(&harness, "masters-1"), ["restart runtime"], "masters have no workload");
        let all_active = outcome.observed.nodes.values().all(|observed_node| {
            observed_node.heartbeat.as_ref().is_some_and(|heartbeat| heartbeat.status.availability.is_none())
        });
        assert!(all_active);
        let (_, recorder) = harness.apply().await.expect("manifests render");
        assert!(recorder.started().is_empty());
    });
}

#[test]
fn drain_is_skipped_for_components_without_workload_or_with_a_zero_timeout() {
    on_sim(async {
        let mut harness = with_pending_change(small(2), tasks(4_000)).await;
        harness.cluster = small(2).set("edge", "page", json!("open"));
        harness.apply().await.expect("manifests render");
        assert_eq!(history(&harness, "edges-1"), ["restart edge"]);
        harness.cluster =
            changed(small(2)).set("edge", "page", json!("open")).limits(|limits| limits.drain_seconds = 0);
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_eq!(history(&harness, "agents-1"), ["restart runtime"]);
    });
}

#[test]
fn rollback_after_a_blocked_drain_names_the_blocker() {
    on_sim(async {
        let mut settings = tasks(1_000);
        settings.component.undrainable_on.insert(name("agents-1"));
        let harness =
            with_pending_change(small(2).limits(|limits| limits.drain_seconds = 40), settings).await;
        let (outcome, _) = harness.apply().await.expect("manifests render");
        let reasons: Vec<_> =
            outcome.plan.failures.iter().map(|failure| failure.reason.to_string()).collect();
        let expected = "not drained within 36 s: simulated: a disruption budget blocks the drain";
        assert!(reasons.iter().any(|reason| reason.contains(expected)), "{reasons:?}");
    });
}

#[test]
fn drain_timeout_stops_the_rollout_and_leaves_the_node_unchanged() {
    on_sim(async {
        let cluster = small(2).limits(|limits| limits.drain_seconds = 40);
        let harness = with_pending_change(cluster, tasks(1_000_000)).await;
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        let health: Vec<_> =
            outcome.plan.failures.iter().filter(|failure| failure.area == FailureArea::Health).collect();
        assert!(!health.is_empty(), "{:#?}", outcome.plan.failures);
        for failure in &health {
            assert!(
                failure
                    .reason
                    .to_string()
                    .contains("the node was not drained within 36 s: 3 workloads are left"),
                "{}",
                failure.reason
            );
        }
        let clock = harness.world.clock();
        clock.sleep_until(clock.now().plus(5_000)).await;
        assert_eq!(history(&harness, "agents-1"), ["drained", "active"], "nothing was restarted");
        assert_eq!(
            history(&harness, "agents-2"),
            Vec::<String>::new(),
            "no other node of the group was changed"
        );
        let (_, recorder) = harness.apply().await.expect("manifests render");
        assert!(recorder.started().is_empty(), "the change is not retried automatically");
    });
}

#[test]
fn operator_cordon_survives_a_rollout() {
    on_sim(async {
        let harness = with_pending_change(small(2), tasks(1_000)).await;
        for (node, availability) in
            [("agents-1", Availability::Cordoned), ("agents-2", Availability::Drained)]
        {
            let since = harness.world.now();
            let reason = None;
            let pinned = PinnedAvailability {
                desired: availability,
                since,
                reason,
                timeout_seconds: None,
                force: false,
            };
            harness.project.apply(StateChange::Cordon { node: name(node), cordon: pinned });
        }
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        let last = |node| history(&harness, node).into_iter().rfind(|entry| !entry.starts_with("restart"));
        assert_eq!(last("agents-1").as_deref(), Some("cordoned"), "{:?}", history(&harness, "agents-1"));
        assert_eq!(last("agents-2").as_deref(), Some("drained"), "{:?}", history(&harness, "agents-2"));
        assert_eq!(last("edges-1").as_deref(), Some("active"));
    });
}

#[test]
fn interrupted_rollout_leaves_no_node_drained_and_never_restarts_under_workload() {
    for after in (0..90_000).step_by(3_000) {
        on_sim(async {
            let harness = with_pending_change(small(1), tasks(2_000)).await;
            harness.apply_stopped_after(after).await;
            // While no CLI runs, nodes that received the change complete it on their own.
            let clock = harness.world.clock();
            clock.sleep_until(clock.now().plus(60_000)).await;
            for node in ["agents-1", "edges-1"] {
                let entries = history(&harness, node);
                assert!(
                    entries.is_empty() || entries == ["drained", "restart runtime", "active"],
                    "{after}: {entries:?}"
                );
            }
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{after}: {:#?}", outcome.plan);
            for node in ["agents-1", "edges-1"] {
                assert_eq!(history(&harness, node), ["drained", "restart runtime", "active"], "{after}");
            }
        });
    }
}
