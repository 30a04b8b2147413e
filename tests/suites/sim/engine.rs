//! End-to-end engine runs in the simulator, with and without faults.

use std::collections::BTreeSet;

use castrum_model::names::{ComponentName, NodeName, ResourceKind, ResourcePath};
use castrum_planner::event::EventKind;
use castrum_planner::plan::{FailureArea, Progress};
use castrum_provider::{PowerControl as _, PowerState};
use castrum_provider_sim::{ComponentBehavior, Faults, Freeze, Range, RateLimit, Settings, SimEventKind};
use castrum_tests::assertions::assert_converged;
use castrum_tests::cluster::{site, small};
use castrum_tests::fixture::PlanFixture;
use castrum_tests::harness::{Harness, on_sim};

fn node(text: &str) -> NodeName {
    text.parse().expect("a valid name")
}

fn component(text: &str) -> ComponentName {
    text.parse().expect("a valid name")
}

fn machine(name: &str) -> ResourcePath {
    ResourcePath { site: site(), kind: ResourceKind::Machine, name: name.to_owned() }
}

fn failed_subjects(outcome: &castrum_reconcile::Outcome) -> BTreeSet<String> {
    outcome.plan.failures.iter().map(|failure| failure.subject.to_string()).collect()
}

#[test]
fn second_apply_on_a_newly_created_cluster_has_no_steps() {
    for settings in [Settings::instant(), Settings::default()] {
        on_sim(async {
            let harness = Harness::new(small(3), settings);
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert_converged(&harness);
            let (outcome, recorder) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged));
            assert_eq!(recorder.started(), Vec::<String>::new());
            let (outcome, _) = harness.destroy().await;
            assert_eq!(outcome.progress, Some(Progress::Converged));
            assert_eq!((harness.world.audit().resources, harness.world.audit().agents), (0, 0));
        });
    }
}

#[test]
fn runs_are_deterministic_for_each_seed() {
    let run = |seed: u64| {
        let mut events = Vec::new();
        on_sim(async {
            let harness = Harness::new(small(3), Settings { seed, ..Settings::default() });
            let (_, recorder) = harness.apply().await.expect("manifests render");
            events = recorder.all();
        });
        serde_json::to_string(&events).expect("events are plain data")
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}

#[test]
fn members_are_recorded_in_the_lock_file_before_they_start_the_component() {
    on_sim(async {
        let harness = Harness::new(small(2), Settings::default());
        let (_, recorder) = harness.apply().await.expect("manifests render");
        let events = recorder.all();
        let position =
            |predicate: &dyn Fn(&EventKind) -> bool| events.iter().position(|event| predicate(&event.kind));
        let pinned = position(
            &|kind| matches!(kind, EventKind::StepDone { id, .. } if id.to_string().starts_with("record members of store")),
        );
        let joined = position(
            &|kind| matches!(kind, EventKind::ComponentPhase { component: c, .. } if c.as_str() == "store"),
        );
        assert!(
            pinned.expect("pinned") < joined.expect("joined"),
            "the members should be recorded before they start the store"
        );
    });
}

#[test]
fn node_that_never_boots_fails_and_the_others_come_up() {
    for dead in ["agents-2", "masters-3"] {
        on_sim(async {
            let faults = Faults { never_boots: [node(dead)].into(), ..Faults::default() };
            let mut harness = Harness::new(small(3), Settings { faults, ..Settings::default() });
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Partial));
            assert_eq!(failed_subjects(&outcome), [dead.to_owned()].into(), "{:#?}", outcome.plan);
            assert_eq!(outcome.plan.failures[0].area, FailureArea::Boot);
            assert!(
                outcome.plan.blocked.iter().all(|blocked| blocked.stalled),
                "{:#?}",
                outcome.plan.blocked
            );
            let healthy =
                |name: &NodeName| harness.world.summary()[name].iter().all(|line| line.contains("healthy"));
            let others = harness.world.summary().into_keys().filter(|name| name.as_str() != dead);
            let others: Vec<NodeName> = others.collect();
            assert!(others.len() == 6 && others.iter().all(healthy));
            // The operator power-cycles the machine, and this time it boots.
            harness.set_settings(Settings::default());
            harness.sim.kill(&machine(dead)).await.expect("off");
            let (outcome, recorder) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert!(recorder.started().iter().all(|id| id.contains(dead)), "{:?}", recorder.started());
            assert_converged(&harness);
        });
    }
}

#[test]
fn frozen_node_fails_and_converges_after_it_thaws() {
    for (frozen, after) in [("agents-1", 14_000), ("masters-2", 9_000), ("masters-1", 16_000)] {
        on_sim(async {
            let faults = Faults { freezes: [(node(frozen), Freeze { after })].into(), ..Faults::default() };
            let harness = Harness::new(small(3), Settings { faults, ..Settings::default() });
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Partial), "{frozen} {:#?}", outcome.plan);
            assert!(failed_subjects(&outcome).contains(frozen), "{:#?}", outcome.plan);
            harness.world.thaw(&node(frozen));
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{frozen} {:#?}", outcome.plan);
            assert_converged(&harness);
        });
    }
}

#[test]
fn apply_powers_on_a_node_that_lost_power_while_frozen() {
    on_sim(async {
        let harness = Harness::new(small(1), Settings::default());
        harness.apply().await.expect("manifests render");
        harness.world.hang(&node("agents-1"));
        harness.world.cut_power(&node("agents-1"));
        harness.world.thaw(&node("agents-1"));
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert!(
            recorder.started().contains(&"ensure here/machine/agents-1".to_owned()),
            "{:?}",
            recorder.started()
        );
        assert_converged(&harness);
    });
}

#[test]
fn node_agent_that_restarts_after_its_clock_was_set_back_is_reachable_again() {
    let mut fixture = PlanFixture::converged(&small(1));
    let heartbeat = fixture.observed.nodes[&node("agents-1")].heartbeat.clone().expect("a heartbeat");
    let mut status = (*heartbeat.status).clone();
    status.started_at.0 -= 600_000;
    assert!(
        !fixture.observed.record_status(status.clone(), 0, heartbeat.at.plus(1_000)),
        "a status with an earlier start time should be ignored at first, because it may be delayed"
    );
    assert!(
        !fixture.observed.record_status(status.clone(), 60_000, heartbeat.at.plus(15_000)),
        "a status that is a minute old should be ignored"
    );
    assert!(fixture.observed.record_status(status, 0, heartbeat.at.plus(15_000)));
}

#[test]
fn replacement_machine_starts_with_no_enabled_components() {
    let mut fixture = PlanFixture::converged(&small(1));
    let agent = node("agents-1");
    let observed_node = &fixture.observed.nodes[&agent];
    assert!(!observed_node.enabled.is_empty());
    let published = observed_node.published.clone();
    let heartbeat = observed_node.heartbeat.as_ref().expect("a heartbeat");
    let mut status = (*heartbeat.status).clone();
    // Another CLI process created the machine, unnoticed by this one.
    status.incarnation = "another".to_owned();
    (status.started_at, status.generation, status.content) = (fixture.now, 0, None);
    status.components.clear();
    assert!(fixture.observed.record_status(status, 0, fixture.now));
    let observed_node = &fixture.observed.nodes[&agent];
    assert_eq!(
        (observed_node.enabled.len(), &observed_node.published),
        (0, &published),
        "only the manifest generation carries over"
    );
    assert_eq!(
        fixture.newly_enabled("agents-1"),
        ["gauge", "runtime"],
        "only components without dependencies should be enabled first"
    );
}

#[test]
fn failed_observations_do_not_cause_heartbeat_timeouts() {
    for seed in 0..40 {
        on_sim(async {
            let faults = Faults { unobserved: 0.8, ..Faults::default() };
            let cluster = small(1).limits(|limits| limits.heartbeat_seconds = 5);
            let harness = Harness::new(cluster, Settings { seed, faults, ..Settings::default() });
            let (outcome, recorder) = harness.apply().await.expect("manifests render");
            let is_boot_failure = |event: &castrum_planner::event::Event| match &event.kind {
                EventKind::MarkedFailed { failure } => failure.area == FailureArea::Boot,
                _ => false,
            };
            let boot_failures: Vec<_> = recorder.all().into_iter().filter(is_boot_failure).collect();
            assert!(boot_failures.is_empty(), "{seed}: {boot_failures:#?} {:#?}", outcome.plan);
        });
    }
}

#[test]
fn stale_observation_does_not_hide_resources_the_run_created() {
    for seed in 0..8 {
        on_sim(async {
            let faults = Faults { stale: 60_000, ..Faults::default() };
            let harness = Harness::new(small(3), Settings { seed, faults, ..Settings::default() });
            let (outcome, recorder) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            let started = recorder.started();
            let once: BTreeSet<&String> = started.iter().collect();
            assert_eq!(once.len(), started.len(), "nothing is done twice: {started:#?}");
            assert_converged(&harness);
        });
    }
}

#[test]
fn paused_machine_is_reported_and_not_resumed() {
    on_sim(async {
        let harness = Harness::new(small(2), Settings::default());
        harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
        harness.sim.set(&machine("agents-1"), PowerState::Paused).await.expect("the machine is paused");
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial));
        assert_eq!(failed_subjects(&outcome), ["agents-1".to_owned()].into());
        assert!(outcome.plan.failures[0].reason.to_string().contains("paused"));
        assert_eq!(recorder.started(), Vec::<String>::new());
        harness.sim.set(&machine("agents-1"), PowerState::On).await.expect("on");
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged));
        assert_converged(&harness);
    });
}

#[test]
fn deleted_machine_is_recreated_and_rejoins() {
    on_sim(async {
        use castrum_provider::Provider as _;
        let harness = Harness::new(small(2), Settings::default());
        harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
        harness.sim.remove(&machine("agents-2")).await.expect("removed");
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_converged(&harness);
        // The remaining masters add a re-created master as a member.
        harness.sim.remove(&machine("masters-3")).await.expect("removed");
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_converged(&harness);
    });
}

#[test]
fn failed_calls_and_lost_responses_are_retried() {
    on_sim(async {
        let faults = Faults { before: 0.25, after: 0.25, ..Faults::default() };
        let bucket = Some(RateLimit { capacity: 4, refill_per_second: 2.0 });
        let harness = Harness::new(small(12), Settings { faults, bucket, seed: 3, ..Settings::default() });
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert!(recorder.failures() > 5, "{} failures", recorder.failures());
        assert_converged(&harness);
        let (outcome, _) = harness.destroy().await;
        assert_eq!((outcome.progress, harness.world.audit().resources), (Some(Progress::Converged), 0));
    });
}

#[test]
fn denied_call_fails_without_retry_and_blocks_no_other_node() {
    on_sim(async {
        let faults = Faults { denied: ["agents-2".to_owned()].into(), ..Faults::default() };
        let harness = Harness::new(small(3), Settings { faults, ..Settings::default() });
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial));
        assert_eq!(failed_subjects(&outcome), ["agents-2".to_owned()].into());
        assert_eq!(outcome.plan.failures[0].area, FailureArea::Infrastructure);
        assert_eq!(
            recorder.started().iter().filter(|id| id.contains("agents-2")).count(),
            1,
            "the denied call should not be retried"
        );
        assert_eq!(harness.world.audit().agents, 6);
        // If the network is denied, nothing can be created, and the run reports that.
        let faults = Faults { denied: ["nodes".to_owned()].into(), ..Faults::default() };
        let harness = Harness::new(small(3), Settings { faults, ..Settings::default() });
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial));
        assert_eq!(harness.world.audit().resources, 0);
        assert_eq!(failed_subjects(&outcome), ["ensure here/network/nodes".to_owned()].into());
    });
}

#[test]
fn machines_beyond_the_site_capacity_fail_and_the_rest_come_up() {
    on_sim(async {
        let harness = Harness::new(small(6), Settings { machines: Some(7), ..Settings::default() });
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial));
        assert_eq!(outcome.plan.failures.len(), 3, "{:#?}", outcome.plan.failures);
        assert_eq!(harness.world.audit().agents, 7);
    });
}

#[test]
fn unhealthy_component_fails_and_its_dependents_are_not_awaited() {
    on_sim(async {
        // The quorum store is broken on two of three masters, so its dependents cannot be enabled.
        let broken = ComponentBehavior {
            broken_on: ["masters-1", "masters-2"].map(node).into(),
            ..ComponentBehavior::default()
        };
        let components = [(component("store"), broken)].into();
        let harness = Harness::new(small(3), Settings { components, ..Settings::default() });
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial));
        let expected = ["store on masters-1", "store on masters-2"].map(str::to_owned);
        assert_eq!(failed_subjects(&outcome), expected.into(), "{:#?}", outcome.plan.failures);
        let pools =
            outcome.plan.blocked.iter().filter(|blocked| blocked.subject.to_string().starts_with("pool on"));
        assert!(
            pools.clone().count() == 7 && pools.clone().all(|b| b.stalled),
            "{:#?}",
            outcome.plan.blocked
        );
        let gauges = harness.world.summary().into_values().flatten().filter(|l| l == "gauge healthy").count();
        assert_eq!(gauges, 7, "independent components came up");
    });
}

#[test]
fn node_retries_a_component_that_fails_to_start() {
    on_sim(async {
        let shaky = ComponentBehavior { failing_starts: 3, ..ComponentBehavior::default() };
        let components = [(component("engine"), shaky)].into();
        let harness = Harness::new(small(2), Settings { components, ..Settings::default() });
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_converged(&harness);
    });
}

#[test]
fn run_changes_nothing_in_a_site_whose_resources_cannot_be_listed() {
    on_sim(async {
        let mut harness = Harness::new(small(1), Settings::default());
        harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
        let before = harness.world.audit();
        let faults = Faults { unobserved: 1.0, ..Faults::default() };
        harness.set_settings(Settings { faults, ..Settings::default() });
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial));
        assert_eq!(recorder.started(), Vec::<String>::new());
        let (outcome, recorder) = harness.destroy().await;
        assert_eq!((outcome.progress, recorder.started()), (Some(Progress::Partial), Vec::new()));
        assert_eq!(harness.world.audit(), before);
    });
}

#[test]
fn cancelled_run_starts_no_more_steps_and_the_next_run_continues() {
    on_sim(async {
        let harness = Harness::new(small(3), Settings::default());
        let (engine, recorder, canceller) = harness.engine();
        let stop = async {
            tokio::time::sleep(std::time::Duration::from_secs(8)).await;
            canceller.cancel();
            recorder.started().len()
        };
        let (outcome, started) = tokio::join!(engine.converge(harness.desired()), stop);
        assert_eq!(outcome.expect("manifests render").progress, None);
        assert_eq!(recorder.started().len(), started, "no step should start after the cancellation");
        let ended =
            |kind: &EventKind| matches!(kind, EventKind::StepDone { .. } | EventKind::StepFailed { .. });
        assert_eq!(
            recorder.all().iter().filter(|event| ended(&event.kind)).count(),
            started,
            "every started step finished"
        );
        drop(engine);
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged));
        assert_converged(&harness);
    });
}

#[test]
fn two_concurrent_applies_create_each_resource_once() {
    for seed in 0..20 {
        on_sim(async {
            let harness = Harness::new(small(4), Settings { seed, ..Settings::default() });
            let (one, ..) = harness.engine();
            let (two, ..) = harness.engine();
            let later = async {
                tokio::time::sleep(std::time::Duration::from_millis(seed * 700)).await;
                two.converge(harness.desired()).await
            };
            let (one, two) = tokio::join!(one.converge(harness.desired()), later);
            for outcome in [one, two] {
                let outcome = outcome.expect("manifests render");
                assert_eq!(outcome.progress, Some(Progress::Converged), "seed {seed}: {:#?}", outcome.plan);
            }
            assert_converged(&harness);
            assert_eq!(harness.world.audit().created, 9, "one network and eight machines should be created");
        });
    }
}

#[test]
fn killed_node_agent_recovers_without_restarting_components() {
    on_sim(async {
        let harness = Harness::new(small(2), Settings::default());
        harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
        harness.world.record();
        for name in harness.world.summary().keys() {
            harness.world.kill_agent(name);
        }
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!((outcome.progress, recorder.started()), (Some(Progress::Converged), Vec::new()));
        let restarted = harness.world.events().into_iter();
        let restarted =
            restarted.filter(|event| matches!(event.kind, castrum_provider_sim::SimEventKind::Started(_)));
        assert_eq!(restarted.count(), 0);
        harness.world.crash(&node("agents-1"), &component("engine"));
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!((outcome.progress, recorder.started()), (Some(Progress::Converged), Vec::new()));
        assert_converged(&harness);
    });
}

#[test]
fn a_cluster_can_grow_and_shrink() {
    on_sim(async {
        let mut harness = Harness::new(small(2), Settings::default());
        harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
        harness.cluster = small(5);
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_converged(&harness);
        harness.cluster = small(1);
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_converged(&harness);
        harness.cluster.blueprint.groups.get_mut("masters").expect("a group").count = 1;
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        assert_converged(&harness);
    });
}

#[test]
fn partial_destroy_terminates_and_the_next_one_finishes() {
    on_sim(async {
        let mut harness = Harness::new(small(2), Settings::default());
        harness.apply().await.expect("manifests render").0.progress.expect("the run was not cancelled");
        let faults = Faults { denied: ["agents-1".to_owned()].into(), ..Faults::default() };
        harness.set_settings(Settings { faults, ..Settings::default() });
        let (outcome, _) = harness.destroy().await;
        assert_eq!(outcome.progress, Some(Progress::Partial));
        assert_eq!(
            harness.world.audit().resources,
            2,
            "the undeletable machine and its network should remain"
        );
        harness.set_settings(Settings::default());
        let (outcome, _) = harness.destroy().await;
        assert_eq!((outcome.progress, harness.world.audit().resources), (Some(Progress::Converged), 0));
    });
}

#[test]
fn simulated_world_persists_in_its_state_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let state = Some(dir.path().join("world.json").display().to_string());
    let settings = Settings { state, ..Settings::default() };
    let mut record = None;
    let mut created = None;
    let mut at = None;
    for expected in [true, false] {
        on_sim(async {
            let mut cluster = small(3);
            cluster.record = record.clone().unwrap_or(cluster.record);
            let harness = Harness::new(cluster, settings.clone());
            assert!(at.is_none_or(|at| harness.world.now() >= at), "time does not go backwards");
            let (outcome, recorder) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert_eq!(!recorder.started().is_empty(), expected);
            assert_converged(&harness);
            record = Some(harness.project.cluster_record());
            assert!(created.is_none_or(|created| created == harness.world.audit().created));
            (created, at) = (Some(harness.world.audit().created), Some(harness.world.now()));
        });
    }
    on_sim(async {
        let harness = Harness::new(small(3), settings.clone());
        let (outcome, _) = harness.destroy().await;
        assert_eq!(outcome.progress, Some(Progress::Converged));
    });
    assert_eq!(
        std::fs::read_dir(dir.path()).expect("a directory").count(),
        0,
        "`destroy` should delete the state file"
    );
}

#[test]
fn unit_that_was_starting_when_the_world_was_saved_becomes_active() {
    let dir = tempfile::tempdir().expect("a directory");
    let state = Some(dir.path().join("world.json").display().to_string());
    let slow = ComponentBehavior { start: Range::exactly(150_000), ..ComponentBehavior::default() };
    let settings =
        Settings { state, components: [(component("runtime"), slow)].into(), ..Settings::default() };
    let mut cluster = small(3);
    on_sim(async {
        let harness = Harness::new(small(3), settings.clone());
        harness.world.record();
        harness.apply_stopped_after(140_000).await;
        let has_happened = |kind| harness.world.events().iter().any(|event| event.kind == kind);
        assert!(has_happened(SimEventKind::Starting(component("runtime"))));
        assert!(!has_happened(SimEventKind::Started(component("runtime"))));
        cluster.record = harness.project.cluster_record();
    });
    on_sim(async {
        let harness = Harness::new(cluster, settings);
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
    });
}

#[test]
fn settled_node_is_loaded_with_its_status_and_still_recovers_from_a_crash() {
    let dir = tempfile::tempdir().expect("a directory");
    let state = Some(dir.path().join("world.json").display().to_string());
    let settings = Settings { state, ..Settings::default() };
    let agent = node("agents-1");
    let mut saved = None;
    on_sim(async {
        let harness = Harness::new(small(3), settings.clone());
        harness.apply().await.expect("manifests render");
        tokio::time::sleep(std::time::Duration::from_mins(10)).await;
        saved = Some((harness.project.cluster_record(), harness.world.summary()));
    });
    let (record, healthy) = saved.expect("the first run ended");
    on_sim(async {
        let mut cluster = small(3);
        cluster.record = record;
        let world = Harness::new(cluster, settings).world;
        assert_eq!(
            world.summary()[&agent],
            healthy[&agent],
            "a restarted agent would have to run its checks"
        );

        world.crash(&agent, &component("runtime"));
        assert_ne!(world.summary()[&agent], healthy[&agent]);
        tokio::time::sleep(std::time::Duration::from_mins(10)).await;
        assert_eq!(world.summary(), healthy);
    });
}

#[test]
fn slow_component_fails_only_after_the_ready_timeout() {
    on_sim(async {
        let slow = ComponentBehavior { check: Range::exactly(170_000), ..ComponentBehavior::default() };
        let harness = Harness::new(
            small(1),
            Settings { components: [(component("gauge"), slow)].into(), ..Settings::default() },
        );
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Converged));
        let slow = ComponentBehavior { check: Range::exactly(190_000), ..ComponentBehavior::default() };
        let harness = Harness::new(
            small(1),
            Settings { components: [(component("gauge"), slow)].into(), ..Settings::default() },
        );
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert_eq!(outcome.progress, Some(Progress::Partial));
        assert!(failed_subjects(&outcome).contains("gauge on agents-1"));
    });
}
