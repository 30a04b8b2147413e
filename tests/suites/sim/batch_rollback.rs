//! Nodes that received a change in the same batch roll back together, within the usual rollout limits.

use std::collections::BTreeSet;
use std::time::Duration;

use castrum_model::availability::{Availability, AvailabilityStatus, PinnedAvailability};
use castrum_model::names::{ComponentName, Digest, Role};
use castrum_model::package::LockedPackage;
use castrum_model::status::Phase;
use castrum_planner::forecast::forecast;
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Action, Progress};
use castrum_planner::record::{LockedComponent, StateChange, component_configs};
use castrum_planner::safety::check_disruption;
use castrum_provider_sim::{ComponentBehavior, Range, Settings, SimEventKind};
use castrum_reconcile::Outcome;
use castrum_tests::assertions::assert_converged;
use castrum_tests::cluster::{Cluster, blob};
use castrum_tests::fixture::{PlanFixture, name};
use castrum_tests::harness::{Harness, on_sim};
use castrum_tests::interceptor::{Interceptor, KillPoint};
use serde_json::json;

fn runtime() -> ComponentName {
    "runtime".parse().expect("a valid name")
}

/// One master and eight public agents, with the runtime setting `level`. A change reaches the canary edges-1,
/// then the batches edges-2 to 4, edges-5 to 7, and edges-8, which starts while edges-7 is still draining.
fn cluster(level: u32) -> Cluster {
    let base = Cluster::new(castrum_tests::stack::stack()).group("masters", Role::Master, 1);
    let base = base.group("edges", Role::PublicAgent, 8).set("runtime", "level", json!(level));
    base.limits(|limits| (limits.max_unavailable, limits.min_available) = (3, Some(4)))
}

/// Settings in which nodes have workload and the runtime behaves like `runtime_behaviour`.
fn sim_settings(runtime_behaviour: ComponentBehavior) -> Settings {
    let component =
        ComponentBehavior { tasks: 2, end: Range::between(1_000, 9_000), ..ComponentBehavior::default() };
    Settings { component, components: [(runtime(), runtime_behaviour)].into(), ..Settings::default() }
}

/// A converged cluster with a pending change that breaks `node`, and its observed state.
async fn before_a_change_that_fails_on(node: &str) -> (Harness, Observed) {
    let breaks_with = [format!("level = 2\nnode = {node}\n")].into();
    let mut harness = Harness::new(
        cluster(1),
        sim_settings(ComponentBehavior { breaks_with, ..ComponentBehavior::default() }),
    );
    let observed = apply_expecting(&harness, Progress::Converged).await.observed;
    harness.cluster = cluster(2);
    harness.world.record();
    (harness, observed)
}

async fn apply_expecting(harness: &Harness, expected: Progress) -> Outcome {
    let (outcome, _) = harness.apply().await.expect("manifests render");
    assert_eq!(outcome.progress, Some(expected), "{:#?}", outcome.plan);
    outcome
}

/// The numbers (N in `edges-N`) of the public agents whose runtime changed.
fn changed(before: &Observed, after: &Observed) -> Vec<u32> {
    let runs = |observed: &Observed, number: u32| {
        let heartbeat =
            observed.nodes[&name(&format!("edges-{number}"))].heartbeat.as_ref().expect("a heartbeat");
        heartbeat.status.components[&runtime()].applied.clone()
    };
    (1..=8).filter(|number| runs(before, *number) != runs(after, *number)).collect()
}

/// For each restart of a node's runtime, whether the node was drained then.
fn restarts(harness: &Harness, node: &str) -> Vec<bool> {
    let mut drained = false;
    let mut restarts = Vec::new();
    for event in harness.world.events().iter().filter(|event| event.node == name(node)) {
        match &event.kind {
            SimEventKind::AvailabilitySet(_, availability) => {
                drained = *availability == Availability::Drained;
            }
            SimEventKind::Restarting(component, ..) if *component == runtime() => restarts.push(drained),
            _ => {}
        }
    }
    assert!(!drained, "{node} is left drained");
    restarts
}

#[test]
fn failed_batch_rolls_back_and_earlier_batches_keep_the_change() {
    for (failing_node, batch_peers, still_changed) in
        [("edges-3", vec![2, 4], vec![1]), ("edges-7", vec![5, 6, 8], vec![1, 2, 3, 4])]
    {
        on_sim(async {
            let (mut harness, before) = before_a_change_that_fails_on(failing_node).await;
            let outcome = apply_expecting(&harness, Progress::Partial).await;
            assert_eq!(changed(&before, &outcome.observed), still_changed);
            for peer in batch_peers {
                assert_eq!(
                    restarts(&harness, &format!("edges-{peer}")),
                    [true, true],
                    "drained for both the change and the rollback"
                );
            }
            let failures: Vec<String> =
                outcome.plan.failures.iter().map(|failure| failure.subject.to_string()).collect();
            assert_eq!(
                failures,
                [format!("change of {failing_node}")],
                "only the node that caused the rollback should be reported"
            );
            let (_, recorder) = harness.apply().await.expect("manifests render");
            assert_eq!(recorder.started(), [""; 0], "the change is not retried automatically");
            harness.set_settings(sim_settings(ComponentBehavior::default()));
            let retried = harness.apply_with_retry(&outcome.observed).await.expect("manifests render");
            assert_eq!(retried.progress, Some(Progress::Converged), "{:#?}", retried.plan);
            assert_eq!(changed(&before, &retried.observed).len(), 8);
            assert_converged(&harness);
        });
    }
}

#[test]
fn reverting_the_blueprint_does_not_restart_rolled_back_nodes() {
    on_sim(async {
        let (mut harness, before) = before_a_change_that_fails_on("edges-3").await;
        apply_expecting(&harness, Progress::Partial).await;
        harness.cluster = cluster(1);
        assert_eq!(changed(&before, &apply_expecting(&harness, Progress::Converged).await.observed), [0; 0]);
        for node in ["edges-1", "edges-2", "edges-4"] {
            assert_eq!(restarts(&harness, node), [true, true], "{node}");
        }
        assert_converged(&harness);
    });
}

/// Cancels a run once the batch of edges-3 has the change, then waits until that node has rolled back.
async fn cancel_before_rollback(harness: &Harness) {
    let (engine, recorder, canceller) = harness.engine();
    let stops = async {
        while !recorder.started().iter().any(|id| id.starts_with("publish edges-3")) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        canceller.cancel();
    };
    let (outcome, ()) = tokio::join!(engine.converge(harness.desired()), stops);
    assert_eq!(outcome.expect("manifests render").progress, None);
    tokio::time::sleep(Duration::from_hours(1)).await;
}

#[test]
fn later_run_previews_and_performs_the_batch_rollback() {
    on_sim(async {
        let (harness, before) = before_a_change_that_fails_on("edges-3").await;
        cancel_before_rollback(&harness).await;
        let desired = harness.desired();
        let now = harness.world.now();
        let observed = harness.engine().0.observe(&desired).await;
        assert_eq!(changed(&before, &observed), [1, 2, 4]);
        let preview = forecast(&desired, &observed, now).expect("manifests render");
        let steps = preview.rounds.iter().flat_map(|round| &round.steps);
        let reasons: Vec<_> = steps.map(|step| (step.action.node(), step.reason.to_string())).collect();
        let why = "it rolls back because edges-3 in the same batch rolled back";
        assert_eq!(reasons, ["edges-2", "edges-4"].map(|node| (Some(name(node)), why.to_owned())));
        let report = check_disruption(&desired, &observed, &preview, &[], now);
        assert!(report.is_safe(), "{:#?}", report.violations);
        assert_eq!(changed(&before, &apply_expecting(&harness, Progress::Partial).await.observed), [1]);
    });
}

#[test]
fn batch_rollback_respects_min_available() {
    // With five nodes serving, one may be down at a time. With four, none may.
    for (hanging, at_once, still_changed) in [(6..=8, Some(1), vec![1]), (5..=8, None, vec![1, 2, 4])] {
        on_sim(async {
            let (harness, before) = before_a_change_that_fails_on("edges-3").await;
            cancel_before_rollback(&harness).await;
            hanging.for_each(|number| harness.world.hang(&name(&format!("edges-{number}"))));
            tokio::time::sleep(Duration::from_mins(5)).await;
            let observed = harness.engine().0.observe(&harness.desired()).await;
            let preview =
                forecast(&harness.desired(), &observed, harness.world.now()).expect("manifests render");
            let rollbacks = preview.rounds.iter().map(|round| round.steps.len()).filter(|steps| *steps > 0);
            assert_eq!(rollbacks.max(), at_once);
            assert_eq!(
                changed(&before, &apply_expecting(&harness, Progress::Partial).await.observed),
                still_changed
            );
        });
    }
}

#[test]
fn batch_keeps_the_change_if_the_failed_node_stays_unhealthy_after_its_rollback() {
    on_sim(async {
        let (mut harness, before) = before_a_change_that_fails_on("edges-3").await;
        harness.set_settings(sim_settings(ComponentBehavior {
            broken_on: [name("edges-3")].into(),
            ..ComponentBehavior::default()
        }));
        assert_eq!(changed(&before, &apply_expecting(&harness, Progress::Partial).await.observed), [1, 2, 4]);
    });
}

#[test]
fn batch_rollback_is_given_up_on_nodes_that_cannot_drain() {
    on_sim(async {
        let (mut harness, before) = before_a_change_that_fails_on("edges-3").await;
        cancel_before_rollback(&harness).await;
        let mut slow = sim_settings(ComponentBehavior::default());
        slow.component.end = Range::exactly(3_600_000);
        harness.set_settings(slow);
        assert_eq!(changed(&before, &apply_expecting(&harness, Progress::Partial).await.observed), [1, 2, 4]);
        assert_eq!(restarts(&harness, "edges-2"), [true]);
        assert_eq!(harness.apply().await.expect("manifests render").1.started(), [""; 0]);
    });
}

#[test]
fn killed_batch_rollback_is_finished_by_the_next_run() {
    // Kill at each operation from the first observation until the run only waits.
    for nth in 0..8 {
        on_sim(async {
            let (harness, before) = before_a_change_that_fails_on("edges-3").await;
            cancel_before_rollback(&harness).await;
            let interceptor = Interceptor::new(&harness, Some((nth, KillPoint::AfterEffect)));
            assert!(
                interceptor
                    .run_until_killed(interceptor.engine(&harness).0.converge(harness.desired()))
                    .await
                    .is_none(),
                "{nth}"
            );
            assert_eq!(
                changed(&before, &apply_expecting(&harness, Progress::Partial).await.observed),
                [1],
                "{nth}"
            );
            assert_eq!(restarts(&harness, "edges-2"), [true, true], "{nth}");
        });
    }
}

#[test]
fn node_that_succeeds_on_retry_still_rolls_back_with_its_failed_batch() {
    on_sim(async {
        let (mut harness, before) = before_a_change_that_fails_on("edges-3").await;
        let fails_on = |nodes: &[&str]| {
            let breaks_with = nodes.iter().map(|node| format!("level = 2\nnode = {node}\n")).collect();
            sim_settings(ComponentBehavior { breaks_with, ..ComponentBehavior::default() })
        };
        harness.set_settings(fails_on(&["edges-2", "edges-3"]));
        let failed = apply_expecting(&harness, Progress::Partial).await.observed;
        harness.set_settings(fails_on(&["edges-3"]));
        let again = harness.apply_with_retry(&failed).await.expect("manifests render");
        assert_eq!((again.progress, changed(&before, &again.observed)), (Some(Progress::Partial), vec![1]));
    });
}

#[test]
fn node_cordoned_after_the_change_rolls_back_with_its_batch() {
    on_sim(async {
        let (harness, before) = before_a_change_that_fails_on("edges-3").await;
        cancel_before_rollback(&harness).await;
        let availability = Availability::Cordoned;
        let since = harness.world.now();
        let pinned = PinnedAvailability {
            desired: availability,
            since,
            reason: None,
            timeout_seconds: None,
            force: false,
        };
        harness.project.apply(StateChange::Cordon { node: name("edges-2"), cordon: pinned });
        assert_eq!(changed(&before, &apply_expecting(&harness, Progress::Partial).await.observed), [1]);
    });
}

/// A cluster with this runtime version. The runtime cannot be downgraded across minor versions.
fn with_runtime(version: &str) -> Cluster {
    let mut cluster = cluster(1);
    let rule = json!({"package": "runtime", "forward": "minor", "back": "patch", "reason": "A test rule."});
    let declared = cluster.stack.components.get_mut(&runtime()).expect("the stack has the component");
    declared.changes.versions = Some(serde_json::from_value(rule).expect("a rule"));
    let name = "runtime".to_owned();
    let architecture = "amd64".to_owned();
    let bundle = Some(blob(version));
    let sha256 = Digest::of(version.as_bytes());
    let packages =
        vec![LockedPackage { name, version: version.to_owned(), architecture, sha256, size: 1, path: None }];
    cluster
        .record
        .pins
        .components
        .insert(runtime(), LockedComponent { packages, bundle, ..LockedComponent::default() });
    cluster
}

#[test]
fn irreversible_upgrade_has_no_batch_rollback() {
    for (next, batches) in [("1.6.21", 4), ("1.7.0", 0)] {
        on_sim(async {
            let before = with_runtime("1.6.20");
            let after = with_runtime(next);
            let previous = component_configs(
                &before.stack,
                &before.blueprint.stack,
                &before.blueprint.groups,
                &before.record.pins,
            );
            let harness = Harness::new(before, Settings::default());
            let observed = apply_expecting(&harness, Progress::Converged).await.observed;
            harness.project.change(|record| {
                record.pins.components.clone_from(&after.record.pins.components);
                record.state.apply(StateChange::BeginRollout {
                    components: previous,
                    undeployed: std::collections::BTreeSet::new(),
                });
            });
            let preview =
                forecast(&harness.desired(), &observed, harness.world.now()).expect("manifests render");
            let named =
                preview.rounds.iter().flat_map(|round| &round.steps).filter_map(|step| match &step.action {
                    Action::Publish { manifest, .. } => {
                        manifest.bake.as_ref()?.batch.clone().map(|batch| batch.name)
                    }
                    _ => None,
                });
            assert_eq!(named.collect::<BTreeSet<_>>().len(), batches, "{next}");
        });
    }
}

#[test]
fn rollout_continues_past_a_draining_node_but_not_past_a_starting_component() {
    for (phase, continues) in [(Phase::Waiting, true), (Phase::Starting, false)] {
        let before = PlanFixture::converged(&cluster(1));
        let mut fixture = PlanFixture::converged(&cluster(2));
        fixture.observed.nodes.insert(name("edges-8"), before.observed.nodes[&name("edges-8")].clone());
        let reported =
            AvailabilityStatus { desired: Availability::Drained, reached: false, workload: None, note: None };
        fixture.edit_status("edges-7", |status| status.availability = Some(reported));
        fixture.set_phase("edges-7", "runtime", phase);
        fixture.desired.limits.min_ready_seconds = 0;
        assert_eq!(
            fixture.steps().iter().any(|id| id.starts_with("publish edges-8")),
            continues,
            "{}",
            fixture.waits_for("change of edges-8")
        );
    }
}

#[test]
fn updated_node_serves_only_once_it_is_uncordoned() {
    let before = PlanFixture::converged(&cluster(1));
    let mut fixture = PlanFixture::converged(&cluster(2));
    fixture.observed.nodes.insert(name("edges-8"), before.observed.nodes[&name("edges-8")].clone());
    fixture.desired.limits.min_ready_seconds = 0;
    let updates_last_node =
        |fixture: &PlanFixture| fixture.steps().iter().any(|id| id.starts_with("publish edges-8"));
    assert!(updates_last_node(&fixture));

    for number in 1..8 {
        let uncordoning =
            AvailabilityStatus { desired: Availability::Active, reached: false, workload: None, note: None };
        fixture.edit_status(&format!("edges-{number}"), |status| status.availability = Some(uncordoning));
    }
    assert!(!updates_last_node(&fixture));
}
