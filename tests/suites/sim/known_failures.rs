//! Rollouts on a cluster that already has a failure. `gauge` stands for a probe that runs on every node.

use std::collections::BTreeSet;
use std::time::Duration;

use castrum_model::names::{NodeName, Role};
use castrum_planner::plan::{FailureReason, Progress};
use castrum_planner::record::{StateChange, component_configs};
use castrum_provider_sim::{ComponentBehavior, Settings, SimEventKind};
use castrum_reconcile::Outcome;
use castrum_tests::assertions::{assert_masters_one_at_a_time, published_nodes};
use castrum_tests::cluster::{Cluster, blob, small, with_masters};
use castrum_tests::fixture::name;
use castrum_tests::harness::{Harness, on_sim};
use serde_json::json;

/// A converged cluster, with the simulator's settings as they are now.
struct Scenario {
    harness: Harness,
    settings: Settings,
}

impl Scenario {
    async fn new(cluster: Cluster) -> Self {
        let scenario =
            Self { harness: Harness::new(cluster, Settings::default()), settings: Settings::default() };
        assert_eq!(scenario.apply().await.progress, Some(Progress::Converged));
        scenario
    }

    async fn apply(&self) -> Outcome {
        let Cluster { blueprint, stack, .. } = &self.harness.cluster;
        self.harness.project.change(|record| {
            let components = component_configs(stack, &blueprint.stack, &blueprint.groups, &record.pins);
            record.state.apply(StateChange::BeginRollout { components, undeployed: BTreeSet::new() });
        });
        self.harness.world.record();
        self.harness.apply().await.expect("manifests render").0
    }

    fn set(&mut self, component: &str, setting: &str, value: u32) {
        self.harness.cluster = self.harness.cluster.clone().set(component, setting, json!(value));
    }

    fn upgrade(&self, component: &str) {
        self.harness.project.change(|record| {
            record.pins.components.get_mut(component).expect("a pin").bundle = Some(blob("newer"));
        });
    }

    fn simulate(&mut self, component: &str, change: impl FnOnce(&mut ComponentBehavior)) {
        change(self.settings.components.entry(component.parse().expect("a name")).or_default());
        self.harness.set_settings(self.settings.clone());
    }

    async fn fail(&mut self, component: &str, nodes: &[&str]) {
        self.simulate(component, |behavior| behavior.broken_on = nodes.iter().copied().map(name).collect());
        for node in nodes {
            // The simulator checks a healthy component again only after a restart.
            self.harness.world.crash(&name(node), &component.parse().expect("a name"));
        }
        tokio::time::sleep(Duration::from_mins(1)).await;
    }

    /// The nodes that restarted `component` in the last run, in order. A rollback is a second restart.
    fn restarted(&self, component: &str) -> Vec<String> {
        let events = self.harness.world.events().into_iter();
        let restarts = events.filter(
            |event| matches!(&event.kind, SimEventKind::Restarting(name, ..) if name.as_str() == component),
        );
        restarts.map(|event| event.node.to_string()).collect()
    }
}

fn failed_subjects(outcome: &Outcome) -> Vec<String> {
    outcome.plan.failures.iter().map(|failure| failure.subject.to_string()).collect()
}

/// A cluster whose store is full: a gate that `quota` repairs fails on all masters, and `gauge` fails everywhere.
async fn full_store(masters: u32) -> Scenario {
    let mut cluster = with_masters(masters);
    let checks = &mut cluster.stack.components.get_mut("store").expect("a component").checks;
    checks.iter_mut().find(|check| check.upgrade_gate).expect("a gate").repaired_by =
        Some("quota".to_owned());
    let nodes = cluster.desired().nodes;

    let mut scenario = Scenario::new(cluster).await;
    scenario.simulate("store", |store| store.alarmed_on = nodes.keys().cloned().collect());
    scenario.fail("gauge", &nodes.keys().map(NodeName::as_str).collect::<Vec<_>>()).await;
    scenario
}

#[test]
fn repair_reaches_one_master_at_a_time_while_its_gate_and_every_probe_fail() {
    for masters in [1, 3] {
        on_sim(async {
            let mut scenario = full_store(masters).await;
            scenario.set("store", "quota", 20);
            let outcome = scenario.apply().await;

            let expected: Vec<_> = (1..=masters).map(|index| format!("masters-{index}")).collect();
            assert_eq!(scenario.restarted("store"), expected);
            assert_masters_one_at_a_time(&scenario.harness, &scenario.harness.world.events());
            assert!(
                failed_subjects(&outcome).contains(&"gauge on masters-1".to_owned()),
                "the failure is reported"
            );

            scenario.harness.set_settings(Settings::default());
            assert_eq!(scenario.apply().await.progress, Some(Progress::Converged));
        });
    }
}

#[test]
fn gate_still_holds_a_change_that_is_not_its_repair() {
    on_sim(async {
        let scenario = full_store(3).await;
        scenario.upgrade("store");
        let outcome = scenario.apply().await;
        assert_eq!(scenario.restarted("store"), [""; 0]);
        let mut reasons = outcome.plan.failures.iter().map(|failure| failure.reason.to_string());
        assert!(reasons.any(|reason| reason.contains("simulated: an alarm")), "{:#?}", outcome.plan);
    });
}

#[test]
fn repair_restarts_no_member_that_quorum_needs() {
    on_sim(async {
        let mut scenario = full_store(3).await;
        scenario.fail("store", &["masters-2"]).await;
        scenario.set("store", "quota", 20);
        scenario.apply().await;
        let restarted = scenario.restarted("store");
        assert!(restarted.iter().all(|node| node == "masters-2"), "{restarted:?}");
    });
}

#[test]
fn known_failures_stop_no_change_and_are_still_reported() {
    for changed in ["runtime", "gauge"] {
        on_sim(async {
            let mut scenario = Scenario::new(small(3)).await;
            scenario.fail("gauge", &["masters-2", "agents-2"]).await;
            scenario.upgrade(changed);
            let outcome = scenario.apply().await;
            assert_eq!(scenario.restarted(changed).len(), 7, "{:#?}", outcome.plan);
            assert_eq!(failed_subjects(&outcome), ["gauge on agents-2", "gauge on masters-2"]);
        });
    }
}

#[test]
fn failing_node_does_not_hold_the_change_of_another_role() {
    on_sim(async {
        let mut scenario = Scenario::new(small(2).limits(|limits| limits.max_unavailable = 1)).await;
        scenario.fail("gauge", &["agents-1"]).await;
        scenario.upgrade("edge");
        scenario.apply().await;
        assert_eq!(scenario.restarted("edge"), ["edges-1"]);
    });
}

#[test]
fn new_failure_beside_a_known_one_is_rolled_back_and_stops_the_rollout() {
    on_sim(async {
        let mut scenario = Scenario::new(small(2)).await;
        scenario.fail("gauge", &["masters-2"]).await;
        scenario.simulate("runtime", |runtime| runtime.breaks_with = ["level = 2".to_owned()].into());
        scenario.set("runtime", "level", 2);
        let outcome = scenario.apply().await;
        assert_eq!(published_nodes(&scenario.harness.world.events()), ["masters-2"]);
        assert!(
            outcome
                .plan
                .failures
                .iter()
                .any(|failure| matches!(failure.reason, FailureReason::RolledBack { .. }))
        );
    });
}

#[test]
fn failure_after_a_change_also_stops_the_next_run() {
    for (changed, first) in [("store", "masters-1"), ("edge", "edges-1")] {
        on_sim(async {
            let mut scenario = Scenario::new(small(1).group("edges", Role::PublicAgent, 4)).await;
            scenario.upgrade(changed);
            let first_restart = async {
                while scenario.restarted(changed).is_empty() {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            };
            tokio::select! {
                _ = scenario.apply() => panic!("the run ended early"),
                () = first_restart => {}
            }
            tokio::time::sleep(Duration::from_mins(5)).await;

            scenario.fail("gauge", &[first]).await;
            assert_eq!(scenario.apply().await.progress, Some(Progress::Partial));
            assert_eq!(scenario.restarted(changed), [""; 0]);
        });
    }
}

#[test]
fn last_working_agent_gets_only_changes_that_need_no_drain() {
    for (changed, is_reached) in [("gauge", true), ("runtime", false)] {
        on_sim(async {
            let mut scenario = Scenario::new(small(2)).await;
            scenario.fail("gauge", &["agents-2"]).await;
            scenario.upgrade(changed);
            scenario.apply().await;
            let restarted = scenario.restarted(changed);
            assert!(restarted.contains(&"agents-2".to_owned()), "{restarted:?}");
            assert_eq!(restarted.contains(&"agents-1".to_owned()), is_reached, "{changed}");
        });
    }
}

#[test]
fn last_working_instance_of_a_control_plane_component_is_not_restarted() {
    on_sim(async {
        let mut scenario = Scenario::new(small(1)).await;
        scenario.fail("panel", &["masters-2", "masters-3"]).await;
        scenario.upgrade("panel");
        assert_eq!(scenario.apply().await.progress, Some(Progress::Partial));
        assert_eq!(scenario.restarted("panel"), ["masters-2", "masters-3"]);
    });
}

#[test]
fn failing_node_is_replaced_although_a_master_fails_too() {
    for node in ["agents-2", "masters-2"] {
        on_sim(async {
            let mut scenario = Scenario::new(small(2)).await;
            scenario.fail("gauge", &["masters-1", node]).await;
            let joined = scenario.harness.world.joined_nodes();
            scenario
                .harness
                .project
                .apply(StateChange::MarkForReplacement { node: name(node), requested: true });
            let outcome = scenario.apply().await;
            assert_ne!(scenario.harness.world.joined_nodes()[node], joined[node], "{:#?}", outcome.plan);
        });
    }
}
