//! Agents are drained before that which their workload runs in is restarted, by themselves, and take workload again when all of
//! it is healthy.

use castrum_model::availability::{Availability, PinnedAvailability};
use castrum_model::names::Timestamp;
use castrum_planner::lock::StateChange;
use castrum_planner::plan::{Area, Progress};
use castrum_provider_sim::{Component, Happened, Range, Settings};
use castrum_tests::cluster::{Cluster, small};
use castrum_tests::fixture::name;
use castrum_tests::harness::{Rig, on_sim};
use serde_json::json;

/// Each node has three tasks, and each of them takes so long to end once the node is drained.
fn tasks(millis: u64) -> Settings {
    let component = Component { tasks: 3, end: Range::exactly(millis), ..Component::default() };
    Settings { component, ..Settings::default() }
}

fn changed(cluster: Cluster) -> Cluster {
    cluster.set("runtime", "level", json!(2))
}

/// What befell a node: what was granted it that it was not already, and what was restarted on it; with the time of each.
fn told(rig: &Rig, node: &str) -> Vec<(String, Timestamp)> {
    let of_node = rig.world.happenings().into_iter().filter(|happening| happening.node == name(node));
    let mut last = None;
    let told = of_node.filter_map(|happening| match happening.what {
        Happened::Granted(_, want) if last.replace(want) == Some(want) => None,
        Happened::Granted(_, want) => Some((want.to_string(), happening.at)),
        Happened::Restarting(component, ..) => Some((format!("restart {component}"), happening.at)),
        _ => None,
    });
    told.collect()
}

fn words(rig: &Rig, node: &str) -> Vec<String> {
    told(rig, node).into_iter().map(|(word, _)| word).collect()
}

/// A whole cluster in a world whose happenings are recorded from now on.
async fn whole(cluster: Cluster, settings: Settings) -> Rig {
    let mut rig = Rig::new(cluster.clone(), settings);
    let (outcome, _) = rig.apply().await.expect("rendered");
    assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    rig.world.record();
    rig.cluster = changed(cluster);
    rig
}

const AGENTS: [&str; 3] = ["agents-1", "agents-2", "edges-1"];

#[test]
fn a_node_is_drained_before_its_engine_is_restarted_and_active_again_after_that() {
    on_sim(async {
        let rig = whole(small(2), tasks(4_000)).await;
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        for node in AGENTS {
            assert_eq!(words(&rig, node), ["drained", "restart runtime", "active"], "{node}");
            let told = told(&rig, node);
            assert!(told[1].1.since(told[0].1) >= 12_000, "{node}: its tasks had their time");
        }
        assert_eq!(words(&rig, "masters-1"), ["restart runtime"], "masters have no workload");
        let all_active = outcome
            .observed
            .nodes
            .values()
            .all(|seen| seen.heard.as_ref().is_some_and(|heard| heard.status.availability.is_none()));
        assert!(all_active);
        let (_, heard) = rig.apply().await.expect("rendered");
        assert!(heard.started().is_empty());
    });
}

#[test]
fn what_workload_does_not_run_in_is_changed_without_a_drain_and_so_is_everything_where_the_limit_is_nothing()
{
    on_sim(async {
        let mut rig = whole(small(2), tasks(4_000)).await;
        rig.cluster = small(2).set("edge", "page", json!("open"));
        rig.apply().await.expect("rendered");
        assert_eq!(words(&rig, "edges-1"), ["restart edge"]);
        rig.cluster =
            changed(small(2)).set("edge", "page", json!("open")).limits(|limits| limits.drain_seconds = 0);
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_eq!(words(&rig, "agents-1"), ["restart runtime"]);
    });
}

/// The same on a stack whose runtime reads its config again when it is told to.
fn reloading() -> Cluster {
    let mut stack = castrum_tests::stack::stack();
    let runtime = stack.components.get_mut("runtime").expect("a component");
    runtime.reload = ["runtime.toml".to_owned()].into();
    Cluster { stack, ..small(2) }
}

#[test]
fn what_is_read_again_is_changed_without_a_drain_and_without_a_restart() {
    on_sim(async {
        let rig = whole(reloading(), tasks(4_000)).await;
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        for node in AGENTS.iter().chain(&["masters-1"]) {
            assert_eq!(words(&rig, node), Vec::<String>::new(), "{node}");
        }
        let (_, heard) = rig.apply().await.expect("rendered");
        assert!(heard.started().is_empty());
    });
}

#[test]
fn what_is_not_well_after_it_was_read_again_goes_back_on_the_first_node_and_no_further() {
    on_sim(async {
        let mut rig = whole(reloading(), tasks(0)).await;
        let broken = Component { breaks_with: ["level = 2".to_owned()].into(), ..Component::default() };
        rig.settle(Settings { component: broken, ..Settings::default() });
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        // What it made of the files that it was told to read is not known, so that it is started anew with those before.
        assert_eq!(words(&rig, "masters-1"), ["restart runtime"]);
        assert_eq!(words(&rig, "masters-2"), Vec::<String>::new());
        assert!(outcome.plan.debt.iter().any(|debt| debt.subject.to_string() == "change of masters-1"));
    });
}

#[test]
fn workload_that_does_not_end_in_time_stops_the_change_and_the_node_stays_as_it_was() {
    on_sim(async {
        let cluster = small(2).limits(|limits| limits.drain_seconds = 40);
        let rig = whole(cluster, tasks(1_000_000)).await;
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        let health: Vec<_> = outcome.plan.debt.iter().filter(|debt| debt.area == Area::Health).collect();
        assert!(!health.is_empty(), "{:#?}", outcome.plan.debt);
        for debt in &health {
            assert!(
                debt.reason.to_string().contains("it was not drained within 36 s: 3 tasks are left"),
                "{}",
                debt.reason
            );
        }
        let clock = rig.world.clock();
        clock.sleep_until(clock.now().plus(5_000)).await;
        assert_eq!(words(&rig, "agents-1"), ["drained", "active"], "nothing was restarted");
        assert_eq!(words(&rig, "agents-2"), Vec::<String>::new(), "nobody else of its group was touched");
        let (_, heard) = rig.apply().await.expect("rendered");
        assert!(heard.started().is_empty(), "the same is not tried again by itself");
    });
}

#[test]
fn what_somebody_wants_of_a_node_holds_after_a_change_as_before_it() {
    on_sim(async {
        let rig = whole(small(2), tasks(1_000)).await;
        for (node, want) in [("agents-1", Availability::Cordoned), ("agents-2", Availability::Drained)] {
            let (since, reason) = (rig.world.now(), None);
            let pinned = PinnedAvailability { want, since, reason, patience_seconds: None, force: false };
            rig.project.apply(StateChange::Cordon { node: name(node), cordon: pinned });
        }
        let (outcome, _) = rig.apply().await.expect("rendered");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        let last = |node| words(&rig, node).into_iter().rfind(|word| !word.starts_with("restart"));
        assert_eq!(last("agents-1").as_deref(), Some("cordoned"), "{:?}", words(&rig, "agents-1"));
        assert_eq!(last("agents-2").as_deref(), Some("drained"), "{:?}", words(&rig, "agents-2"));
        assert_eq!(last("edges-1").as_deref(), Some("active"));
    });
}

#[test]
fn an_installer_that_is_stopped_at_any_moment_leaves_nobody_drained_and_nothing_is_restarted_under_workload()
{
    for after in (0..90_000).step_by(3_000) {
        on_sim(async {
            let rig = whole(small(1), tasks(2_000)).await;
            rig.apply_stopped_after(after).await;
            // Nobody is there for a while: whoever was given the change goes through with it.
            let clock = rig.world.clock();
            clock.sleep_until(clock.now().plus(60_000)).await;
            for node in ["agents-1", "edges-1"] {
                let words = words(&rig, node);
                assert!(
                    words.is_empty() || words == ["drained", "restart runtime", "active"],
                    "{after}: {words:?}"
                );
            }
            let (outcome, _) = rig.apply().await.expect("rendered");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{after}: {:#?}", outcome.plan);
            for node in ["agents-1", "edges-1"] {
                assert_eq!(words(&rig, node), ["drained", "restart runtime", "active"], "{after}");
            }
        });
    }
}
