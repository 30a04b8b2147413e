//! Every wait ends: a run waits only for conditions that can still be met.

use castrum_model::names::{ResourceKind, ResourcePath, Timestamp};
use castrum_planner::event::EventKind;
use castrum_planner::observed::FailedAttempt;
use castrum_planner::plan::{FailureArea, Progress, StepId};
use castrum_provider_sim::{Faults, Settings};
use castrum_tests::cluster::{site, small, with_masters};
use castrum_tests::fixture::{PlanFixture, machine, name};
use castrum_tests::harness::{Harness, on_sim};

#[test]
fn master_with_a_missing_machine_is_removed_only_after_its_heartbeat_times_out() {
    let mut fixture = PlanFixture::converged(&with_masters(3));
    fixture.observed.record_deletion(&machine("masters-2"));
    let mut plan_with_heartbeat = |ago_ms: i64| {
        let at =
            &mut fixture.observed.nodes.get_mut(&name("masters-2")).expect("the node is observed").heartbeat;
        at.as_mut().expect("a heartbeat").at =
            Timestamp(fixture.observed.taken_at.0.saturating_add_signed(-ago_ms));
        fixture.now = fixture.observed.taken_at.plus(1_000);
        (fixture.plan(), fixture.waits_for("here/machine/masters-2"))
    };
    let (plan, waits) = plan_with_heartbeat(5_000);
    assert_eq!((plan.progress(), plan.steps.len()), (Progress::Pending, 0), "{:#?}", plan.blocked);
    assert_eq!(waits, "masters-2 to send another heartbeat or time out");
    assert!(plan.wake_at.is_some(), "the planner wakes up at the heartbeat timeout");
    // The node is alive but the provider does not list its machine. The operator must investigate.
    let (plan, _) = plan_with_heartbeat(-500);
    let failure = plan
        .failures
        .iter()
        .find(|failure| failure.subject.to_string() == "masters-2")
        .expect("the failure is reported");
    assert_eq!((plan.progress(), failure.area), (Progress::Partial, FailureArea::Boot));
    assert!(failure.reason.to_string().contains("its agent still sends heartbeats"), "{failure:?}");
    let (plan, _) = plan_with_heartbeat(60_000);
    let is_removal_of_masters_2 = |reason: &castrum_planner::plan::StepReason| {
        matches!(reason, castrum_planner::plan::StepReason::MemberChangeRequested { .. })
            && reason.to_string().ends_with("will remove masters-2")
    };
    assert!(plan.steps.iter().any(|step| is_removal_of_masters_2(&step.reason)), "{:?}", plan.steps);
}

#[test]
fn run_does_not_wait_for_resources_that_depend_on_a_failed_one() {
    let lost = |kind, resource: &str| {
        let mut fixture = PlanFixture::empty(&small(1).cloud());
        let path = ResourcePath { site: site(), kind, name: resource.to_owned() };
        let failed = FailedAttempt { message: "out of capacity".to_owned(), call: None, retry_at: None };
        fixture.observed.record_failure(&StepId::Ensure { path }, failed, fixture.now);
        let awaited = fixture.plan().blocked.into_iter().filter(|blocked| !blocked.stalled);
        awaited.map(|blocked| blocked.subject.to_string()).collect::<Vec<_>>()
    };
    let pending = lost(ResourceKind::Network, "nodes");
    assert!(
        !pending.iter().any(|subject| subject.contains("/firewall/") || subject.contains("/load-balancer/")),
        "{pending:?}"
    );
    let pending = lost(ResourceKind::Firewall, "nodes");
    assert!(!pending.iter().any(|subject| subject.contains("/load-balancer/")), "{pending:?}");
    let pending = lost(ResourceKind::Address, "masters-1");
    assert!(
        pending.iter().any(|subject| subject.contains("/firewall/")),
        "the firewall can still be created: {pending:?}"
    );
}

/// A run must end even if the planner's deadlock detection misses a case. `tests/suites/soak/mutants/run.sh` runs this
/// test again with the detection disabled.
#[test]
fn run_ends_after_no_progress_for_the_longest_timeout() {
    let apply = |deadlocked: bool| {
        let faults = Faults { denied: ["masters-2".to_owned()].into(), ..Faults::default() };
        on_sim(async move {
            let harness = Harness::new(small(2), Settings { faults, ..Settings::default() });
            let begun = harness.world.now();
            let (outcome, _) = harness.apply().await.expect("manifests render");
            let plan = outcome.plan;
            let took = harness.world.now().since(begun) / 1000;
            assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", plan.blocked);
            assert_eq!(
                plan.blocked.iter().any(|blocked| !blocked.stalled),
                deadlocked,
                "{:#?}",
                plan.blocked
            );
            assert_eq!(
                took > u64::from(harness.desired().limits.longest_wait_seconds()),
                deadlocked,
                "{took} s"
            );
        });
    };
    apply(std::env::var("CASTRUM_MUTANT").is_ok_and(|mutant| mutant == "deadlock-not-detected"));
}

#[test]
fn member_missing_from_a_stale_observation_is_not_treated_as_dead() {
    for seed in 0..8 {
        on_sim(async {
            let faults = Faults { stale: 60_000, ..Faults::default() };
            let harness = Harness::new(with_masters(5), Settings { seed, faults, ..Settings::default() });
            harness.apply().await.expect("manifests render");
            let members = harness.project.cluster_record().state.members().clone();
            tokio::time::sleep(std::time::Duration::from_secs(45)).await;
            let (outcome, recorder) = harness.apply().await.expect("manifests render");
            assert_eq!(
                harness.project.cluster_record().state.members(),
                &members,
                "{:#?}",
                recorder.started()
            );
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
        });
    }
}

/// The step that creates a machine would revoke the key of the running one.
#[test]
fn agent_missing_from_a_stale_observation_is_not_created_again() {
    for seed in 0..8 {
        on_sim(async {
            let faults = Faults { stale: 600_000, ..Faults::default() };
            let mut harness = Harness::new(small(1), Settings { seed, faults, ..Settings::default() });
            harness.project.track_keys(&harness.world);
            harness.apply().await.expect("manifests render");
            tokio::time::sleep(std::time::Duration::from_mins(11)).await;

            harness.cluster = small(4);
            harness.apply().await.expect("manifests render");

            let (_, recorder) = harness.apply().await.expect("manifests render");
            assert_eq!(recorder.started(), Vec::<String>::new());
        });
    }
}

#[test]
fn cancellation_does_not_wait_for_a_stale_provider() {
    on_sim(async {
        let faults = Faults { stale: 600_000, ..Faults::default() };
        let harness = Harness::new(with_masters(5), Settings { faults, ..Settings::default() });
        harness.apply().await.expect("manifests render");
        let (engine, recorder, canceller) = harness.engine();
        let begun = engine.clock.now();
        let stop = async {
            tokio::time::sleep(std::time::Duration::from_secs(5)).await;
            canceller.cancel();
        };
        let (outcome, ()) = tokio::join!(engine.converge(harness.desired()), stop);
        assert_eq!((outcome.expect("manifests render").progress, recorder.started()), (None, Vec::new()));
        assert!(engine.clock.now().since(begun) < 60_000, "the cancelled run kept waiting for the provider");
        let observations =
            recorder.all().iter().filter(|event| matches!(event.kind, EventKind::Refreshed { .. })).count();
        assert_eq!(observations, 1);
    });
}

#[test]
fn recreated_machine_does_not_inherit_the_ready_timeout() {
    let mut fixture = PlanFixture::converged(&small(1));
    let node = name("agents-1");
    fixture.edit_status("agents-1", |status| {
        (status.generation, status.content) = (0, None);
        status.components.clear();
    });
    let first = (*fixture.observed.nodes[&node].heartbeat.as_ref().expect("a heartbeat").status).clone();
    fixture.now = fixture.now.plus(u64::from(fixture.desired.limits.ready_seconds) * 2_000);
    for heartbeat in
        fixture.observed.nodes.values_mut().filter_map(|observed_node| observed_node.heartbeat.as_mut())
    {
        heartbeat.at = fixture.now;
    }
    assert_ne!(fixture.plan().failures, [], "the original machine would time out");
    fixture.observed.record_recreation(&node);
    fixture.observed.record_status(first, 0, fixture.now);
    assert_eq!(fixture.plan().failures, []);
}
