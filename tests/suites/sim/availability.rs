//! Cordon and drain: the planned steps, the waits, and failures along the way.

use castrum_model::availability::{Availability, AvailabilityStatus, PinnedAvailability};
use castrum_model::resource::UnobservedSite;
use castrum_model::wire::ManifestVersion;
use castrum_planner::change::forget_deleted_nodes;
use castrum_planner::plan::{Action, Condition, FailureArea, Progress};
use castrum_planner::record::StateChange;
use castrum_provider::{PowerControl as _, PowerState};
use castrum_provider_sim::{ComponentBehavior, Range, Settings, SimEventKind};
use castrum_tests::cluster::small;
use castrum_tests::fixture::{PlanFixture, machine, name};
use castrum_tests::harness::{Harness, on_sim};

fn pinned(availability: Availability, fixture: &PlanFixture) -> PinnedAvailability {
    PinnedAvailability {
        desired: availability,
        since: fixture.now,
        reason: None,
        timeout_seconds: None,
        force: false,
    }
}

/// A converged cluster in which the lock file now asks for `availability` on `agents-1`.
fn with_desired_availability(availability: Availability) -> PlanFixture {
    let mut fixture = PlanFixture::converged(&small(2));
    let pinned = pinned(availability, &fixture);
    fixture.desired.state.apply(StateChange::Cordon { node: name("agents-1"), cordon: pinned });
    fixture
}

/// Like `with_desired_availability`, after the node has accepted its manifest and reported this status.
fn with_reported_availability(
    availability: Availability,
    reached: bool,
    workload: Option<u32>,
) -> PlanFixture {
    let mut fixture = with_desired_availability(availability);
    let plan = fixture.plan();
    let Action::Publish { manifest, content } = &plan.steps[0].action else { panic!("{plan:#?}") };
    let observed_node = fixture.observed.nodes.get_mut(&name("agents-1")).expect("the node is observed");
    let published = observed_node.published.as_mut().expect("the node has a manifest");
    (published.generation, published.content) = (manifest.generation, content.clone());
    let content = content.clone();
    fixture.edit_status("agents-1", |status| {
        (status.generation, status.content) = (manifest.generation, Some(content));
        status.availability =
            Some(AvailabilityStatus { desired: availability, reached, workload, note: None });
    });
    fixture
}

#[test]
fn cordon_changes_only_the_availability_in_the_node_manifest() {
    for availability in [Availability::Cordoned, Availability::Drained] {
        let fixture = with_desired_availability(availability);
        let plan = fixture.plan();
        let [step] = plan.steps.as_slice() else { panic!("{plan:#?}") };
        let Action::Publish { manifest, .. } = &step.action else { panic!("{step:#?}") };
        assert_eq!((manifest.node.as_str(), manifest.availability), ("agents-1", availability));
        assert_eq!(step.reason.to_string(), format!("it will be {availability}"));
        let status =
            &fixture.observed.nodes[&name("agents-1")].heartbeat.as_ref().expect("a heartbeat").status;
        let same = manifest.components.iter().all(|c| status.components[&c.name].applied == c.digest);
        assert!(same && manifest.components.len() == status.components.len());
    }
}

#[test]
fn cordon_is_dropped_from_the_lock_file_once_the_node_is_undeclared_and_deleted() {
    let converged = PlanFixture::converged(&small(2));
    let unobserved =
        UnobservedSite { site: castrum_tests::cluster::site(), kind: None, reason: "no response".to_owned() };
    let forgotten = |declared: u32, exists: bool, unobserved: Option<&UnobservedSite>| {
        let mut record = small(1).record;
        let mut observed = converged.observed.clone();
        record.state.apply(StateChange::Cordon {
            node: name("agents-2"),
            cordon: pinned(Availability::Drained, &converged),
        });
        observed.unobserved.extend(unobserved.cloned());
        if !exists {
            observed.record_deletion(&machine("agents-2"));
        }
        forget_deleted_nodes(&mut record.state, &small(declared).desired(), &observed);
        record.state.cordons().is_empty()
    };
    assert!(forgotten(1, false, None));
    assert!(!forgotten(2, false, None), "the replacement machine is the same node");
    assert!(!forgotten(1, true, None), "the machine is not deleted yet");
    assert!(!forgotten(1, false, Some(&unobserved)), "the machine may exist in the unobserved site");
}

/// Advances the time while every node keeps reporting the same status.
fn advance_time(fixture: &mut PlanFixture, millis: u64) {
    fixture.now = fixture.now.plus(millis);
    for node in fixture.nodes() {
        fixture.edit_status(node.as_str(), |status| status.at = status.at.plus(millis));
        let observed_node = fixture.observed.nodes.get_mut(&node).expect("the node is observed");
        observed_node.heartbeat.as_mut().expect("a heartbeat").at = fixture.now;
    }
}

#[test]
fn drain_timeout_restarts_with_a_new_manifest() {
    let mut fixture = with_reported_availability(Availability::Drained, false, Some(3));
    let late = u64::from(fixture.desired.limits.drain_seconds) * 2_000;
    advance_time(&mut fixture, late);
    assert_eq!(fixture.plan().progress(), Progress::Partial);
    let node = name("agents-1");
    let now = fixture.now;
    let current = fixture.observed.nodes[&node].published.clone().expect("the node has a manifest");
    fixture.observed.record_published(&node, current.clone(), now);
    assert_eq!(fixture.plan().progress(), Progress::Partial, "the manifest is unchanged");
    let next = ManifestVersion { generation: current.generation + 1, ..current };
    fixture.observed.record_published(&node, next, now);
    assert_eq!(fixture.plan().progress(), Progress::Pending);
}

#[test]
fn drain_timeout_restarts_on_a_recreated_machine() {
    let mut fixture = with_reported_availability(Availability::Drained, false, Some(3));
    let late = u64::from(fixture.desired.limits.drain_seconds) * 2_000;
    advance_time(&mut fixture, late);
    assert_eq!(fixture.plan().progress(), Progress::Partial);
    fixture.edit_status("agents-1", |status| {
        let now = status.at;
        status.components.values_mut().for_each(|component| component.since = now);
    });
    assert_eq!(fixture.plan().progress(), Progress::Pending);
}

#[test]
fn remaining_tasks_are_awaited_until_the_drain_timeout() {
    let mut fixture = with_reported_availability(Availability::Drained, false, Some(3));
    assert_eq!(fixture.waits_for("workload on agents-1"), "3 workloads to stop on agents-1");
    assert_eq!(
        fixture.condition("workload on agents-1"),
        Some(Condition::Availability { workload: Some(3) })
    );
    let plan = fixture.plan();
    assert_eq!((plan.progress(), plan.failures.len()), (Progress::Pending, 0));
    let explanation = plan.blocked[0].explain(&fixture.desired, &fixture.observed);
    assert_eq!(explanation.timeout_seconds, Some(fixture.desired.limits.drain_seconds));
    // The node keeps sending heartbeats while the drain times out.
    let late = u64::from(fixture.desired.limits.drain_seconds) * 1000;
    assert!(plan.wake_at.is_some_and(|at| at <= fixture.now.plus(late)));
    advance_time(&mut fixture, late);
    let plan = fixture.plan();
    assert_eq!(plan.progress(), Progress::Partial);
    assert_eq!(
        (plan.failures[0].subject.to_string().as_str(), plan.failures[0].area),
        ("workload on agents-1", FailureArea::Platform)
    );
    let current = fixture.desired.state.cordons()[&name("agents-1")].clone();
    let cordon = PinnedAvailability { timeout_seconds: Some(3_600), ..current.clone() };
    fixture.desired.state.apply(StateChange::Cordon { node: name("agents-1"), cordon });
    assert_eq!(fixture.plan().progress(), Progress::Pending, "the operator extended the timeout");
    let cordon = PinnedAvailability { timeout_seconds: None, force: true, ..current };
    fixture.desired.state.apply(StateChange::Cordon { node: name("agents-1"), cordon });
    assert_eq!(fixture.plan().progress(), Progress::Converged, "the operator forced the drain");
}

#[test]
fn cordoned_node_needs_no_steps_until_it_is_uncordoned() {
    for (availability, workload) in [(Availability::Cordoned, None), (Availability::Drained, Some(0))] {
        let mut fixture = with_reported_availability(availability, true, workload);
        assert_eq!((fixture.steps().len(), fixture.plan().progress()), (0, Progress::Converged));
        fixture.desired.state.apply(StateChange::Uncordon(name("agents-1")));
        let plan = fixture.plan();
        assert_eq!(plan.steps[0].reason.to_string(), "it will be active");
        let Action::Publish { manifest, .. } = &plan.steps[0].action else { panic!("{plan:#?}") };
        assert!(plan.steps.len() == 1 && manifest.availability.is_active());
    }
}

#[test]
fn plan_for_one_node_ignores_other_nodes() {
    let mut fixture = with_desired_availability(Availability::Drained);
    fixture.observed.record_deletion(&machine("agents-2"));
    let other = pinned(Availability::Cordoned, &fixture);
    fixture.desired.state.apply(StateChange::Cordon { node: name("edges-1"), cordon: other });
    assert!(fixture.steps().len() >= 3, "{:?}", fixture.steps());
    fixture.desired.only = Some(name("agents-1"));
    let plan = fixture.plan();
    assert!(
        plan.steps.len() == 1 && plan.steps[0].id.to_string().starts_with("publish agents-1@"),
        "{plan:#?}"
    );
    assert!(plan.blocked.is_empty() && plan.failures.is_empty(), "{plan:#?}");
}

/// Settings in which a drain ends one task every `millis` milliseconds.
fn slow(millis: u64) -> Settings {
    let component =
        ComponentBehavior { tasks: 3, end: Range::exactly(millis), ..ComponentBehavior::default() };
    Settings { component, ..Settings::default() }
}

fn set_availability(harness: &Harness, nodes: &[&str], availability: Availability) {
    harness.project.change(|record| {
        for node in nodes {
            let since = harness.world.now();
            let pinned = PinnedAvailability {
                desired: availability,
                since,
                reason: None,
                timeout_seconds: None,
                force: false,
            };
            record.state.apply(StateChange::Cordon { node: name(node), cordon: pinned });
        }
    });
}

fn is_drained(outcome: &castrum_reconcile::Outcome, node: &str) -> bool {
    let heartbeat = outcome.observed.nodes[&name(node)].heartbeat.as_ref().expect("a heartbeat");
    let reported = heartbeat.status.availability.as_ref();
    reported.is_some_and(|reported| {
        reported.desired == Availability::Drained && reported.reached && reported.workload == Some(0)
    })
}

#[test]
fn draining_and_uncordoning_several_nodes_restarts_no_component() {
    on_sim(async {
        let harness = Harness::new(small(3), slow(4_000));
        harness.apply().await.expect("manifests render");
        harness.world.record();
        set_availability(&harness, &["agents-1", "agents-3", "edges-1"], Availability::Drained);
        for round in 0..2 {
            let before = harness.world.now();
            let (outcome, recorder) = harness.apply().await.expect("manifests render");
            assert_eq!(outcome.progress, Some(Progress::Converged), "{:#?}", outcome.plan);
            assert!(["agents-1", "agents-3", "edges-1"].iter().all(|node| is_drained(&outcome, node)));
            let took = harness.world.now().since(before);
            assert_eq!(
                (recorder.started().len(), took >= 12_000),
                if round == 0 { (3, true) } else { (0, false) }
            );
        }
        for node in harness.project.cluster_record().state.cordons().keys() {
            harness.project.apply(StateChange::Uncordon(node.clone()));
        }
        let (outcome, recorder) = harness.apply().await.expect("manifests render");
        assert_eq!((outcome.progress, recorder.started().len()), (Some(Progress::Converged), 3));
        let all_active = |outcome: &castrum_reconcile::Outcome| {
            outcome.observed.nodes.values().all(|observed_node| {
                observed_node.heartbeat.as_ref().expect("a heartbeat").status.availability.is_none()
            })
        };
        assert!(all_active(&outcome), "a node is not active again");
        let started = harness
            .world
            .events()
            .into_iter()
            .filter(|event| matches!(event.kind, SimEventKind::Started(_)))
            .count();
        assert_eq!(started, 0);
    });
}

#[test]
fn node_that_dies_during_a_drain_fails_and_is_drained_after_recovery() {
    on_sim(async {
        let harness = Harness::new(small(2), slow(30_000));
        harness.apply().await.expect("manifests render");
        set_availability(&harness, &["agents-1"], Availability::Drained);
        let dies = async {
            let clock = harness.world.clock();
            clock.sleep_until(clock.now().plus(20_000)).await;
            harness.sim.set(&machine("agents-1"), PowerState::Paused).await.expect("the machine is paused");
        };
        let (outcome, ()) = tokio::join!(harness.apply(), dies);
        let outcome = outcome.expect("manifests render").0;
        assert_eq!(outcome.progress, Some(Progress::Partial), "{:#?}", outcome.plan);
        assert_eq!(outcome.plan.failures[0].subject.to_string(), "agents-1", "{:#?}", outcome.plan.failures);
        harness.sim.set(&machine("agents-1"), PowerState::On).await.expect("the machine is resumed");
        let (outcome, _) = harness.apply().await.expect("manifests render");
        assert!(outcome.progress == Some(Progress::Converged) && is_drained(&outcome, "agents-1"));
    });
}

#[test]
fn interrupted_drain_is_finished_by_the_next_run() {
    for after in (0..16_000).step_by(1_000) {
        on_sim(async {
            let harness = Harness::new(small(1), slow(4_000));
            harness.apply().await.expect("manifests render");
            set_availability(&harness, &["agents-1"], Availability::Drained);
            harness.apply_stopped_after(after).await;
            let (outcome, _) = harness.apply().await.expect("manifests render");
            assert!(
                outcome.progress == Some(Progress::Converged) && is_drained(&outcome, "agents-1"),
                "{after}"
            );
        });
    }
}
