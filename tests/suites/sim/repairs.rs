//! Faults that hit all masters at once. If the blueprint describes a working cluster and the machines answer, `apply`
//! gets there, or names the command that does.

use std::time::Duration;

use castrum_model::hooks::Hooks;
use castrum_model::names::Role;
use castrum_planner::plan::{FailureReason, Progress};
use castrum_provider_sim::{ComponentBehavior, Settings};
use castrum_reconcile::Outcome;
use castrum_tests::assertions::{assert_converged, published_nodes};
use castrum_tests::cluster::{Cluster, blob, with_masters};
use castrum_tests::fixture::name;
use castrum_tests::harness::{Harness, on_sim};
use castrum_tests::keyring::begin_rotation;
use castrum_tests::stack::stack_with_certificates;
use serde_json::json;
use tokio::time::sleep;

async fn apply(harness: &Harness) -> Outcome {
    harness.world.record();
    harness.apply().await.expect("manifests render").0
}

async fn assert_apply_converges(harness: &Harness) {
    let outcome = apply(harness).await;
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    assert_converged(harness);
}

/// A converged cluster whose masters have hooks, which fail while the store has no majority.
async fn running(mut cluster: Cluster) -> Harness {
    let hooks = Hooks { before: Some("true".to_owned()), after: None, timeout_seconds: 5 };
    cluster.blueprint.groups.get_mut("masters").expect("a group").hooks = Some(hooks);

    let harness = Harness::new(cluster, Settings::default());
    harness.project.track_keys(&harness.world);
    assert_apply_converges(&harness).await;
    sleep(Duration::from_mins(5)).await;
    harness
}

fn set(harness: &mut Harness, component: &str, setting: &str, value: u32) {
    harness.cluster = harness.cluster.clone().set(component, setting, json!(value));
}

/// Makes the store's quotas 10, which is the default, and 11 stop working.
fn break_store(harness: &mut Harness) {
    let breaks_with = ["quota: 10\n".to_owned(), "quota: 11\n".to_owned()].into();
    let store = ComponentBehavior { breaks_with, needs_majority: true, ..ComponentBehavior::default() };
    let components = [("store".parse().expect("a name"), store)].into();
    harness.set_settings(Settings { components, ..Settings::default() });
}

async fn in_outage(cluster: Cluster) -> Harness {
    let mut harness = running(cluster).await;
    break_store(&mut harness);
    sleep(Duration::from_mins(1)).await;
    harness
}

#[test]
fn store_that_is_down_everywhere_is_repaired_together_with_other_changes() {
    for masters in [1, 3, 5] {
        on_sim(async {
            let mut harness = in_outage(with_masters(masters)).await;
            set(&mut harness, "store", "quota", 20);
            set(&mut harness, "runtime", "level", 2);
            assert_apply_converges(&harness).await;
        });
    }
}

#[test]
fn wrong_repair_is_not_rolled_back_and_does_not_hold_the_right_one() {
    on_sim(async {
        let mut harness = in_outage(with_masters(3)).await;
        set(&mut harness, "store", "quota", 11);
        let failures = apply(&harness).await.plan.failures;
        let is_unhealthy = failures.iter().all(|it| matches!(it.reason, FailureReason::Unhealthy { .. }));
        assert!(failures.len() == 3 && is_unhealthy, "{failures:#?}");

        set(&mut harness, "store", "quota", 20);
        assert_apply_converges(&harness).await;
    });
}

#[test]
fn outage_during_a_key_rotation_is_repaired() {
    on_sim(async {
        let cluster = Cluster::new(stack_with_certificates()).group("masters", Role::Master, 3);
        let mut harness = in_outage(cluster.group("agents", Role::Agent, 2)).await;
        harness.project.change_keys(begin_rotation);
        assert_eq!(apply(&harness).await.progress, Some(Progress::Partial));

        set(&mut harness, "store", "quota", 20);
        assert_apply_converges(&harness).await;
    });
}

#[test]
fn change_that_was_rolled_back_is_a_repair_only_with_retry() {
    on_sim(async {
        let mut harness = running(with_masters(3)).await;
        break_store(&mut harness);
        // The failure is too recent to count as an outage, so the first master runs its hook.
        sleep(Duration::from_secs(10)).await;
        set(&mut harness, "store", "quota", 20);
        let outcome = apply(&harness).await;
        assert_eq!(published_nodes(&harness.world.events()), ["masters-1"]);

        let retried = harness.apply_with_retry(&outcome.observed).await.expect("manifests render");
        assert_eq!(retried.progress, Some(Progress::Converged), "{:#?}", retried.plan);
    });
}

#[test]
fn change_that_cannot_end_the_outage_keeps_its_safeguards() {
    on_sim(async {
        let harness = in_outage(with_masters(3)).await;
        harness.project.change(|record| {
            record.pins.components.get_mut("gauge").expect("a pin").bundle = Some(blob("newer"));
        });
        apply(&harness).await;
        assert_eq!(published_nodes(&harness.world.events()), ["masters-1"]);
    });
}

#[test]
fn masters_that_all_lost_power_come_back() {
    on_sim(async {
        let harness = running(with_masters(3)).await;
        for master in ["masters-1", "masters-2", "masters-3"] {
            harness.world.cut_power(&name(master));
        }
        assert_apply_converges(&harness).await;
    });
}

#[test]
fn agent_is_not_drained_through_the_component_that_its_change_repairs() {
    on_sim(async {
        let mut harness = running(with_masters(1)).await;
        let component = ComponentBehavior {
            breaks_with: ["level = 1\nnode = agents-1\n".to_owned()].into(),
            tasks: 1,
            undrainable_on: [name("agents-1")].into(),
            ..ComponentBehavior::default()
        };
        harness.set_settings(Settings { component, ..Settings::default() });
        harness.world.crash(&name("agents-1"), &"runtime".parse().expect("a name"));
        sleep(Duration::from_mins(1)).await;

        set(&mut harness, "runtime", "level", 2);
        assert_apply_converges(&harness).await;
    });
}
