//! A unit in a crash loop fails the run early, unless waiting may still help.

use castrum_model::status::Phase;
use castrum_planner::plan::Progress;
use castrum_tests::cluster::small;
use castrum_tests::fixture::{Sketch, name};

fn crash(sketch: &mut Sketch, node: &str, component: &str) {
    sketch.phase(node, component, Phase::Starting);
    sketch.says(node, |status| status.components.get_mut(component).expect("installed").crash_loop = true);
}

/// The subjects that have failed after `seconds` more.
fn failed_after(sketch: &mut Sketch, seconds: u64) -> Vec<String> {
    sketch.now = sketch.now.plus(seconds * 1000);
    for heard in sketch.observed.nodes.values_mut().filter_map(|node| node.heard.as_mut()) {
        heard.at = sketch.now;
    }
    sketch.plan().debt.into_iter().map(|debt| debt.subject.to_string()).collect()
}

#[test]
fn a_crash_loop_ends_the_run_after_seconds_together_with_its_dependents() {
    let mut sketch = Sketch::whole(&small(2));
    crash(&mut sketch, "agents-1", "runtime");
    sketch.phase("agents-1", "engine", Phase::Waiting);
    assert!(failed_after(&mut sketch, 19).is_empty());
    assert_eq!(sketch.plan().wake_at, Some(sketch.now.plus(1000)));
    assert_eq!(failed_after(&mut sketch, 1), ["runtime on agents-1", "engine on agents-1"]);
    assert_eq!(sketch.plan().progress(), Progress::Partial);
}

#[test]
fn a_crash_loop_is_tolerated_while_a_dependency_is_not_healthy() {
    let mut sketch = Sketch::whole(&small(2));
    crash(&mut sketch, "agents-1", "engine");
    sketch.phase("agents-1", "runtime", Phase::Settling);
    assert!(failed_after(&mut sketch, 60).is_empty());
    sketch.phase("agents-1", "runtime", Phase::Healthy);
    assert!(failed_after(&mut sketch, 19).is_empty());
    assert_eq!(failed_after(&mut sketch, 1), ["engine on agents-1"]);
}

#[test]
fn a_quorum_member_may_crash_until_a_majority_has_started() {
    let mut sketch = Sketch::whole(&small(2));
    crash(&mut sketch, "masters-1", "store");
    sketch.phase("masters-2", "store", Phase::Fetching);
    sketch.phase("masters-3", "store", Phase::Fetching);
    assert!(failed_after(&mut sketch, 60).is_empty());
    sketch.phase("masters-2", "store", Phase::Starting);
    assert!(failed_after(&mut sketch, 19).is_empty());
    assert_eq!(failed_after(&mut sketch, 1), ["store on masters-1"]);
}

#[test]
fn a_crash_loop_is_tolerated_while_a_new_manifest_is_on_its_way() {
    let mut sketch = Sketch::whole(&small(2));
    crash(&mut sketch, "agents-1", "runtime");
    let node = sketch.observed.nodes.get_mut(&name("agents-1")).expect("a node");
    node.published.as_mut().expect("a manifest").generation += 1;
    assert!(failed_after(&mut sketch, 60).is_empty());
}
