//! `upgradeAfter`: in these tests, `gauge` on all nodes is upgraded after `store` on the masters.

use std::collections::BTreeSet;
use std::time::Duration;

use castrum_config::stack::Stack;
use castrum_model::names::ComponentName;
use castrum_model::os::Architecture;
use castrum_planner::forecast::forecast;
use castrum_planner::observed::Observed;
use castrum_planner::plan::{FailureReason, Progress, WaitReason};
use castrum_planner::record::{ClusterRecord, LockedComponent, StateChange, component_configs};
use castrum_provider_sim::{ComponentBehavior, Settings, SimEventKind};
use castrum_tests::assertions::assert_converged;
use castrum_tests::cluster::{Cluster, blob, small};
use castrum_tests::fixture::{PlanFixture, name};
use castrum_tests::harness::{Harness, on_sim};
use castrum_tests::stack;
use serde_json::json;
use tokio::time::sleep;

/// The restarts of a complete upgrade of `cluster(2)`.
const IN_ORDER: [&str; 9] = [
    "store on a master",
    "store on a master",
    "store on a master",
    "gauge on a master",
    "gauge on a master",
    "gauge on a master",
    "gauge on an agent",
    "gauge on an agent",
    "gauge on an agent",
];

fn component(text: &str) -> ComponentName {
    text.parse().expect("a valid name")
}

fn cluster(agents: u32) -> Cluster {
    let mut cluster = small(agents);
    let gauge = cluster.stack.components.get_mut("gauge").expect("the stack has the component");
    gauge.upgrade_after.insert(component("store"));
    cluster
}

/// Records the pinned bundles as applied, and pins new ones for `upgraded`.
fn pin_new_bundles(record: &mut ClusterRecord, upgraded: &[&str]) {
    let cluster = cluster(2);
    let components =
        component_configs(&cluster.stack, &cluster.blueprint.stack, &cluster.blueprint.groups, &record.pins);
    record.state.apply(StateChange::BeginRollout { components, undeployed: BTreeSet::new() });
    for &name in upgraded {
        record.pins.components.get_mut(name).expect("a pin").bundle = Some(blob(&format!("new {name}")));
    }
}

/// A converged cluster whose next run upgrades both components, and its observed state.
async fn before_upgrade(settings: Settings) -> (Harness, Observed) {
    let harness = Harness::new(cluster(2), settings);
    let (outcome, _) = harness.apply().await.expect("manifests render");
    harness.project.change(|record| pin_new_bundles(record, &["store", "gauge"]));
    harness.world.record();
    (harness, outcome.observed)
}

fn restarts(harness: &Harness) -> Vec<String> {
    let restarts = harness.world.events().into_iter().filter_map(|event| match event.kind {
        SimEventKind::Restarting(name, ..) if ["store", "gauge"].contains(&name.as_str()) => {
            let node = if event.node.as_str().starts_with("masters") { "a master" } else { "an agent" };
            Some(format!("{name} on {node}"))
        }
        _ => None,
    });
    restarts.collect()
}

#[test]
fn masters_are_upgraded_in_two_passes_and_agents_once() {
    on_sim(async {
        let (mut harness, _) = before_upgrade(Settings::default()).await;
        harness.cluster = cluster(2).set("runtime", "level", json!(2));
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_eq!(restarts(&harness), IN_ORDER);
        let steps = recorder.started();
        assert_eq!(steps.iter().filter(|id| id.starts_with("publish agents-")).count(), 2, "{steps:?}");
    });
}

#[test]
fn agents_of_another_architecture_get_their_own_builds_in_the_same_order() {
    let pin_variants = |record: &mut ClusterRecord| {
        record.pins.agent_variants.insert(Architecture::Arm64, blob("arm64 agent"));
        for locked in record.pins.components.values_mut() {
            let bundle = locked.bundle.as_ref().map(|bundle| blob(&format!("arm64 {}", bundle.digest)));
            locked
                .variants
                .insert(Architecture::Arm64, LockedComponent { bundle, ..LockedComponent::default() });
        }
    };
    on_sim(async {
        let mut cluster = cluster(2);
        cluster.blueprint.groups.get_mut("agents").expect("a group").architecture = Architecture::Arm64;
        pin_variants(&mut cluster.record);
        let harness = Harness::new(cluster, Settings::default());
        harness.apply().await.expect("manifests render");
        harness.project.change(|record| {
            record.pins.previous_components = record.pins.components.clone();
            pin_new_bundles(record, &["store", "gauge"]);
            pin_variants(record);
        });
        harness.world.record();

        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_eq!(restarts(&harness), IN_ORDER);
        let status = &outcome.observed.heartbeat(&name("agents-1")).expect("a heartbeat").status;
        let amd64 = blob("new gauge").digest;
        assert_eq!(status.agent, Some(blob("arm64 agent").digest));
        assert!(
            status.blobs.contains(&blob(&format!("arm64 {amd64}")).digest) && !status.blobs.contains(&amd64)
        );
    });
}

#[test]
fn preview_of_an_ordered_upgrade_lists_exactly_the_steps_of_the_run() {
    on_sim(async {
        let (harness, observed) = before_upgrade(Settings::instant()).await;
        let preview = forecast(&harness.desired(), &observed, harness.world.now()).expect("manifests render");
        assert_eq!(preview.progress, Progress::Converged);
        let steps = preview.rounds.iter().flat_map(|round| &round.steps);
        let mut expected: Vec<_> = steps.map(|step| step.id.to_string()).collect();
        let mut done = harness.apply().await.expect("manifests render").1.started();
        expected.sort();
        done.sort();
        assert_eq!(expected, done);
        assert_eq!(restarts(&harness), IN_ORDER);
    });
}

async fn kill_apply_after_restarts(harness: &Harness, count: usize) {
    let clock = harness.world.clock();
    let restarted = async {
        while restarts(harness).len() < count {
            clock.sleep_until(clock.now().plus(100)).await;
        }
    };
    tokio::select! {
        _ = harness.apply() => panic!("the run ended after {:?}", restarts(harness)),
        () = restarted => {}
    }
}

#[test]
fn upgrade_keeps_its_order_if_the_run_is_killed_after_each_master() {
    on_sim(async {
        let (harness, _) = before_upgrade(Settings::default()).await;
        for count in 1..=6 {
            kill_apply_after_restarts(&harness, count).await;
        }
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_eq!(restarts(&harness), IN_ORDER);
        assert_converged(&harness);
    });
}

#[test]
fn failed_upgrade_holds_the_old_bundle_on_new_nodes_too() {
    on_sim(async {
        let (mut harness, _) = before_upgrade(Settings::default()).await;
        let broken =
            ComponentBehavior { broken_on: [name("masters-2")].into(), ..ComponentBehavior::default() };
        harness.set_settings(Settings {
            components: [(component("store"), broken)].into(),
            ..Settings::default()
        });
        harness.cluster = cluster(3);
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert!(restarts(&harness).iter().all(|restart| restart.starts_with("store")));
        let wait = outcome.plan.blocked.iter().find(|wait| wait.subject.to_string() == "change of agents-1");
        let reason = wait.expect("agents-1 waits").waits_for.to_string();
        assert!(reason.starts_with("store to be healthy with its new version on"), "{reason}");
        assert!(reason.contains("masters-2"), "{reason}");

        harness.set_settings(Settings::default());
        let retried = harness.apply_with_retry(&outcome.observed).await.expect("manifests render");
        assert_eq!(retried.progress, Some(Progress::Converged), "{:#?}", retried.plan);
        let upgraded_agents =
            restarts(&harness).iter().filter(|restart| *restart == "gauge on an agent").count();
        assert_eq!(upgraded_agents, 4, "the new agent started with the old bundle");
    });
}

fn is_held(fixture: &PlanFixture) -> bool {
    fixture.plan().blocked.iter().any(|wait| matches!(wait.waits_for, WaitReason::UpgradeOrder { .. }))
}

/// A converged cluster with a lock file that upgrades these components.
fn upgrading(upgraded: &[&str]) -> PlanFixture {
    let mut fixture = PlanFixture::converged(&cluster(2));
    let mut target = cluster(2);
    target.record.state = fixture.desired.state.clone();
    pin_new_bundles(&mut target.record, upgraded);
    fixture.desired = target.desired();
    fixture
}

#[test]
fn component_is_held_only_if_both_bundles_change_and_no_master_has_its_new_one() {
    assert!(!is_held(&upgrading(&["gauge"])));
    assert!(!is_held(&upgrading(&["store"])));
    let mut fixture = upgrading(&["store", "gauge"]);
    assert!(is_held(&fixture));
    let mut upgraded = cluster(2);
    pin_new_bundles(&mut upgraded.record, &["store", "gauge"]);
    let master = name("masters-3");
    let observed = PlanFixture::converged(&upgraded).observed.nodes[&master].clone();
    fixture.observed.nodes.insert(master, observed);
    assert!(!is_held(&fixture), "masters-3 must not be downgraded");
}

#[test]
fn nothing_is_published_until_the_deployed_bundle_is_known() {
    let mut fixture = upgrading(&["store", "gauge"]);
    for node in fixture.observed.nodes.values_mut() {
        node.manifest = None;
        node.uploaded.extend(["new store", "new gauge"].map(|name| blob(name).digest));
    }
    assert!(is_held(&fixture));
    assert_eq!(fixture.steps(), Vec::<String>::new());
}

#[test]
fn stack_with_an_impossible_upgrade_order_is_refused() {
    for (component, listed, error) in [
        ("gauge", "typo", "is not a component of this stack"),
        ("panel", "gauge", "must run on masters only"),
        ("edge", "store", "does not run on masters"),
        ("panel", "panel", "has a cycle"),
    ] {
        let mut files = stack::files();
        let text = files.get_mut("stack.yaml").expect("the stack");
        let header = format!("\n  {component}:\n");
        *text = text.replace(&header, &format!("{header}    upgradeAfter: [{listed}]\n"));
        let message = Stack::read(&files).expect_err("an invalid order").to_string();
        assert!(message.contains(error), "{message}");
    }
}

#[test]
fn outage_of_all_masters_in_the_middle_of_an_upgrade_is_repaired() {
    for count in [1, 3, 5] {
        on_sim(async {
            let (mut harness, _) = before_upgrade(Settings::default()).await;
            kill_apply_after_restarts(&harness, count).await;

            let breaks_with = ["quota: 10\n".to_owned()].into();
            let store =
                ComponentBehavior { breaks_with, needs_majority: true, ..ComponentBehavior::default() };
            harness.set_settings(Settings {
                components: [(component("store"), store)].into(),
                ..Settings::default()
            });
            for master in ["masters-1", "masters-2", "masters-3"] {
                harness.world.crash(&name(master), &component("store"));
            }
            sleep(Duration::from_mins(20)).await;

            harness.cluster = cluster(2).set("store", "quota", json!(20));
            let (mut outcome, _) = harness.apply().await.expect("manifests render");
            let mut reasons = outcome.plan.failures.iter().map(|failure| &failure.reason);
            if reasons.any(|reason| matches!(reason, FailureReason::RolledBack { .. })) {
                outcome = harness.apply_with_retry(&outcome.observed).await.expect("manifests render");
            }
            assert_eq!(outcome.progress, Some(Progress::Converged), "{count}: {:#?}", outcome.plan);
        });
    }
}
