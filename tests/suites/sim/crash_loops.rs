//! A unit in a crash loop fails the run early, unless waiting may still help.

use castrum_model::status::Phase;
use castrum_planner::plan::Progress;
use castrum_tests::cluster::small;
use castrum_tests::fixture::{PlanFixture, name};

fn crash(fixture: &mut PlanFixture, node: &str, component: &str) {
    fixture.set_phase(node, component, Phase::Starting);
    fixture.edit_status(node, |status| {
        status.components.get_mut(component).expect("the component is installed").crash_loop = true;
    });
}

/// The subjects that have failed after `seconds` more.
fn failed_after(fixture: &mut PlanFixture, seconds: u64) -> Vec<String> {
    fixture.now = fixture.now.plus(seconds * 1000);
    for heartbeat in fixture.observed.nodes.values_mut().filter_map(|node| node.heartbeat.as_mut()) {
        heartbeat.at = fixture.now;
    }
    fixture.plan().failures.into_iter().map(|failure| failure.subject.to_string()).collect()
}

#[test]
fn crash_looping_component_and_its_dependents_fail_after_20_seconds() {
    let mut fixture = PlanFixture::converged(&small(2));
    crash(&mut fixture, "agents-1", "runtime");
    fixture.set_phase("agents-1", "engine", Phase::Waiting);
    assert!(failed_after(&mut fixture, 19).is_empty());
    assert_eq!(fixture.plan().wake_at, Some(fixture.now.plus(1000)));
    assert_eq!(failed_after(&mut fixture, 1), ["runtime on agents-1", "engine on agents-1"]);
    assert_eq!(fixture.plan().progress(), Progress::Partial);
}

#[test]
fn a_crash_loop_is_tolerated_while_a_dependency_is_not_healthy() {
    let mut fixture = PlanFixture::converged(&small(2));
    crash(&mut fixture, "agents-1", "engine");
    fixture.set_phase("agents-1", "runtime", Phase::Settling);
    assert!(failed_after(&mut fixture, 60).is_empty());
    fixture.set_phase("agents-1", "runtime", Phase::Healthy);
    assert!(failed_after(&mut fixture, 19).is_empty());
    assert_eq!(failed_after(&mut fixture, 1), ["engine on agents-1"]);
}

#[test]
fn crash_loop_of_a_quorum_member_is_tolerated_until_a_majority_has_started() {
    let mut fixture = PlanFixture::converged(&small(2));
    crash(&mut fixture, "masters-1", "store");
    fixture.set_phase("masters-2", "store", Phase::Fetching);
    fixture.set_phase("masters-3", "store", Phase::Fetching);
    assert!(failed_after(&mut fixture, 60).is_empty());
    fixture.set_phase("masters-2", "store", Phase::Starting);
    assert!(failed_after(&mut fixture, 19).is_empty());
    assert_eq!(failed_after(&mut fixture, 1), ["store on masters-1"]);
}

#[test]
fn crash_loop_is_tolerated_until_the_node_accepts_its_new_manifest() {
    let mut fixture = PlanFixture::converged(&small(2));
    crash(&mut fixture, "agents-1", "runtime");
    let node = fixture.observed.nodes.get_mut(&name("agents-1")).expect("a node");
    node.published.as_mut().expect("a manifest").generation += 1;
    assert!(failed_after(&mut fixture, 60).is_empty());
}
