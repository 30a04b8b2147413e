//! Failures after the canary succeeded: the rollout stops, and irreversible changes are not rolled back.

use std::collections::BTreeSet;
use std::time::Duration;

use castrum_model::names::{ComponentName, Digest, Role, Timestamp};
use castrum_model::package::LockedPackage;
use castrum_planner::desired::Desired;
use castrum_planner::forecast::forecast;
use castrum_planner::observed::Observed;
use castrum_planner::plan::{Action, Condition, FailureArea, Progress};
use castrum_planner::record::{LockedComponent, StateChange, component_configs};
use castrum_planner::safety::check_disruption;
use castrum_provider::Provider as _;
use castrum_provider_sim::{ComponentBehavior, Settings};
use castrum_tests::assertions::{assert_converged, published_nodes};
use castrum_tests::cluster::{Cluster, blob, small};
use castrum_tests::fixture::{PlanFixture, machine, name};
use castrum_tests::harness::{Harness, on_sim};
use castrum_tests::state::StateFixture as _;
use serde_json::json;

fn component(text: &str) -> ComponentName {
    text.parse().expect("a valid name")
}

/// Settings in which one component behaves like `bad`.
fn with_faulty_component(name: &str, bad: ComponentBehavior) -> Settings {
    Settings { components: [(component(name), bad)].into(), ..Settings::default() }
}

/// The nodes of a group that were given a manifest.
fn published_in(harness: &Harness, group: &str) -> BTreeSet<String> {
    published_nodes(&harness.world.events()).into_iter().filter(|node| node.starts_with(group)).collect()
}

/// The names of the first `count` nodes of a group.
fn first_nodes(group: &str, count: u32) -> BTreeSet<String> {
    (1..=count).map(|number| format!("{group}-{number}")).collect()
}

async fn assert_converges(harness: &Harness) {
    let (outcome, _) = harness.apply().await.expect("manifests render");
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    assert_converged(harness);
}

#[test]
fn rollback_after_the_canary_stops_the_rollout_at_any_batch_size() {
    for (at_once, reached) in [(2, 3), (10, 4)] {
        on_sim(async {
            let cluster = || {
                let base = Cluster::new(castrum_tests::stack::stack()).group("masters", Role::Master, 1);
                base.group("edges", Role::PublicAgent, 9)
                    .limits(|limits| (limits.max_unavailable, limits.min_available) = (at_once, Some(5)))
            };
            let mut harness = Harness::new(cluster(), Settings::default());
            harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
            let odd = ["page = odd\nnode = edges-2\n".to_owned()].into();
            harness.set_settings(with_faulty_component(
                "edge",
                ComponentBehavior { breaks_with: odd, ..ComponentBehavior::default() },
            ));
            harness.cluster = cluster().set("edge", "page", json!("odd"));
            harness.world.record();
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
            assert_eq!(published_in(&harness, "edges"), first_nodes("edges", reached), "{at_once}");
            assert_eq!(outcome.plan.failures.len(), 1, "{:#?}", outcome.plan.failures);
            let (outcome, recorder) = harness.apply().await.expect("manifests render");
            assert_eq!((outcome.progress, recorder.started()), (Some(Progress::Partial), Vec::new()));
            let wait = outcome
                .plan
                .blocked
                .iter()
                .find(|blocked| blocked.subject.to_string() == "change of edges-9");
            let wait = wait.expect("the change of edges-9 is blocked");
            assert_eq!((&wait.condition, wait.stalled), (&Condition::Canary { node: name("edges-2") }, true));
            assert!(wait.waits_for.to_string().contains("--retry"), "{wait:?}");
            // After the cause is fixed, a retry completes the rollout.
            harness.set_settings(Settings::default());
            let retried = harness.apply_with_retry(&outcome.observed).await.expect("manifests render");
            assert_eq!(retried.progress, Some(Progress::Converged), "{:#?}", retried.plan);
            assert_converged(&harness);
        });
    }
}

#[test]
fn node_that_hangs_after_a_change_stops_the_rollout_until_it_returns_or_is_replaced() {
    for (at_once, reached, is_lost) in [(1, 2, false), (2, 3, true), (10, 3, false)] {
        on_sim(async {
            let cluster = || small(5).limits(|limits| limits.max_unavailable = at_once);
            let mut harness = Harness::new(cluster(), Settings::default());
            harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
            harness.cluster = cluster().set("runtime", "level", json!(2));
            harness.world.record();
            let (engine, recorder, _canceller) = harness.engine();
            let hangs = async {
                while !recorder.started().iter().any(|id| id.starts_with("publish agents-2")) {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                harness.world.hang(&name("agents-2"));
            };
            let (outcome, ()) = tokio::join!(engine.converge(harness.desired()), hangs);
            let outcome = outcome.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
            assert_eq!(published_in(&harness, "agents"), first_nodes("agents", reached), "{at_once}");
            let health = outcome.plan.failures.iter().filter(|failure| failure.area == FailureArea::Health);
            let health: Vec<String> = health.map(|failure| failure.subject.to_string()).collect();
            assert_eq!(
                health,
                ["change of agents-2"],
                "the failure is reported once, however many nodes wait for it"
            );
            // A new run reaches the same result.
            let (outcome, recorder) = harness.apply().await.expect("manifests render");
            assert_eq!((outcome.progress, recorder.started()), (Some(Progress::Partial), Vec::new()));
            if is_lost {
                harness.world.lose(&name("agents-2"));
            } else {
                harness.world.thaw(&name("agents-2"));
            }
            assert_converges(&harness).await;
        });
    }
}

/// One private agent and three public agents, with the edge's `page` setting.
fn with_page(page: &str) -> Cluster {
    let cluster = small(1).group("edges", Role::PublicAgent, 3).set("edge", "page", json!(page));
    cluster.limits(|limits| (limits.max_unavailable, limits.min_ready_seconds) = (3, 0))
}

/// Asserts that the preview passes the disruption check.
fn assert_no_disruption(harness: &Harness, observed: &Observed) {
    let desired = harness.desired();
    let now = harness.world.now();
    let rounds = forecast(&desired, observed, now).expect("manifests render");
    let report = check_disruption(&desired, observed, &rounds, &[], now);
    assert!(report.is_safe(), "{:#?}", report.violations);
}

#[test]
fn rolled_back_node_counts_as_serving_in_the_next_rollout() {
    on_sim(async {
        let cluster = |page| with_page(page).limits(|limits| limits.min_available = Some(1));
        let mut harness = Harness::new(cluster("first"), Settings::default());
        harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
        let odd = ["page = odd\n".to_owned()].into();
        harness.set_settings(with_faulty_component(
            "edge",
            ComponentBehavior { breaks_with: odd, ..ComponentBehavior::default() },
        ));
        harness.cluster = cluster("odd");
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        harness.cluster = cluster("fixed");
        assert_no_disruption(&harness, &outcome.observed);
        assert_converges(&harness).await;
    });
}

#[test]
fn node_being_replaced_does_not_count_as_serving() {
    on_sim(async {
        let mut harness = Harness::new(with_page("first"), Settings::default());
        let (outcome, _) = harness.apply().await.expect("manifests render");
        harness.project.change(|record| record.state.request_replacement(&name("edges-1")));
        harness.cluster = with_page("next");
        assert_no_disruption(&harness, &outcome.observed);
        assert_converges(&harness).await;
    });
}

#[test]
fn recreating_a_lost_agent_during_a_scale_up_passes_the_disruption_check() {
    on_sim(async {
        let mut harness = Harness::new(small(1), Settings::default());
        let mut observed = harness.apply().await.expect("manifests render").0.observed;
        harness.sim.remove(&machine("agents-1")).await.expect("the machine is deleted");
        observed.record_deletion(&machine("agents-1"));
        harness.cluster = small(2);
        assert_no_disruption(&harness, &observed);
        assert_converges(&harness).await;
    });
}

#[test]
fn node_unreachable_before_a_change_does_not_stop_the_rollout() {
    on_sim(async {
        let mut harness = Harness::new(small(5), Settings::default());
        harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
        harness.world.hang(&name("agents-2"));
        tokio::time::sleep(Duration::from_mins(5)).await;
        harness.cluster = small(5).set("runtime", "level", json!(2));
        harness.world.record();
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        let others: BTreeSet<_> =
            first_nodes("agents", 5).into_iter().filter(|node| node != "agents-2").collect();
        assert_eq!(published_in(&harness, "agents"), others);
        harness.world.thaw(&name("agents-2"));
        assert_converges(&harness).await;
    });
}

/// A cluster with this store version and a matching panel. The store cannot be downgraded across minor
/// versions.
fn with_store_version(version: &str) -> Cluster {
    let mut cluster = small(1);
    let rule = json!({"package": "store", "forward": "minor", "back": "patch", "reason": "A test rule."});
    let store = cluster.stack.components.get_mut(&component("store")).expect("the stack has the component");
    store.changes.versions = Some(serde_json::from_value(rule).expect("a rule"));
    let name = "store".to_owned();
    let architecture = "amd64".to_owned();
    let (version, sha256) = (version.to_owned(), Digest::of(version.as_bytes()));
    let bundle = |name: &str| Some(blob(&format!("{name} {version}")));
    let store = bundle("store");
    let panel = bundle("panel");
    let packages = vec![LockedPackage { name, version, architecture, sha256, size: 1, path: None }];
    let store = LockedComponent { packages, bundle: store, ..LockedComponent::default() };
    let panel = LockedComponent { bundle: panel, ..LockedComponent::default() };
    cluster.record.pins.components.extend([(component("store"), store), (component("panel"), panel)]);
    cluster
}

#[test]
fn last_master_of_an_irreversible_upgrade_does_not_roll_back() {
    for (broken, rolls_back) in [("masters-1", true), ("masters-3", false)] {
        on_sim(async {
            let before = with_store_version("3.4.23");
            let after = with_store_version("3.5.16");
            let applied = component_configs(
                &before.stack,
                &before.blueprint.stack,
                &before.blueprint.groups,
                &before.record.pins,
            );
            let mut harness = Harness::new(before, Settings::default());
            harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
            harness.project.change(|record| {
                record.pins.components.clone_from(&after.record.pins.components);
                record.state.apply(StateChange::BeginRollout {
                    components: applied,
                    undeployed: std::collections::BTreeSet::new(),
                });
            });
            let broken_on = [name(broken)].into();
            harness.set_settings(with_faulty_component(
                "panel",
                ComponentBehavior { broken_on, ..ComponentBehavior::default() },
            ));
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
            let status = |node: &str| {
                outcome.observed.nodes[&name(node)].heartbeat.as_ref().expect("a heartbeat").status.clone()
            };
            assert_eq!(status(broken).rolled_back.is_some(), rolls_back, "{:#?}", outcome.plan.failures);
            let store = |node: &str| status(node).components[&component("store")].applied.clone();
            assert_eq!(
                store(broken),
                store("masters-2"),
                "{broken} should run the same store version as masters-2"
            );
            let subject = format!("panel on {broken}");
            assert!(
                outcome.plan.failures.iter().any(|failure| failure.subject.to_string() == subject),
                "{:#?}",
                outcome.plan.failures
            );
            // The node recovers like any other unhealthy node.
            harness.set_settings(Settings::default());
            let retried = harness.apply_with_retry(&outcome.observed).await.expect("manifests render");
            assert_eq!(retried.progress, Some(Progress::Converged), "{:#?}", retried.plan);
            assert_converged(&harness);
        });
    }
}

/// The desired state during an irreversible store upgrade, with the membership of `current`.
fn during_irreversible_upgrade(mut cluster: Cluster, current: &Desired) -> Desired {
    let before = with_store_version("3.4.23");
    let applied = component_configs(
        &before.stack,
        &before.blueprint.stack,
        &before.blueprint.groups,
        &before.record.pins,
    );
    cluster.record.state.apply(StateChange::BeginRollout {
        components: applied,
        undeployed: std::collections::BTreeSet::new(),
    });
    cluster.record.state.copy_membership(&current.state);
    cluster.desired()
}

#[test]
fn change_during_an_irreversible_upgrade_keeps_the_component_marked_irreversible() {
    let after = with_store_version("3.5.16");
    let mut fixture = PlanFixture::converged(&after);
    fixture.desired = during_irreversible_upgrade(after.set("runtime", "level", json!(2)), &fixture.desired);
    let plan = fixture.plan();
    let manifest = plan.steps.iter().find_map(|step| match &step.action {
        Action::Publish { manifest, .. } if manifest.node.as_str().starts_with("masters") => Some(manifest),
        _ => None,
    });
    let bake_policy =
        manifest.expect("a master gets a manifest").bake.as_ref().expect("the manifest has a bake policy");
    assert_eq!(bake_policy.irreversible, [component("store")].into());
}

#[test]
fn last_master_gets_an_irreversible_upgrade_only_after_the_others_stayed_healthy() {
    let before = PlanFixture::converged(&with_store_version("3.4.23"));
    let mut fixture = PlanFixture::converged(&with_store_version("3.5.16"));
    fixture.desired = during_irreversible_upgrade(with_store_version("3.5.16"), &fixture.desired);
    let last = name("masters-3");
    let limits = fixture.desired.limits;
    fixture.observed.nodes.insert(last.clone(), before.observed.nodes[&last].clone());
    let start = fixture.now;
    // The other masters have been healthy for `healthy` seconds and received the change `published` seconds
    // ago.
    let mut gets_change = |healthy: u32, published: u32| {
        fixture.now = start.plus(10_000_000);
        let ago = |seconds: u32| Timestamp(fixture.now.0 - u64::from(seconds) * 1000);
        for (node, observed_node) in &mut fixture.observed.nodes {
            observed_node.heartbeat.as_mut().expect("a heartbeat").at = fixture.now;
            if *node != last {
                observed_node.healthy_period.as_mut().expect("the node is healthy").since = ago(healthy);
                observed_node.published_at = Some(ago(published));
            }
        }
        let waits = fixture.waits_for("change of masters-3");
        assert!(
            waits.is_empty() || waits.contains("no rollback is possible after masters-3 changes"),
            "{waits}"
        );
        waits.is_empty() && fixture.steps().iter().any(|id| id.starts_with("publish masters-3"))
    };
    assert!(!gets_change(1, 60));
    assert!(gets_change(limits.min_ready_seconds, 60 + limits.min_ready_seconds));
    // A flapping master is not awaited forever.
    assert!(gets_change(1, limits.ready_seconds + 3 * limits.min_ready_seconds));
}
