//! Rollouts: boot order, canaries, disruption limits, and stopping at the first failure.

use std::collections::BTreeSet;

use castrum_model::names::{ComponentName, Role, Timestamp};
use castrum_model::status::{CheckResult, Phase, Verdict};
use castrum_planner::forecast::forecast;
use castrum_planner::plan::{Action, Condition, FailureArea, Plan, Progress};
use castrum_provider_sim::{ComponentBehavior, Settings, SimEventKind};
use castrum_tests::assertions::{assert_converged, assert_masters_one_at_a_time, published_nodes};
use castrum_tests::cluster::{Cluster, small};
use castrum_tests::fixture::{PlanFixture, machine, name};
use castrum_tests::harness::{Harness, on_sim};
use castrum_tests::state::StateFixture as _;
use serde_json::json;

fn component(text: &str) -> ComponentName {
    text.parse().expect("a valid name")
}

/// Three masters, five agents in two groups, three public agents.
fn test_cluster() -> Cluster {
    Cluster::new(castrum_tests::stack::stack())
        .group("masters", Role::Master, 3)
        .group("blue", Role::Agent, 3)
        .group("green", Role::Agent, 2)
        .group("edges", Role::PublicAgent, 3)
}

/// The observed state of `fixture`, with `cluster` as the desired state.
fn changed(fixture: &PlanFixture, cluster: &Cluster) -> PlanFixture {
    let mut desired = cluster.desired();
    desired.state.set_members(fixture.desired.state.members());
    PlanFixture { desired, ..fixture.clone() }
}

fn published(plan: &Plan) -> Vec<String> {
    let nodes = plan.steps.iter().filter_map(|step| match &step.action {
        Action::Publish { manifest, .. } => Some(manifest.node.to_string()),
        _ => None,
    });
    nodes.collect()
}

#[test]
fn rollout_follows_boot_order_with_one_canary_per_group() {
    let converged = PlanFixture::converged(&test_cluster());
    let cluster =
        test_cluster().set("runtime", "level", json!(2)).limits(|limits| limits.max_unavailable = 2);
    let fixture = changed(&converged, &cluster);
    let rounds = forecast(&fixture.desired, &fixture.observed, fixture.now).expect("manifests render").rounds;
    let rounds: Vec<String> = rounds.iter().map(|round| published(round).join(" ")).collect();
    assert_eq!(
        rounds,
        [
            "masters-1",
            "masters-2",
            "masters-3",
            "blue-1 edges-1",
            "blue-2 edges-2",
            "blue-3 edges-3",
            "green-1",
            "green-2",
            "",
        ]
    );
    assert_eq!(
        fixture.waits_for("change of blue-1"),
        "masters to be updated first: masters-1, masters-2, masters-3"
    );
    // Agents also wait for a master that received the change but has not accepted it.
    let mut behind = fixture.clone();
    for node in ["masters-1", "masters-2", "masters-3"] {
        let now = behind.now;
        refresh_statuses(&mut behind);
        let before = behind.observed.nodes[&name(node)].heartbeat.clone();
        accept_manifest(&mut behind, node, now);
        if node == "masters-3" {
            behind.observed.nodes.get_mut(&name(node)).expect("the node is observed").heartbeat = before;
        }
    }
    assert_eq!(behind.waits_for("change of blue-1"), "masters to be updated first: masters-3");
    // A change that does not affect masters starts at once. Public agents are never all down.
    let page =
        test_cluster().set("edge", "page", json!("open")).limits(|limits| limits.min_ready_seconds = 5);
    let fixture = changed(&converged, &page);
    assert_eq!(published(&fixture.plan()), ["edges-1"]);
    assert_eq!(
        fixture.waits_for("change of edges-2"),
        "canary edges-1 to stay healthy with the change for 5 s"
    );
    assert_eq!(fixture.condition("change of edges-2"), Some(Condition::Canary { node: name("edges-1") }));
}

#[test]
fn leader_is_changed_last() {
    let mut converged = PlanFixture::converged(&test_cluster());
    edit_gate_result(&mut converged, "masters-1", |result| result.is_leader = true);
    let fixture = changed(&converged, &test_cluster().set("store", "quota", json!(11)));
    let rounds = forecast(&fixture.desired, &fixture.observed, fixture.now).expect("manifests render").rounds;
    let rounds: Vec<String> = rounds.iter().map(|round| published(round).join(" ")).collect();
    assert_eq!(rounds[..3], ["masters-2", "masters-3", "masters-1"]);
    // When only the leader is left, it is changed while it still leads.
    let mut last = fixture.clone();
    for node in ["masters-2", "masters-3"] {
        let now = last.now;
        refresh_statuses(&mut last);
        accept_manifest(&mut last, node, now);
    }
    refresh_statuses(&mut last);
    edit_gate_result(&mut last, "masters-1", |result| result.is_leader = true);
    assert_eq!(published(&last.plan()), ["masters-1"]);
}

/// Makes `node` accept its planned manifest and report healthy since `at`.
fn accept_manifest(fixture: &mut PlanFixture, node: &str, at: Timestamp) {
    let plan = fixture.plan();
    let planned = plan.steps.into_iter().find_map(|step| match step.action {
        Action::Publish { manifest, content } if manifest.node.as_str() == node => Some((manifest, content)),
        _ => None,
    });
    let (manifest, content) = planned.expect("the node gets a manifest");
    let heartbeat = fixture.observed.nodes[&name(node)].heartbeat.as_ref().expect("a heartbeat");
    let mut status = (*heartbeat.status).clone();
    (status.sequence, status.at) = (status.sequence + 1, at);
    (status.generation, status.content) = (manifest.generation, Some(content.clone()));
    for component in &manifest.components {
        let reported = status.components.get_mut(&component.name).expect("the component is installed");
        reported.applied = component.digest.clone();
        reported.checks.values_mut().for_each(|result| result.at = at);
    }
    let generation = manifest.generation;
    let published = castrum_model::wire::ManifestVersion { generation, content };
    fixture.observed.record_published(&name(node), published, at);
    assert!(fixture.observed.record_status(status, 0, at));
}

#[test]
fn rollout_continues_only_after_the_canary_is_healthy_for_min_ready() {
    let cluster =
        test_cluster().set("edge", "page", json!("open")).limits(|limits| limits.min_ready_seconds = 10);
    let mut fixture = changed(&PlanFixture::converged(&test_cluster()), &cluster);
    let begun = fixture.now;
    accept_manifest(&mut fixture, "edges-1", begun);
    let at = |fixture: &PlanFixture, later: u64| {
        let mut fixture = fixture.clone();
        fixture.now = begun.plus(later);
        let plan = fixture.plan();
        (published(&plan), plan.wake_at)
    };
    assert_eq!(at(&fixture, 9_999), (Vec::new(), Some(begun.plus(10_000))), "the plan has a wake-up time");
    assert_eq!(
        at(&fixture, 10_000).0,
        ["edges-2"],
        "after the canary, only one public agent may change, because two must serve"
    );
    // The timer restarts if the canary becomes unhealthy.
    let report_phase = |fixture: &mut PlanFixture, phase, at| {
        let heartbeat = fixture.observed.nodes[&name("edges-1")].heartbeat.as_ref().expect("a heartbeat");
        let mut status = (*heartbeat.status).clone();
        status.sequence += 1;
        status.components.get_mut(&component("edge")).expect("the component is installed").phase = phase;
        assert!(fixture.observed.record_status(status, 0, begun.plus(at)));
    };
    report_phase(&mut fixture, Phase::Failing, 5_000);
    assert_eq!(at(&fixture, 10_000).0, Vec::<String>::new());
    report_phase(&mut fixture, Phase::Healthy, 6_000);
    assert_eq!(at(&fixture, 15_999).0, Vec::<String>::new());
    assert_eq!(at(&fixture, 16_000).0, ["edges-2"]);
}

#[test]
fn public_agents_are_changed_only_while_enough_others_serve() {
    let limits = |min_available: Option<u32>| {
        test_cluster().set("edge", "page", json!("open")).limits(|limits| {
            (limits.min_ready_seconds, limits.min_available) = (0, min_available);
        })
    };
    let converged = PlanFixture::converged(&test_cluster());
    for min_available in [None, Some(0), Some(1), Some(2)] {
        let mut fixture = changed(&converged, &limits(min_available));
        let now = fixture.now;
        accept_manifest(&mut fixture, "edges-1", now);
        // Only one node is changed next: with two down, one more failure would leave none.
        assert_eq!(published(&fixture.plan()), ["edges-2"], "{min_available:?}");
        // Two nodes are down, so the last one is not changed, regardless of the minimum.
        fixture.set_phase("edges-1", "gauge", Phase::Failing);
        fixture.set_phase("edges-2", "gauge", Phase::Failing);
        let published_now = published(&fixture.plan());
        assert!(!published_now.contains(&"edges-3".to_owned()), "{min_available:?}: {published_now:?}");
    }
    let mut fixture = changed(&converged, &limits(None));
    fixture.set_phase("edges-3", "gauge", Phase::Failing);
    assert_eq!(published(&fixture.plan()), ["edges-3"], "a node that does not serve can be changed");
    assert_eq!(fixture.waits_for("change of edges-1"), "2 other public agents to be available (currently 1)");
    fixture.observed.record_deletion(&machine("edges-3"));
    assert!(!published(&fixture.plan()).iter().any(|node| node.starts_with("edges-")));
    assert_eq!(fixture.waits_for("change of edges-1"), "2 other public agents to be available (currently 1)");
}

/// Refreshes every node's heartbeat and check results to the current time.
fn refresh_statuses(fixture: &mut PlanFixture) {
    let now = fixture.now;
    for node in fixture.nodes() {
        fixture
            .observed
            .nodes
            .get_mut(&node)
            .expect("the node is observed")
            .heartbeat
            .as_mut()
            .expect("a heartbeat")
            .at = now;
        fixture.edit_status(node.as_str(), |status| {
            status.at = now;
            let checks = status.components.values_mut().flat_map(|component| component.checks.values_mut());
            checks.for_each(|check| check.at = now);
        });
    }
}

fn edit_gate_result(fixture: &mut PlanFixture, node: &str, change: impl FnOnce(&mut CheckResult)) {
    fixture.edit_status(node, |status| {
        let checks =
            &mut status.components.get_mut(&component("store")).expect("the component is installed").checks;
        change(checks.get_mut("members").expect("the check exists"));
    });
}

#[test]
fn master_is_changed_only_after_every_upgrade_gate_passed_since_the_last_change() {
    let quota = |fixture: &PlanFixture| changed(fixture, &test_cluster().set("store", "quota", json!(11)));
    let mut converged = quota(&PlanFixture::converged(&test_cluster()));
    refresh_statuses(&mut converged);
    assert_eq!(published(&converged.plan()), ["masters-1"]);
    // The upgrade gate fails on another master.
    let mut fixture = converged.clone();
    let now = fixture.now;
    edit_gate_result(&mut fixture, "masters-3", |result| {
        (result.verdict, result.since, result.output) = (Verdict::Critical, now, "one is missing".to_owned());
    });
    assert_eq!(published(&fixture.plan()), Vec::<String>::new());
    assert_eq!(
        fixture.waits_for("change of masters-1"),
        "check members of store to pass on masters-3: Every member has started."
    );
    let condition = Condition::UpgradeGate {
        node: name("masters-3"),
        component: component("store"),
        check: "members".to_owned(),
    };
    assert_eq!(fixture.condition("change of masters-1"), Some(condition));
    assert!(
        fixture.plan().failures.is_empty(),
        "the failing upgrade gate should be awaited until the ready timeout"
    );
    // An upgrade gate does not affect health, and does not block changes to unrelated components.
    let plan = PlanFixture { desired: converged.desired.clone(), ..fixture.clone() }.plan();
    assert!(
        plan.blocked.iter().all(|blocked| blocked.subject.to_string().starts_with("change of")),
        "{:#?}",
        plan.blocked
    );
    let runtime = changed(&fixture, &test_cluster().set("runtime", "level", json!(2)));
    assert_eq!(published(&runtime.plan()), ["masters-1"]);
    // After the ready timeout, the wait becomes a failure.
    fixture.now = now.plus(u64::from(fixture.desired.limits.ready_seconds) * 1000);
    refresh_statuses(&mut fixture);
    let plan = fixture.plan();
    assert!(plan.failures.iter().any(|failure| failure.area == FailureArea::Health
        && failure.reason.to_string().contains("one is missing")));
    assert_eq!(plan.progress(), Progress::Partial, "{:#?}", plan.blocked);
    // The check has not run since the last change.
    let mut fixture = converged.clone();
    fixture.now = now.plus(1_000);
    accept_manifest(&mut fixture, "masters-1", now.plus(1_000));
    assert_eq!(published(&fixture.plan()), Vec::<String>::new());
    for node in ["masters-2", "masters-3"] {
        fixture.edit_status(node, |status| status.at = now.plus(1_000));
        fixture
            .observed
            .nodes
            .get_mut(&name(node))
            .expect("the node is observed")
            .heartbeat
            .as_mut()
            .expect("a heartbeat")
            .at = now.plus(1_000);
        assert!(fixture.waits_for("change of masters-2").contains("to pass on masters-"), "{node}");
        edit_gate_result(&mut fixture, node, |result| result.at = now.plus(1_000));
    }
    assert_eq!(published(&fixture.plan()), ["masters-2"]);
    // Clock skew can make a result look old. A run that has just started waits for the check to run again.
    fixture.now = now.plus(3_600_000);
    refresh_statuses(&mut fixture);
    edit_gate_result(&mut fixture, "masters-3", |result| result.at = Timestamp(now.0 - 600_000));
    fixture.observed.listening_since = Some(fixture.now);
    assert_eq!((fixture.plan().progress(), published(&fixture.plan()).len()), (Progress::Pending, 0));
    fixture.observed.listening_since = Some(now);
    assert_eq!(fixture.plan().progress(), Progress::Partial, "the check has not run for an hour");
}

fn settings_that_break(component_name: &str, with: &str) -> Settings {
    let bad = ComponentBehavior { breaks_with: [with.to_owned()].into(), ..ComponentBehavior::default() };
    Settings { components: [(component(component_name), bad)].into(), ..Settings::default() }
}

/// The nodes with an unhealthy component.
fn unhealthy_nodes(harness: &Harness) -> Vec<String> {
    let nodes = harness.world.summary().into_iter();
    let nodes = nodes.filter(|(_, lines)| lines.iter().any(|line| !line.contains("healthy")));
    nodes.map(|(node, _)| node.to_string()).collect()
}

/// The failure subjects of the nodes that rolled back.
fn rollbacks(plan: &Plan) -> BTreeSet<String> {
    let health = plan.failures.iter().filter(|failure| failure.area == FailureArea::Health);
    let rolled_back =
        health.filter(|failure| failure.reason.to_string().starts_with("the node rolled back the change"));
    rolled_back.map(|failure| failure.subject.to_string()).collect()
}

#[test]
fn bad_change_reaches_only_the_canary_which_rolls_back() {
    for (component_name, setting, bad, canary) in
        [("edge", "page", "broken", "edges-1"), ("runtime", "level", "77", "masters-1")]
    {
        on_sim(async {
            let mut harness = Harness::new(test_cluster(), Settings::default());
            harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
            harness.set_settings(settings_that_break(component_name, bad));
            let value = bad.parse::<u32>().map_or_else(|_| json!(bad), |number| json!(number));
            harness.cluster = test_cluster().set(component_name, setting, value);
            harness.world.record();
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
            assert_eq!(published_nodes(&harness.world.events()), [canary], "{component_name}");
            assert_eq!(unhealthy_nodes(&harness), Vec::<String>::new(), "the node runs its previous release");
            let subject = format!("change of {canary}");
            assert_eq!(rollbacks(&outcome.plan), [subject.clone()].into(), "{:#?}", outcome.plan.failures);
            assert_eq!(outcome.plan.failures.len(), 1, "{:#?}", outcome.plan.failures);
            assert!(
                outcome.plan.failures[0].reason.to_string().contains("simulated: broken"),
                "{:#?}",
                outcome.plan.failures
            );
            // The change is not retried automatically, and stays deferred on all nodes.
            let (outcome, recorder) = harness.apply().await.expect("manifests render");
            assert_eq!((outcome.progress, recorder.started()), (Some(Progress::Partial), Vec::new()));
            assert_eq!(rollbacks(&outcome.plan), [subject.clone()].into());
            let waits = outcome
                .plan
                .blocked
                .iter()
                .filter(|blocked| blocked.subject.to_string().starts_with("change of"));
            let affected_nodes = if component_name == "edge" { 3 } else { 11 };
            assert_eq!(waits.clone().count(), affected_nodes, "{:#?}", outcome.plan.blocked);
            assert!(waits.clone().all(|blocked| blocked.stalled));
            // The operator retries: the canary tries once more, and the rollout stops again.
            let (engine, recorder, _canceller) = harness.engine();
            let again = harness.desired().with_retries(&outcome.observed);
            let again = engine.converge(again).await.expect("manifests render");
            assert_eq!(
                (again.progress, recorder.started().len()),
                (Some(Progress::Partial), 1),
                "{:?}",
                recorder.started()
            );
            assert_eq!(rollbacks(&again.plan), [subject.clone()].into());
            // After the cause is fixed, a retry succeeds.
            harness.set_settings(Settings::default());
            let retried = harness.apply_with_retry(&again.observed).await.expect("manifests render");
            assert_eq!(retried.progress, Some(Progress::Converged), "{:#?}", retried.plan);
            assert_converged(&harness);
        });
    }
}

#[test]
fn after_a_rollback_a_fixed_or_reverted_setting_converges_without_the_retry_flag() {
    for page in ["good", "welcome"] {
        on_sim(async {
            let mut harness = Harness::new(test_cluster(), Settings::default());
            harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
            harness.set_settings(settings_that_break("edge", "broken"));
            harness.cluster = test_cluster().set("edge", "page", json!("broken"));
            harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
            harness.world.record();
            harness.cluster = test_cluster().set("edge", "page", json!(page));
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert_converged(&harness);
            let events = harness.world.events();
            let started =
                events.iter().filter(|event| matches!(&event.kind, SimEventKind::Started(_))).count();
            assert_eq!(started, if page == "good" { 3 } else { 0 }, "{page}");
        });
    }
}

#[test]
fn rolled_back_node_gets_a_new_manifest_only_once_its_failed_component_is_edited() {
    on_sim(async {
        let mut harness = Harness::new(test_cluster(), Settings::default());
        harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
        harness.set_settings(settings_that_break("edge", "broken"));
        let both = |page: &str, level: u32| {
            test_cluster().set("edge", "page", json!(page)).set("runtime", "level", json!(level))
        };
        harness.cluster = both("broken", 2);
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(
            rollbacks(&outcome.plan),
            ["change of edges-1".to_owned()].into(),
            "{:#?}",
            outcome.plan.failures
        );
        harness.cluster = both("broken", 3);
        harness.world.record();
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(
            rollbacks(&outcome.plan),
            ["change of edges-1".to_owned()].into(),
            "{:#?}",
            outcome.plan.failures
        );
        assert!(!published_nodes(&harness.world.events()).iter().any(|node| node.starts_with("edges-")));
        harness.cluster = both("good", 2);
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_converged(&harness);
    });
}

#[test]
fn failed_batch_stops_the_rollout_without_undoing_earlier_batches() {
    on_sim(async {
        let cluster = || test_cluster().limits(|limits| limits.max_unavailable = 1);
        let mut harness = Harness::new(cluster(), Settings::default());
        harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
        harness.set_settings(settings_that_break("edge", "page = odd\nnode = edges-2\n"));
        harness.cluster = cluster().set("edge", "page", json!("odd"));
        harness.world.record();
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert_eq!(published_nodes(&harness.world.events()), ["edges-1", "edges-2"]);
        assert_eq!(rollbacks(&outcome.plan), ["change of edges-2".to_owned()].into());
        assert_eq!(unhealthy_nodes(&harness), Vec::<String>::new());
        let content = |node: &str| {
            outcome.observed.nodes[&name(node)]
                .heartbeat
                .as_ref()
                .and_then(|heartbeat| heartbeat.status.content.clone())
        };
        let published_now =
            |node: &str| outcome.observed.nodes[&name(node)].published.clone().map(|p| p.content);
        assert_eq!(content("edges-1"), published_now("edges-1"), "the healthy node keeps the change");
        assert_ne!(content("edges-2"), published_now("edges-2"));
    });
}

#[test]
fn node_rolls_back_without_a_running_cli() {
    on_sim(async {
        let mut harness = Harness::new(test_cluster(), Settings::default());
        harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
        harness.set_settings(settings_that_break("edge", "broken"));
        harness.cluster = test_cluster().set("edge", "page", json!("broken"));
        let (engine, recorder, _canceller) = harness.engine();
        let dies = async {
            while !recorder.started().iter().any(|id| id.starts_with("publish edges-1")) {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
            tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        };
        tokio::select! {
            _ = engine.converge(harness.desired()) => panic!("the run ended too early"),
            () = dies => {}
        }
        drop(engine);
        assert_eq!(unhealthy_nodes(&harness), ["edges-1"]);
        // The agent is killed too. After it restarts, it still watches the change and rolls it back.
        harness.world.kill_agent(&name("edges-1"));
        tokio::time::sleep(std::time::Duration::from_mins(4)).await;
        assert_eq!(unhealthy_nodes(&harness), Vec::<String>::new());
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!((outcome.progress, recorder.started()), (Some(Progress::Partial), Vec::new()));
        assert_eq!(rollbacks(&outcome.plan), ["change of edges-1".to_owned()].into());
    });
}

#[test]
fn node_that_hangs_during_its_update_stops_the_rollout_of_its_group() {
    on_sim(async {
        let mut harness = Harness::new(test_cluster(), Settings::default());
        harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
        harness.cluster = test_cluster().set("edge", "page", json!("other"));
        harness.world.record();
        let (engine, recorder, _canceller) = harness.engine();
        let dies = async {
            while !recorder.started().iter().any(|id| id.starts_with("publish edges-1")) {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
            harness.world.hang(&name("edges-1"));
        };
        let (outcome, ()) = tokio::join!(engine.converge(harness.desired()), dies);
        let outcome = outcome.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert_eq!(published_nodes(&harness.world.events()), ["edges-1"]);
        let deferred = outcome
            .plan
            .blocked
            .iter()
            .filter(|blocked| blocked.subject.to_string().starts_with("change of edges-"));
        let deferred: BTreeSet<String> = deferred.map(|blocked| blocked.subject.to_string()).collect();
        assert_eq!(deferred, ["change of edges-2", "change of edges-3"].map(String::from).into());
        harness.world.thaw(&name("edges-1"));
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_converged(&harness);
    });
}

#[test]
fn failing_upgrade_gate_blocks_only_its_component_and_is_reported() {
    on_sim(async {
        let mut harness = Harness::new(test_cluster(), Settings::default());
        harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
        let alarmed =
            ComponentBehavior { alarmed_on: [name("masters-2")].into(), ..ComponentBehavior::default() };
        harness.set_settings(Settings {
            components: [(component("store"), alarmed)].into(),
            ..Settings::default()
        });
        tokio::time::sleep(std::time::Duration::from_secs(20)).await;
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!(
            (outcome.progress, recorder.started()),
            (Some(Progress::Converged), Vec::new()),
            "a failing upgrade gate should not affect a cluster without pending changes"
        );
        harness.cluster = test_cluster().set("store", "quota", json!(11));
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!((outcome.progress, recorder.started()), (Some(Progress::Partial), Vec::new()));
        assert!(
            outcome.plan.failures.iter().any(|failure| failure.area == FailureArea::Health),
            "{:#?}",
            outcome.plan.failures
        );
        harness.cluster = test_cluster().set("runtime", "level", json!(2));
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        harness.set_settings(Settings::default());
        harness.cluster = test_cluster().set("store", "quota", json!(11)).set("runtime", "level", json!(2));
        harness.world.record();
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_masters_one_at_a_time(&harness, &harness.world.events());
    });
}

#[test]
fn rollout_converges_in_clusters_with_few_or_no_private_agents() {
    on_sim(async {
        for (agents, at_once) in [(0, 1), (1, 1), (4, 10)] {
            let mut harness = Harness::new(small(agents), Settings::default());
            harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
            harness.cluster = small(agents)
                .set("runtime", "level", json!(2))
                .set("edge", "page", json!("new"))
                .limits(|limits| limits.max_unavailable = at_once);
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert_converged(&harness);
        }
    });
}

#[test]
fn change_of_an_unhealthy_master_waits_for_a_restarting_peer_but_not_for_a_broken_one() {
    let is_changed = |settling_component: &str, published_ago: &[(&str, u64)]| {
        let mut fixture = changed(
            &PlanFixture::converged(&test_cluster()),
            &test_cluster().set("runtime", "level", json!(2)),
        );
        fixture.set_phase("masters-1", "gauge", Phase::Settling);
        fixture.set_phase("masters-2", settling_component, Phase::Settling);
        fixture.observed.nodes.values_mut().for_each(|observed_node| observed_node.republished_at = None);
        for (node, ago) in published_ago {
            fixture.observed.nodes.get_mut(&name(node)).expect("the node is observed").republished_at =
                Some(Timestamp(fixture.now.0 - ago));
        }
        refresh_statuses(&mut fixture);
        published(&fixture.plan()) == ["masters-1"]
    };
    assert!(!is_changed("panel", &[("masters-2", 1)]));
    assert!(is_changed("panel", &[]), "masters-2 was unhealthy before the run");
    assert!(
        is_changed("gauge", &[("masters-2", 1)]),
        "the same component is unhealthy on both masters, so the change may fix it"
    );
    assert!(is_changed("gauge", &[("masters-1", 1), ("masters-2", 0)]), "masters-1 was unhealthy before");
    assert!(
        !is_changed("gauge", &[("masters-1", 1), ("masters-2", 1)]),
        "both masters just received a manifest, so masters-2 counts as restarting"
    );
}
